import pytest

from adapters import harness, limits
from celeriac.adapters.base.errors import StoreMisconfigured


def settings(place):
    return {"result_backend": f"consul://127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System("Consul", "store", settings, server="consul", driver="httpx", skips=limits.EXPIRES_BY_CLEANUP)
globals().update(harness.tests_of(SYSTEM))


def test_a_wrong_token_is_a_configuration_error_that_hides_it(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace("//", "//:hunter2@")
    with pytest.raises(StoreMisconfigured, match="ACL not found") as caught:
        SYSTEM.adapter({"result_backend": url}).open()
    assert "hunter2" not in str(caught.value)

import pytest

from adapters import harness
from celeriac.adapters.base.errors import StoreMisconfigured


def settings(place):
    return {"result_backend": f"mongodb://127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System("MongoDB", "store", settings, server="mongodb", driver="pymongo")
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_are_a_configuration_error_that_hides_the_password(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace("//", "//nobody:hunter2@")
    with pytest.raises(StoreMisconfigured, match="Authentication failed") as caught:
        SYSTEM.adapter({"result_backend": url}).open()
    assert "hunter2" not in str(caught.value)

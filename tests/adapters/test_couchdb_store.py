import pytest

from adapters import harness, limits
from celeriac.adapters.base.errors import StoreMisconfigured


def settings(place):
    return {"result_backend": f"couchdb://test:secret@127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System("CouchDB", "store", settings, server="couchdb", driver="httpx", skips=limits.EXPIRES_BY_CLEANUP)
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_are_a_configuration_error_that_hides_the_password(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace(":secret@", ":hunter2@")
    with pytest.raises(StoreMisconfigured, match="password is incorrect") as caught:
        SYSTEM.adapter({"result_backend": url}).open()
    assert "hunter2" not in str(caught.value)

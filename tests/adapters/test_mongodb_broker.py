import pytest

from adapters import harness
from celeriac.adapters.base.errors import StoreMisconfigured


def settings(place):
    return {"broker_url": f"mongodb://127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System("MongoDB", "broker", settings, server="mongodb", driver="pymongo")
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_are_a_configuration_error_that_hides_the_password(tmp_path):
    url = SYSTEM.fresh(tmp_path)["broker_url"].replace("//", "//nobody:hunter2@")
    with pytest.raises(StoreMisconfigured, match="Authentication failed") as caught:
        SYSTEM.adapter({"broker_url": url}).open()
    assert "hunter2" not in str(caught.value)

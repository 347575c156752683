import pytest

from adapters import harness
from celeriac.model.errors import BrokerMisconfigured


def settings(place):
    options = {"secure": False, "polling_interval": 0.1}
    return {"broker_url": f"slmq://user:key@127.0.0.1:{place.port}/{place.name}", "broker_transport_options": options}


SYSTEM = harness.System(
    "SoftLayer Message Queue",
    "broker",
    settings,
    server="slmq",
    driver="httpx",
    no_celery="Celery's transport cannot use plain HTTP, and the stand-in has no TLS",
    skips={"TestBus": "the bus is in the state store, and is tested with the file system broker"},
)
globals().update(harness.tests_of(SYSTEM))
pytestmark = pytest.mark.proof  # keeps these out of `make test`, which may have the driver


def test_wrong_credentials_give_a_typed_error(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    with pytest.raises(BrokerMisconfigured):
        SYSTEM.adapter({**given, "broker_url": given["broker_url"].replace(":key@", ":wrong@")}).open()

import pytest

from adapters import harness, limits
from celeriac._core.model.errors import BackendMisconfigured


def settings(place):
    return {
        "result_backend": f"ironcache://project:token@127.0.0.1:{place.port}/{place.name}",
        "result_backend_transport_options": {"is_secure": False},
    }


SYSTEM = harness.System(
    "IronCache",
    "store",
    settings,
    server="ironcache",
    driver="httpx",
    no_celery="Celery 5.7 has no such backend",
    skips=limits.NOT_ATOMIC,
)
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_give_a_typed_error(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace(":token@", ":wrong@")
    with pytest.raises(BackendMisconfigured):
        SYSTEM.adapter({**settings(harness.Place(tmp_path, 0)), "result_backend": url}).open()

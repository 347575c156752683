import pytest

from adapters import harness, limits
from celeriac._core.model.errors import BackendMisconfigured


def settings(place):
    return {"result_backend": f"arangodb://user:secret@127.0.0.1:{place.port}/{place.name}/results"}


SYSTEM = harness.System(
    "ArangoDB",
    "store",
    settings,
    server="arangodb",
    driver="arango",
    no_celery="the stand-in does not run Celery's AQL",
    skips=limits.EXPIRES_BY_CLEANUP,
)
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_give_a_typed_error(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace(":secret@", ":wrong@")
    with pytest.raises(BackendMisconfigured):
        SYSTEM.adapter({**settings(harness.Place(tmp_path, 0)), "result_backend": url}).open()

import json
from contextlib import closing
from urllib.request import Request, urlopen

import pytest

from adapters import harness, limits
from celeriac._core.model.errors import BackendMisconfigured


def settings(place):
    return {
        "result_backend": f"gs://{place.name}/results?gcs_project=test",
        "result_backend_transport_options": {"endpoint_url": f"http://127.0.0.1:{place.port}"},
    }


def create_bucket(place):
    body = json.dumps({"name": place.name}).encode()
    request = Request(f"http://127.0.0.1:{place.port}/storage/v1/b", body, {"Content-Type": "application/json"})
    urlopen(request, timeout=harness.WAIT_S).close()


def for_celery(given):
    """Celery's backend checks Firestore when it starts. Its base class has all the code that stores results."""
    return {
        "CELERY_RESULT_BACKEND": f"celery.backends.gcs:GCSBackendBase+{given['result_backend']}",
        "STORAGE_EMULATOR_HOST": given["result_backend_transport_options"]["endpoint_url"],
    }


SYSTEM = harness.System(
    "Google Cloud Storage",
    "store",
    settings,
    server="gcs",
    driver="google.cloud.storage",
    prepare=create_bucket,
    celery_environment=for_celery,
    skips=limits.EXPIRES_BY_CLEANUP,
)
globals().update(harness.tests_of(SYSTEM))


def test_a_missing_bucket_is_a_configuration_error(tmp_path):
    given = SYSTEM.fresh(tmp_path) | {"result_backend": "gs://missing?gcs_project=test"}
    with closing(SYSTEM.adapter(given)) as store, pytest.raises(BackendMisconfigured, match="missing"):
        store.open()

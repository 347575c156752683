from adapters import harness, limits


def settings(place):
    return {
        "result_backend": f"gs://{place.name}/results?gcs_project=test",
        "result_backend_transport_options": {"endpoint_url": f"http://127.0.0.1:{place.port}"},
    }


SYSTEM = harness.System(
    "Google Cloud Storage",
    "store",
    settings,
    server="gcs",
    driver="google.cloud.storage",
    no_celery="Celery's backend also needs Firestore",
    skips=limits.EXPIRES_BY_CLEANUP,
)
globals().update(harness.tests_of(SYSTEM))

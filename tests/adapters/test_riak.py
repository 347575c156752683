from adapters import harness, limits


def settings(place):
    return {"result_backend": f"riak://127.0.0.1:{place.port}/{place.name}"}


SYSTEM = harness.System(
    "Riak",
    "store",
    settings,
    server="riak",
    driver="httpx",
    no_celery="Celery 5.7 has no such backend",
    skips=limits.EXPIRES_BY_CLEANUP | limits.NOT_ATOMIC,
)
globals().update(harness.tests_of(SYSTEM))

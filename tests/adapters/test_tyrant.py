from adapters import harness, limits


def settings(place):
    return {
        "result_backend": f"tyrant://127.0.0.1:{place.port}",
        "result_backend_transport_options": {"global_keyprefix": place.name},
    }


SYSTEM = harness.System(
    "Tokyo Tyrant",
    "store",
    settings,
    server="memcached_large",
    driver="pymemcache",
    no_celery="Celery 5.7 has no such backend",
    tested_on="stand-in (memcached)",
    skips=limits.EXPIRES_BY_CLEANUP | limits.NOT_ATOMIC,
)
globals().update(harness.tests_of(SYSTEM))

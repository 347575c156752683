from adapters import harness


def settings(place):
    return {
        "result_backend": f"cache+memcached://127.0.0.1:{place.port}/",
        "result_backend_transport_options": {"global_keyprefix": place.name},
    }


SYSTEM = harness.System("memcached", "store", settings, server="memcached", driver="pymemcache")
globals().update(harness.tests_of(SYSTEM))

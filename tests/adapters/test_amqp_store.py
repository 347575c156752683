from adapters import harness


def settings(place):
    return {
        "result_backend": f"amqp://guest:guest@127.0.0.1:{place.port}//",
        "result_backend_transport_options": {"global_keyprefix": place.name},
    }


SYSTEM = harness.System("RabbitMQ", "store", settings, server="rabbitmq4", no_celery="Celery 5 has no such backend")
globals().update(harness.tests_of(SYSTEM))

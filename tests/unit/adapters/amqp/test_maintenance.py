"""The log of a worker's maintenance thread."""

from celeriac.adapters.amqp.consumer.node import MaintenanceThread
from celeriac.adapters.base.errors import StoreUnavailable
from support.waiting import eventually


def test_an_error_that_recurs_between_successful_rounds_is_logged_once(caplog):
    errors = ["Redis is down", "", "Redis is down", "", "RabbitMQ is down", ""]

    def run_round() -> float:
        if errors and (error := errors.pop(0)):
            raise StoreUnavailable(error)
        return 0.01

    thread = MaintenanceThread(run_round)
    thread.start()
    try:
        eventually(lambda: not errors)
    finally:
        thread.stop()

    assert [text for text in caplog.messages if text.endswith("is down")] == [
        f"maintenance failed in this worker, trying again: {server} is down" for server in ("Redis", "RabbitMQ")
    ]

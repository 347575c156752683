from contextlib import ExitStack

import pytest

from adapters import harness
from celeriac import chord
from celeriac._core.model.errors import BackendMisconfigured


def settings(place):
    return {
        "result_backend": f"amqp://guest:guest@127.0.0.1:{place.port}//",
        "result_backend_transport_options": {"global_keyprefix": place.name},
    }


SYSTEM = harness.System("RabbitMQ", "store", settings, server="rabbitmq4", no_celery="Celery 5 has no such backend")
globals().update(harness.tests_of(SYSTEM))


def test_wrong_credentials_are_a_configuration_error_that_hides_the_password(tmp_path):
    url = SYSTEM.fresh(tmp_path)["result_backend"].replace("guest@", "hunter2@")
    with pytest.raises(BackendMisconfigured) as caught:
        SYSTEM.adapter({"result_backend": url}).open()
    assert "hunter2" not in str(caught.value)


def test_the_settings_of_celery_3_run_a_chord_on_one_server(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    given["broker_url"], given["result_backend"] = given["result_backend"].replace("amqp", "librabbitmq"), "amqp"
    with ExitStack() as stack:
        stage = harness.AdapterSite(tmp_path, given, stack)
        stage.begin()
        result = chord([stage.task("add", 1, 2), stage.task("add", 3, 4)], stage.task("total"), app=stage.app).delay()
        assert result.get(harness.WAIT_S) == 10

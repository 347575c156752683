"""Programs that start workers, the command line and connections by themselves."""

from __future__ import annotations

import os
import sys
import threading
from contextlib import suppress

import pytest

from celeriac import Celeriac, _state, current_app
from celeriac.app.worker import AppWorker
from celeriac.exceptions import BrokerUnavailable


def test_an_app_runs_the_command_line_on_itself(tmp_path, peek):
    with Celeriac("own", broker=f"sqlite:///{tmp_path}/own.db", set_as_current=False) as app:
        app.task(lambda: None, name="t")
        assert app.start(["call", "t"]) == 0
        assert [message.task for message in peek(app)] == ["t"]


def test_worker_main_requires_the_worker_argument(app):
    with pytest.raises(ValueError, match="'worker' is missing"):
        app.worker_main(["--loglevel=info"])
    assert app.worker_main(["worker", "--help"]) == 0


def test_a_worker_is_made_with_the_options_of_the_command_line(app):
    worker = app.Worker(hostname="w1@here", queues=["a", "b"], pool="solo", include=["json"])
    assert isinstance(worker, AppWorker)
    assert (worker.config.hostname, worker.config.queues, worker.exitcode) == ("w1@here", ("a", "b"), None)
    assert app.conf.include == ("json",)


@pytest.mark.parametrize(
    ("settings", "at_startup_s", "later_s"),
    [
        ({}, None, None),
        ({"broker_connection_max_retries": 0}, None, None),
        ({"broker_connection_max_retries": 10}, 110, 110),
        ({"broker_connection_max_retries": 100, "broker_connection_retry_on_startup": False}, 0, 2790),
        ({"broker_connection_retry": False}, 0, 0),
        ({"broker_connection_retry": False, "broker_connection_retry_on_startup": True}, None, 0),
    ],
)
def test_the_retry_settings_give_the_longest_outage(app, settings, at_startup_s, later_s):
    app.conf.update(settings)
    config = app._celeriac.worker_config()
    assert (config.startup_outage_max_s, config.outage_max_s) == (at_startup_s, later_s)


@pytest.mark.parametrize(("how", "exitcode"), [("stop", 0), ("terminate", 1)])
def test_a_worker_runs_on_a_thread_and_calls_its_hooks(tmp_path, how, exitcode):
    seen = []

    class Watched(AppWorker):
        def on_start(self):
            seen.append("start")

        def on_consumer_ready(self, consumer):
            seen.append(consumer.hostname)

        def on_stopped(self):
            seen.append("stopped")

    with Celeriac("own", broker=f"sqlite:///{tmp_path}/own.db", set_as_current=False) as app:
        answer = app.task(lambda: 42, name="answer", shared=False)
        worker = Watched(app, hostname="w@here", concurrency=2)
        worker.setup_queues("urgent")
        thread = threading.Thread(target=worker.start, daemon=True)
        thread.start()
        assert answer.apply_async(queue="urgent").get(timeout=60) == 42
        assert (worker.info()["pid"], worker.rusage()["maxrss"] > 0) == (os.getpid(), True)
        getattr(worker, how)()
        thread.join(60)
    assert (seen, worker.exitcode) == (["start", "w@here", "stopped"], exitcode)


def test_a_worker_that_is_stopped_before_it_has_started_does_not_keep_running(tmp_path):
    with Celeriac("own", broker=f"sqlite:///{tmp_path}/own.db", set_as_current=False) as app:
        worker = app.Worker(concurrency=1)
        worker.stop()
        thread = threading.Thread(target=worker.start, daemon=True)
        thread.start()
        thread.join(60)
    assert worker.exitcode == 0


def test_ensure_connection_connects_and_leaving_the_block_disconnects(app):
    with app.connection_for_read() as connection:
        assert connection.ensure_connection(max_retries=1).connected
    assert not connection.connected
    assert connection.as_uri() == app.conf.broker_url


def test_ensure_connection_retries_and_then_raises(app):
    told = []
    connection = app.connection_for_write("redis://user:secret@127.0.0.1:1/0")
    assert "secret" not in repr(connection)
    with pytest.raises(BrokerUnavailable):
        connection.ensure_connection(lambda exc, pause_s: told.append(pause_s), 2, interval_start=0, interval_step=0.01)
    assert told == [0, 0.01]


def test_a_connection_with_max_retries_0_is_tried_only_once(app):
    connection = app.connection_for_write("redis://127.0.0.1:1/0")
    with pytest.raises(BrokerUnavailable):
        connection.ensure_connection(lambda exc, pause_s: pytest.fail("retried"), max_retries=0)


def test_an_explicit_producer_or_connection_is_accepted_by_apply_async(app, peek):
    task = app.task(lambda: None, name="t")
    with app.producer_or_acquire() as producer, app.producer_or_acquire(producer) as same:
        assert same is producer
        task.apply_async(producer=producer)
    with app.connection_or_acquire() as connection:
        task.apply_async(connection=connection)
    assert [message.properties for message in peek(app)] == [b"", b""]


@pytest.mark.parametrize(("fails", "expected_count"), [(False, 4), (True, 2)])
def test_a_batch_of_a_producer_sends_at_a_flush_and_at_its_end_unless_it_raises(app, peek, fails, expected_count):
    task = app.task(lambda: None, name="t")

    def send():
        task.apply_async(producer=producer)
        producer.publish("plain", "celery")

    with suppress(KeyError), app.producer_or_acquire() as producer, producer.batch(max_size=1) as batch:
        send()
        assert not peek(app)
        batch.flush()
        send()
        assert len(peek(app)) == 2
        if fails:
            raise KeyError
    with pytest.raises(RuntimeError, match="has ended"):
        batch.flush()
    assert len(peek(app)) == expected_count
    send()
    assert len(peek(app)) == expected_count + 2


def test_a_batch_of_a_producer_is_refused_inside_another(app):
    with app.producer_or_acquire() as producer:
        for outer in (app.batch, producer.batch):
            with outer(), pytest.raises(RuntimeError, match="inside another batch"), producer.batch():
                pass


def test_pooled_producers_and_connections_are_accepted_by_apply_async(app, peek):
    task = app.task(lambda: None, name="t")
    with app.producer_pool.acquire(block=True) as producer:
        task.apply_async(producer=producer)
        assert not producer.connected
    connection = app.pool.acquire().ensure_connection(max_retries=1)
    task.apply_async(connection=connection)
    app.pool.release(connection)
    assert not connection.connected
    assert len(peek(app)) == 2


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("amqp", "task_queues and task_routes"),
        ("nonsense", "'nonsense'$"),
    ],
)
def test_an_unsupported_app_attribute_names_its_replacement(app, name, words):
    assert not hasattr(app, name)
    with pytest.raises(AttributeError, match=words):
        getattr(app, name)


def test_a_result_backend_and_a_connection_say_what_to_use_for_methods_of_celerys(app):
    with pytest.raises(AttributeError, match="'client': create your own client"):
        _ = app.backend.client
    with pytest.raises(
        AttributeError, match="'default_channel': it has no channels; use `celeriac queues --json` to count"
    ):
        _ = app.connection().default_channel


@pytest.mark.parametrize("backend", ["amqp", "amqp://", "librabbitmq://box/shop"])
def test_the_amqp_result_backend_is_on_the_brokers_server_and_does_not_hold_its_state(backend):
    app = Celeriac("old", broker="amqp://box/shop", backend=backend, set_as_current=False)
    assert app._celeriac.make_backend().facts.store_id.startswith("amqp://box:5672/shop#")
    assert not app._celeriac.make_broker().facts.pauses


def test_an_attribute_error_inside_a_property_is_not_masked():
    class Odd(Celeriac):
        @property
        def broken(self):
            return None.real

    with pytest.raises(AttributeError, match="'NoneType' object has no attribute 'real'"):
        _ = Odd("odd", set_as_current=False).broken


@pytest.fixture
def nobody(monkeypatch):
    """No app is current, and none has been."""
    monkeypatch.setattr(_state, "_default_app", None)
    token = _state._context_app.set(None)
    yield
    _state._context_app.reset(token)


@pytest.mark.usefixtures("nobody")
def test_a_program_without_an_app_is_configured_by_the_module_celeryconfig(tmp_path, monkeypatch):
    (tmp_path / "celeryconfig.py").write_text("task_default_queue = 'from-the-module'\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "celeryconfig", raising=False)
    assert current_app.conf.task_default_queue == "from-the-module"


@pytest.mark.usefixtures("nobody")
def test_celeryconfig_is_optional_and_ignored_by_explicit_apps(tmp_path, monkeypatch):
    monkeypatch.delitem(sys.modules, "celeryconfig", raising=False)
    assert current_app.conf.task_default_queue == "celery"
    (tmp_path / "celeryconfig.py").write_text("task_default_queue = 'from-the-module'\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert Celeriac("own", set_as_current=False).conf.task_default_queue == "celery"

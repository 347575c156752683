"""`celery.Celery` has Celery's defaults, components and tolerance. Each program asserts what its users rely on."""

import json
import os
import subprocess
import textwrap

import pytest

from shim.conftest import PYTHON, ROOT, SCALE


@pytest.fixture
def run(tmp_path):
    def run(program, *arguments, code=0):
        command = [PYTHON, "-c", textwrap.dedent(program), *arguments]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60 * SCALE, check=False)
        assert done.returncode == code, done.stderr
        return done

    return run


def test_tasks_are_created_at_first_use_with_the_base_class_of_that_time(run):
    run("""
        import pickle, sys, types
        from unittest import mock
        from celery import Celery, Task, shared_task

        @shared_task
        def shared(): return 1

        class App(Celery):
            task_cls = "not_ready:Base"

        app = App("shop", broker="memory://")

        @app.task
        def own():
            "Its text."

        class Base(Task): pass
        sys.modules["not_ready"] = types.SimpleNamespace(Base=Base)
        assert isinstance(own, Base) and isinstance(shared, Base) and not app.finalized
        assert (own.__doc__, own.__module__, own.__name__) == ("Its text.", "__main__", "own")
        with mock.patch.object(own, "delay") as delay:
            own.delay()
        assert delay.called and pickle.loads(pickle.dumps(own)) is app.tasks["shop.own"]
        assert "shop.own" in Celery("shop").tasks
    """)


def test_the_defaults_are_celerys_and_a_native_app_keeps_its_own(run):
    run("""
        import celeriac, pytest
        from celery import Celery, current_app
        from celery.backends.base import DisabledBackend
        from kombu.exceptions import EncodeError

        assert isinstance(current_app, Celery) and isinstance(current_app.backend, DisabledBackend)
        assert not isinstance(celeriac.Celeriac(broker="memory://").backend, DisabledBackend)
        app = Celery(broker="memory://")
        assert app.conf.result_backend is None and app.conf.worker_shutdown_grace_s is None

        @app.task(bind=True)
        def echo(self, value):
            if not self.request.retries:
                raise self.retry()
            return value

        thing = object()
        assert echo.apply([thing]).get() is thing and echo.s(thing).apply().get() is thing
        app.conf.task_always_eager = True
        assert echo.delay((1, 2)).get() == [1, 2]
        pytest.raises(EncodeError, echo.delay, thing)
    """)


def test_mistakes_warn_once_and_invalid_signatures_raise_when_they_are_sent(run):
    done = run("""
        import warnings, pytest
        from celery import Celery, chain, group, signature
        from celery.exceptions import EncodeError
        warnings.simplefilter("always")
        app = Celery(broker="memory://", backend="memory://", task_serialiser="json")

        @app.task(ignore_results=True, priority=10)
        def add(x, y=0): return x + y

        for _ in range(2):
            add.apply_async([1], queue="", eta=app.now(), countdown=0.001, priority="12", countdwon=1)
        add.delay(1)
        assert {one.message.priority for one in app.connection().broker.peek("celery", 9)} == {9}

        loose = add.signature(iter([1, 2]))
        loose["note"] = "mine"
        assert loose.apply().get() == 3 and loose.get("note") == "mine"
        linked = add.s(1)
        linked.link("text")
        for invalid in (signature({"no": "task"}), chain(add.s(1), None), group([add.s(1), {}]), linked):
            with pytest.raises((TypeError, EncodeError), match="not a signature|invalid_signature"):
                invalid.delay()
        assert app.connection().default_channel.queue_purge("celery") == 3
    """)
    for text in (
        "task_serialiser",
        "'ignore_results'",
        "'countdwon'",
        "priority=10 ",
        "queue: '' is not a queue; give its name (",
        "countdown is used)",
    ):
        assert sum(text in line for line in done.stderr.splitlines() if "CeleriacWarning" in line) == 1, text


def test_result_classes_belong_to_their_app(run):
    run("""
        import pickle
        from celery import Celery
        from celery.result import AsyncResult
        app, other = (Celery(broker="memory://", backend=f"memory://{name}") for name in "ab")
        app.backend.mark_as_done("id", 1)

        class Own(app.AsyncResult): pass

        assert isinstance(app.send_task("x"), app.AsyncResult) and not isinstance(AsyncResult("id"), Own)
        assert Own("id").get() == app.AsyncResult("id").get() == 1
        result = pickle.loads(pickle.dumps(app.AsyncResult("id")))
        assert result.state == "PENDING"
        result.backend = app.backend
        assert result.state == "SUCCESS"
        app.GroupResult("group", [result]).save()
        assert app.GroupResult.restore("group").get() == [1]
    """)


def test_a_worker_that_refuses_to_start_ends_the_program_with_its_exit_code(run):
    done = run(
        """
        from celery import Celery
        Celery(broker="shop.transport.Transport+sqs://").worker_main(["worker", "--pidfile="])
        """,
        code=78,
    )
    assert "kombu transport class" in done.stderr
    assert "write-a-broker" in done.stderr


CONNECTION = """
    import sys, pytest
    from celery import Celery
    from celery.exceptions import OperationalError
    url, driver = sys.argv[1:]
    app = Celery(broker=url)
    app.send_task("x", queue="counted"), app.send_task("x", queue="counted")
    with app.connection() as connection:
        assert connection.transport.driver_type == connection.info()["transport"] == driver
        assert connection.recoverable_connection_errors and connection.as_uri(include_password=True)
        assert connection.default_channel.queue_declare(queue="counted", passive=True).message_count == 2
        assert connection.broker.depth(["counted"])[0].ready == 2
        with app.producer_pool.acquire(block=True) as producer:
            producer.publish({"plain": 1}, routing_key="counted")
        assert connection.channel().queue_purge("counted") >= 2
    if driver != "sqlite":
        pytest.raises(OperationalError, app.connection(f"{driver}://127.0.0.1:1").ensure_connection, max_retries=0)
"""


def test_connections_count_and_purge_queues_on_a_file_and_on_redis(run, redis_url):
    run(CONNECTION, "sqlite:///store.db", "sqlite")
    run(CONNECTION, redis_url, "redis")


@pytest.mark.proof
def test_connections_count_and_purge_queues_on_rabbitmq(run, rabbit_url):
    run(CONNECTION, rabbit_url, "amqp")


def test_results_in_redis_can_be_read_in_bulk_as_airflow_does(run, redis_url):
    program = """
        import sys
        from celery import Celery
        from celery.backends.base import BaseKeyValueStoreBackend
        backend = Celery(broker="memory://", backend=sys.argv[1]).backend
        assert isinstance(backend, BaseKeyValueStoreBackend) and backend.client.ping()
        backend.mark_as_done("a", 1), backend.mark_as_failure("b", KeyError("k"))
        values = backend.mget([backend.get_key_for_task(name) for name in "abc"])
        found = [backend.decode_result(value) for value in values if value]
        assert [(one["task_id"], one["status"]) for one in found] == [("a", "SUCCESS"), ("b", "FAILURE")], found
        assert isinstance(found[1]["result"], KeyError)
    """
    run(program, redis_url)


def test_the_names_that_applications_import_do_what_they_need(run):
    run("""
        import logging, os, pickle, time, pytest
        from celery import Celery, platforms, signals
        from celery.app.trace import build_tracer
        from celery.beat import SchedulingError
        from celery.events import Event
        from celery.utils.abstract import CallableTask
        from celery.utils.functional import head_from_fun
        from celery.utils.log import LoggingProxy
        from celery.utils.time import adjust_timestamp, utcoffset
        from celery.worker import state, strategy
        from celery.worker.consumer.tasks import Tasks

        app = Celery(broker="memory://", task_routes={"mail.*": {"queue": "mail"}})
        divide = app.task(name="divide")(lambda x: 1 / x)
        assert isinstance(divide, CallableTask) and not state.active_requests
        tracer = build_tracer("divide", divide, eager=True, app=app)
        good, bad = tracer("a", [2], {}, {}), tracer("b", [0], {}, {})
        assert (good.retval, good.info, bad.info.state, bad.retval.type) == (0.5, None, "FAILURE", ZeroDivisionError)
        pytest.raises(TypeError, head_from_fun(lambda self, x: 0, bound=True), 1, 2)

        assert app.amqp.router.route({}, "mail.send")["queue"].name == "mail"
        assert app.amqp.queues.format() == ".> celery           exchange=celery(direct) key=celery"
        headers, properties, body, _ = app.amqp.create_task_message("id", "divide", (1,), {})
        assert (headers["task"], properties["correlation_id"], body[0]) == ("divide", "id", (1,))
        assert app.oid == app.oid != app.thread_oid

        lines = []
        logger = logging.getLogger("printed")
        logger.addFilter(lambda record: lines.append(record.getMessage()))
        print("hello", file=LoggingProxy(logger))
        assert lines == ["hello"]

        os.environ["TZ"] = "ABC-2"
        time.tzset()
        assert (utcoffset(), adjust_timestamp(0, 0)) == (-2, -7200)

        cluster = app.events.State(max_tasks_in_memory=3)
        for name in "abcd":
            cluster.event(Event("task-received", uuid=name, hostname="w"))
        cluster = pickle.loads(pickle.dumps(cluster))
        assert cluster.tasks.limit == 3 and "hostname" in cluster.workers["w"]._fields
        cluster.tasks.limit = 1
        cluster.tasks.update()
        assert list(cluster.tasks) == ["d"]

        kept, closed = os.pipe()
        platforms.close_open_fds([0, 1, 2, kept])
        os.fstat(kept), pytest.raises(OSError, os.fstat, closed)
    """)


def test_a_test_worker_has_celerys_name_and_survives_a_tracer_that_fails(run):
    done = run("""
        import logging, os, threading
        from celery.app import trace
        from celery.contrib.testing.app import TestApp
        from celery.contrib.testing.manager import Manager
        from celery.contrib.testing.worker import start_worker

        logging.basicConfig(level="INFO")
        logging.getLogger("celery.worker.strategy").setLevel("WARNING")
        app, release = TestApp(), threading.Event()
        wait = app.task(name="wait")(lambda: release.wait(60))
        trace.build_tracer = lambda *args, **options: 1 / 0
        with start_worker(app, perform_ping_check=False) as worker:
            assert worker.hostname.startswith(f"gen{os.getpid()}@")
            result, manager = wait.delay(), Manager(app)
            manager.assert_accepted([result.id], max_retries=60)
            release.set()
            assert manager.join(result, timeout=30) == [True]
    """)
    assert "The tracer of task wait" in done.stderr
    assert "] succeeded" in done.stderr
    assert "] received" not in done.stderr


@pytest.mark.proof
def test_it_can_be_installed_beside_a_pin_on_another_version():
    install = [PYTHON, "-m", "pip", "install", "--quiet", "--dry-run", "--ignore-installed", "--report", "-"]
    done = subprocess.run(
        [*install, ROOT, f"{ROOT / 'shim'}[redis]", "celery[redis]==5.6.3"],
        env={**os.environ, "CELERY_SHIM_VERSION": "5.6.3"},
        capture_output=True,
        text=True,
        check=True,
    )
    found = {one["metadata"]["name"]: one["metadata"]["version"] for one in json.loads(done.stdout)["install"]}
    assert found["celery"] == "5.6.3+celeriac"
    assert {"redis", "six", "tzlocal", "python-dateutil"} <= found.keys()

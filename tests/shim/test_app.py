"""`celery.Celery` has Celery's defaults, components and tolerance. Each program asserts what its users rely on."""

import json
import os
import subprocess
import textwrap
from contextlib import ExitStack

import pytest

from shim.conftest import PYTHON, celery_python
from support.paths import ROOT
from support.processes import run_python
from support.servers.redis import RedisServer, Sentinel
from support.servers.vhosts import vhosts_of

pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path):
    def run(program, *arguments, code=0):
        done = run_python(["-c", textwrap.dedent(program), *arguments], cwd=tmp_path, python=PYTHON)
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


def test_a_revocation_by_stamp_is_sent_in_every_way(run):
    run("""
        from pathlib import Path
        from celery import Celery
        from celery.contrib.testing.worker import start_worker
        from celery.exceptions import TaskRevokedError

        url = f"sqlite:///{Path.cwd()}/store.db"
        app = Celery("shop", broker=url, backend=url)
        task = app.task(name="one")(lambda: 1)
        name = "revoke_by_stamped_headers"
        ways = {
            "method": lambda stamps: app.control.revoke_by_stamped_headers(stamps, timeout=30),
            "result": lambda stamps: app.AsyncResult("id").revoke_by_stamped_headers(stamps, timeout=30),
            "broadcast": lambda stamps: app.control.broadcast(name, {"headers": stamps}, reply=True, timeout=30),
            "line": lambda stamps: app.start(["control", name, "way=line", "--timeout", "30"]),
        }
        with start_worker(app, perform_ping_check=False):
            for way, revoke in ways.items():
                revoke({"way": way})
                call = task.s()
                call.stamp(way=way)
                assert isinstance(call.delay().get(30, propagate=False), TaskRevokedError), way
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


def test_assigning_none_to_a_setting_that_takes_a_string_warns_and_selects_its_default(run):
    """Celery 5.7 accepts the assignment, and Mayan EDMS 4.12 makes it when its default queue is removed."""
    run("""
        import pytest
        from celery import Celery
        app = Celery(broker="memory://", namespace="SHOP")
        with pytest.warns(Warning, match="task_default_queue: None is not a name .'celery' is used"):
            for name in ("task_default_queue", "CELERY_DEFAULT_QUEUE", "SHOP_TASK_DEFAULT_QUEUE"):
                app.conf.task_default_queue = "orders"
                app.conf[name] = None
                assert app.conf.task_default_queue == "celery"
    """)


@pytest.mark.never_rerun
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
        assert {one.message.priority for one in app.connection().broker.admin.peek("celery", 9)} == {9}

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
        assert connection.broker.admin.depth(["counted"])[0].ready == 2
        with app.producer_pool.acquire(block=True) as producer:
            producer.publish({"plain": 1}, routing_key="counted")
        assert connection.channel().queue_purge("counted") >= 2
    if driver != "amqp":
        fair = app.task(name="fair", fair_by="tenant", queue="laned")(lambda tenant: None)
        fair.delay("a"), fair.delay("b")
        with app.connection() as connection:
            assert connection.default_channel.queue_declare(queue="laned", passive=True).message_count == 2
            from celeriac._core.model.message import Requeue, Settlement
            app.send_task("x", queue="due")
            (delivery,) = connection.broker.take(["due"], 1, 0)
            connection.broker.settle([Settlement(delivery.receipt, Requeue(1e-6))])
            assert connection.default_channel.queue_declare(queue="due", passive=True).message_count == 1
            assert connection.default_channel.queue_purge("laned") == 2
            assert connection.broker.admin.depth(["laned"])[0].ready == 0
    if driver == "redis":
        import kombu
        fair.delay("a")
        with app.connection().clone() as connection:
            queue = kombu.Queue("laned", kombu.Exchange("laned"), "laned")(connection)
            queue.declare()
            queue.delete(if_empty=True)
            assert queue.queue_declare().message_count == 1
            queue.delete()
            assert queue.queue_declare().message_count == 0
    if driver == "sqlite":
        with pytest.raises(TypeError, match="cannot apply arguments"):
            app.connection().queue_declare("short", arguments={"x-max-length": 1})
    if driver != "sqlite":
        pytest.raises(OperationalError, app.connection(f"{driver}://127.0.0.1:1").ensure_connection, max_retries=0)
"""


def test_connections_count_and_purge_queues_on_a_file_and_on_redis(run, redis_url):
    run(CONNECTION, "sqlite:///store.db", "sqlite")
    run(CONNECTION, redis_url, "redis")


@pytest.mark.proof
def test_connections_count_and_purge_queues_on_rabbitmq(run, rabbit_url):
    run(CONNECTION, rabbit_url, "amqp")


@pytest.mark.parametrize("given_in", ["url", "settings"])
def test_the_client_of_results_behind_sentinels_reaches_their_database(run, sentinels, given_in):
    with sentinels.master().client() as master:
        master.execute_command("ACL", "SETUSER", "shop", "on", ">secret", "~*", "&*", "+@all")
    program = """
        import sys
        from celery import Celery
        url, given_in = sys.argv[1:]
        app = Celery(broker="memory://")
        if given_in == "url":
            app.conf.result_backend = url.replace("://", "://shop:secret@")
        else:
            app.conf.result_backend = url.partition("/3?")[0]
            app.conf.result_backend_transport_options = {"master_name": url.rpartition("=")[2]}
            app.conf.update(redis_username="shop", redis_password="secret", redis_db=3)
        app.backend.mark_as_done("a", 1)
        client = app.backend.client
        assert client.exists(app.backend.get_key_for_task("a"))
        assert (client.acl_whoami(), client.client_info()["db"]) == ("shop", 3)
    """
    run(program, sentinels.url(3), given_in)


def test_the_client_of_results_behind_sentinels_takes_the_options_of_redis_py_from_the_url(run):
    run("""
        from celery import Celery
        url = "sentinel://127.0.0.1:1/0?master_name=tasks&socket_timeout=7&health_check_interval=9"
        connection = Celery(broker="memory://", backend=url).backend.client.connection_pool.make_connection()
        assert (connection.socket_timeout, connection.health_check_interval) == (7, 9)
    """)


def test_the_client_of_results_behind_sentinels_uses_tls_wherever_it_is_configured(run, authority, tmp_path):
    master = RedisServer(tmp_path / "master", tls=authority, password="secret")
    # The sentinel cannot reach a master with TLS. It names it nevertheless, until it considers it down.
    lines = [f"monitor tasks 127.0.0.1 {master.port} 1", "down-after-milliseconds tasks 900000"]
    sentinel = Sentinel(tmp_path / "sentinel", lines)
    program = """
        import sys
        from urllib.parse import urlencode
        from celery import Celery
        url, ca_certs = sys.argv[1:]
        tls = {"ssl_cert_reqs": "CERT_REQUIRED", "ssl_ca_certs": ca_certs}
        for settings in (
            {"result_backend": f"{url}&{urlencode(tls)}"},
            {"result_backend": url, "result_backend_transport_options": tls},
            {"result_backend": url, "redis_backend_use_ssl": tls},
        ):
            app = Celery(broker="memory://")
            app.conf.update(settings)
            assert app.backend.client.ping(), settings
    """
    with ExitStack() as servers:
        for server in (master, sentinel):
            servers.callback(server.stop)
            server.start()
        run(program, f"sentinel://:secret@127.0.0.1:{sentinel.port}/0?master_name=tasks", str(authority.cert))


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
        assert cluster.tasks["d"].as_dict()["worker"].hostname == cluster.tasks["d"].hostname == "w"
        assert app.worker_main(["worker", "--concurrency", 2, "--help"]) == 0
        cluster.tasks.limit = 1
        cluster.tasks.update()
        assert list(cluster.tasks) == ["d"]

        kept, closed = os.pipe()
        platforms.close_open_fds([0, 1, 2, kept])
        os.fstat(kept), pytest.raises(OSError, os.fstat, closed)
    """)


@pytest.mark.never_rerun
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
    assert found["celery"] == f"5.6.3+celeriac.{found['celeriac'].replace('+', '.')}"
    assert {"redis", "six", "tzlocal", "python-dateutil"} <= found.keys()


def test_a_signature_may_lack_its_task_and_keeps_the_extra_keys_of_its_dictionary(run):
    run("""
        import pytest
        from celery import Celery, Signature, signature
        app = Celery(broker="memory://")

        @app.task(name="add")
        def add(x, y): return x + y

        assert Signature()["task"] is None and Signature().args == ()
        late = Signature(args=(1,), kwargs={"y": 2}, queue="slow")
        with pytest.raises(TypeError, match="needs a task name"):
            late.delay()
        late["task"] = "add"
        assert late.apply().get() == 3 and late.options == {"queue": "slow"}

        source = {"task": "add", "args": [1, 2], "note": "mine"}
        for made in (Signature(source), Signature.from_dict(source), signature(source)):
            assert made["note"] == dict(made)["note"] == dict(made.items())["note"] == "mine"
            assert len(made) == len(list(made)) == len(made.values()) == 7
            assert "note" not in made.clone() and made.apply().get() == 3
    """)


def test_an_eager_workflow_passes_any_object_between_its_steps(run):
    run("""
        from celery import Celery, chain, chord, group
        app = Celery(broker="memory://", backend="memory://")
        one, two, seen = object(), object(), []

        @app.task
        def same(value): return value

        @app.task
        def pair(left, right): return (left, right)

        @app.task
        def note(value): seen.append(value)

        @app.task(bind=True)
        def swap(self, value): return self.replace(pair.s(two, value))

        assert chain(same.s(one), pair.s(two), same.s()).apply().get() == (one, two)
        assert group(same.s(one), same.s(two)).apply().get() == [one, two]
        assert chord([same.s(one), same.s(two) | same.s()], pair.s(one)).apply().get() == ([one, two], one)
        assert (same.s(one) | swap.s() | same.s()).apply().get() == (two, one)
        same.apply((one,), link=note.s())
        app.conf.task_always_eager = True
        assert (same.s(two) | note.s()).delay().successful() and seen == [one, two]
    """)


def test_a_router_of_an_amqp_subclass_chooses_the_queue_and_other_overrides_warn(run):
    done = run("""
        from celery import Celery
        from celery.app import amqp, routes

        class ByTenant(routes.Router):
            def route(self, options, name, args=(), kwargs=None, task_type=None):
                if kwargs.get("tenant"):
                    options = {**options, "queue": kwargs["tenant"]}
                return super().route(options, name, args, kwargs, task_type)

        class Own(amqp.AMQP):
            def Router(self, queues=None, create_missing=None):
                return ByTenant(self.routes, queues or self.queues, True, app=self.app)

            def autoexchange(self, name): ...

        app = Celery(broker="memory://", amqp=Own, task_routes={"mail": "post"})

        @app.task(queue="reports")
        def report(tenant=None): ...

        report.delay(tenant="acme"), report.delay(), app.send_task("mail"), app.send_task("other")
        purge = app.connection().default_channel.queue_purge
        assert [purge(name) for name in ("acme", "reports", "post", "celery")] == [1] * 4
    """)
    assert done.stderr.count("Own.autoexchange has no effect") == 1


def test_control_events_registry_and_fixups_can_be_replaced(run):
    run("""
        from celery import Celery
        from celery.app import control, events, registry

        class Control(control.Control):
            def revoke(self, task_id, **options): revoked.append(task_id)

        class Events(events.Events): pass

        class Registry(registry.TaskRegistry):
            def register(self, task):
                registered.append(task.name)
                super().register(task)

        def fixup(app): fixed.append(app)

        revoked, registered, fixed, tasks = [], [], [], Registry()
        app = Celery(broker="memory://", control=Control, events="__main__:Events", tasks=tasks, fixups=["__main__:fixup"])

        @app.task(name="own")
        def own(): return 1

        app.control.revoke("an id")
        assert revoked == ["an id"] and fixed == [app]
        assert type(app.events) is Events and app.events.app is app
        assert app.tasks is tasks and "own" in registered and tasks["own"].apply().get() == 1
    """)


def test_the_loader_option_selects_the_loader_of_the_app(run, tmp_path):
    (tmp_path / "shop.py").write_text("from celery import Celery\napp = Celery(broker='sqlite:///celeriac.db')\n")
    (tmp_path / "own.py").write_text(
        "from celery.loaders.base import BaseLoader\n"
        "class Loader(BaseLoader):\n"
        "    def read_configuration(self): return {'task_default_queue': 'from-the-loader'}\n"
    )
    done = run("from celery.__main__ import main; main()", "-A", "shop", "--loader", "own:Loader", "report")
    assert "from-the-loader" in done.stdout


def test_beat_needs_no_transport_of_kombu(run, redis_url):
    run(
        """
        import sys
        sys.modules["kombu.transport.redis"] = None  # as with a release of redis-py that kombu cannot use
        from celery import Celery
        from celery.beat import Scheduler

        app = Celery(broker=sys.argv[1], task_default_queue="from-beat")
        app.conf.beat_schedule = {"tick": {"task": "tick", "schedule": 0.001}}
        scheduler = Scheduler(app)
        while not scheduler.schedule["tick"].total_run_count:
            scheduler.tick()
        assert app.control.purge() >= 1
        """,
        redis_url,
    )


@pytest.mark.parametrize(("app_class", "expected"), [("Celery", "1"), ("Celeriac", "2")])
@pytest.mark.parametrize("backend", ["sqlite:///shop.db", "__main__:InDict"])  # the task's process writes the second
def test_only_a_native_app_replaces_the_success_of_a_periodic_run_with_a_fixed_id(run, app_class, backend, expected):
    done = run(
        """
        import itertools, sys
        from celery import Celery
        from celery.backends.base import KeyValueStoreBackend
        from celery.contrib.testing.worker import start_worker
        from celeriac import Celeriac

        class InDict(KeyValueStoreBackend):
            values = {}
            get, set = values.get, values.__setitem__

            def mget(self, keys):
                return [*map(self.get, keys)]

            def delete(self, key):
                self.values.pop(key, None)

        app = globals()[sys.argv[1]]("shop", broker="sqlite:///shop.db", backend=sys.argv[2])
        app.conf.state_backend = "sqlite:///shop.db"
        numbers = itertools.count(1)
        app.task(name="count")(lambda: next(numbers))
        rest = app.task(name="rest")(lambda: None)
        app.schedules.add("entry", "count", 3600, options={"task_id": "latest"})

        with start_worker(app, perform_ping_check=False):
            for _ in range(2):
                app.schedules.trigger("entry")
                rest.delay().get(timeout=30)
        print(app.AsyncResult("latest").result)
        """,
        app_class,
        backend,
    )
    assert done.stdout.strip() == expected


def test_without_a_result_store_a_task_may_return_any_object(run):
    run("""
        import queue, threading
        from celery import Celery, signals
        from celery.contrib.testing.worker import TestWorkController

        app, states = Celery(broker="memory://"), queue.Queue()
        signals.task_postrun.connect(lambda state, **_: states.put(state), weak=False)

        @app.task
        def make():
            return object()

        worker = TestWorkController(app=app, concurrency=1, pool="solo")
        thread = threading.Thread(target=worker.start, daemon=True)
        thread.start()
        worker.ensure_started()
        make.delay()
        assert states.get(timeout=30) == "SUCCESS"
        worker.stop()
        thread.join()
    """)


KOMBU_OBJECTS = """
    import sys, kombu, kombu.pools, kombu.transport, pytest, redis
    from celery import Celery, group
    from celery.app.amqp import AMQP
    server = sys.argv[1]
    there = f"{server}/5"

    class OwnAmqp(AMQP):
        pass

    class Signing(kombu.Producer):
        def publish(self, *args, **kwargs):
            pass

    def reassigned(connection):
        connection.virtual_host = "5"
        return connection

    def taken(url, key="celery"):
        return len(redis.from_url(url).lpop(key, 9) or ())

    for app in (Celery(broker=server, backend=server), Celery(broker=server, amqp=OwnAmqp)):
        task = app.task(name="t")(lambda: None)
        for options in (
            {"connection": app.connection_for_write(there)},
            {"connection": app.connection(virtual_host="5")},
            {"connection": reassigned(app.connection())},
            {"connection": reassigned(app.connection(f"{server}/0;redis://127.0.0.1:1/0"))},
            {"producer": kombu.Producer(reassigned(app.connection()).channel())},
            {"connection": kombu.Connection(there)},
            {"connection": kombu.Connection(f"redis://127.0.0.1:1/5;{there}")},
            {"producer": kombu.Producer(kombu.Connection(there).channel())},
            {"producer": kombu.pools.producers[app.connection_for_write(there)].acquire()},
        ):
            task.apply_async(**options)
            app.send_task("t", **options)
            group(task.s(), task.s()).apply_async(**options)
            assert (taken(server), taken(there)) == (0, 4), options
        task.apply_async(connection=app.connection_for_write(transport_options={"global_keyprefix": "b:"}))
        with pytest.raises(TypeError, match="Signing overrides publish"):
            task.apply_async(producer=Signing(kombu.Connection(server)))
        assert (taken(server), taken(server, "b:celery")) == (0, 1)
    app.send_task("t", connection=kombu.Connection(there))
    assert app.control.purge(kombu.Connection(there).channel()) == 1

    kombu.transport.TRANSPORT_ALIASES["redis"] = "shop.transport:Transport"
    with pytest.warns(Warning, match="TRANSPORT_ALIASES.*shop.transport.*0 is the most urgent"):
        Celery(broker=server).send_task("t")
"""


def test_the_objects_of_kombu_choose_the_broker_and_its_replaced_classes_are_reported(run, redis_url):
    run(KOMBU_OBJECTS, redis_url.rpartition("/")[0])


LOGIN_WITH_DELIMITERS = """
    import sys, kombu, redis
    from celery import Celery
    user, password = "shop/eu@1", "a/b@c:d?e#f%41;g"
    server = redis.Redis.from_url(sys.argv[1])
    server.execute_command("ACL", "SETUSER", user, "on", f">{password}", "~*", "&*", "+@all")
    try:
        connection = kombu.Connection(sys.argv[1], userid=user, password=password)
        assert (connection.userid, connection.password) == (user, password)
        Celery(broker="memory://").send_task("t", connection=connection)
    finally:
        server.acl_deluser(user)
    assert server.llen("celery") == 1
"""


def test_the_login_of_a_kombu_connection_may_contain_the_delimiters_of_a_url(run, redis_url):
    run(LOGIN_WITH_DELIMITERS, redis_url)


CHANGED_VIRTUAL_HOST = """
    import sys, kombu
    from celery import Celery, group
    app = Celery(broker=sys.argv[1])
    with app.connection() as connection:
        connection.virtual_host = kombu.Connection(sys.argv[2]).virtual_host
        app.send_task("t", connection=connection)
        group(app.signature("t"), app.signature("t")).apply_async(connection=connection)
    app.send_task("t")
    counts = [kombu.Connection(url).default_channel.queue_purge("celery") for url in sys.argv[1:]]
    assert counts == [1, 3], counts
"""


def test_a_task_goes_to_the_virtual_host_that_was_assigned_to_its_connection(run, rabbit_server, rabbit_url):
    with vhosts_of(rabbit_server).lent(False) as other:
        run(CHANGED_VIRTUAL_HOST, rabbit_url, other.url())


BROKER_IN_PARTS = """
    import sys, kombu, warnings
    from celery import Celery
    server = kombu.Connection(sys.argv[1])
    warnings.simplefilter("error")
    app = Celery()
    app.conf.update(broker_host=server.hostname, broker_port=server.port, broker_vhost=server.virtual_host)
    app.conf.update(broker_user=server.userid, broker_password=server.password)
    app.send_task("t")
    assert server.default_channel.queue_purge("celery") == 1
"""


def test_without_a_url_the_broker_is_rabbitmq_as_changed_by_the_settings_for_its_parts(run, rabbit_url, tmp_path):
    run(BROKER_IN_PARTS, rabbit_url)
    assert not (tmp_path / "celeriac.db").exists()


def test_without_a_url_work_in_the_default_file_is_an_error_that_names_both_choices(run):
    run("""
        import pytest
        from celery import Celery
        from celeriac import Celeriac
        from celeriac.exceptions import ImproperlyConfigured
        assert Celery().conf.broker_url is None
        assert Celery().connection().as_uri() == "amqp://guest:**@localhost:5672//"
        native = Celeriac()
        for options in ({}, {"countdown": 600}):
            native.send_task("t", **options)
            with pytest.raises(ImproperlyConfigured, match="to sqlite:///celeriac.db to go on .* or to amqp://"):
                Celery(broker_port=1).send_task("t")
            assert Celery(broker="sqlite:///celeriac.db").control.purge() == 1
        with pytest.warns(Warning, match="tasks go to amqp://.*broker=None"), pytest.raises(Exception, match="nowhere"):
            Celery(broker=None, broker_login_method="nowhere").send_task("t")
        Celery(broker_transport="memory").send_task("t")
        native.send_task("t")
    """)
    worker = run("from celery import Celery; Celery(broker_port=1).worker_main(['worker'])", code=78)
    assert "tasks are waiting in" in worker.stderr


KOMBU_BATCH = """
    import sys, pytest, redis
    from celery import Celery, group
    app = Celery(broker=sys.argv[1])
    task = app.task(name="t", queue="batched")(lambda: None)
    sends = [task.apply_async, (task.si() | task.si()).apply_async, group(task.s()).apply_async]
    for producer in (app.connection_for_write().Producer(), app.producer_pool.acquire()):
        for send in sends:
            send(producer=producer)
            with producer.batch(), pytest.raises(TypeError, match="with app.batch"):
                send(producer=producer)
    assert redis.from_url(sys.argv[1]).llen("batched") == 6
"""


def test_a_task_is_refused_in_a_batch_of_kombus_own_producer(run, redis_url):
    run(KOMBU_BATCH, redis_url)


OWN_CONSUMER = """
    import sys, kombu
    from celery import Celery, bootsteps
    app = Celery(broker=sys.argv[1])
    orders = kombu.Queue("orders")

    class Orders(bootsteps.StartStopStep):
        def start(self, consumer):
            for own in (consumer.connection.clone(), consumer.connection_for_read()):
                with own, own.SimpleQueue(orders) as queue:
                    consumer.connection.Producer().publish("tea", "orders")
                    message = queue.get(timeout=60)
                    message.ack()
                    print(message.payload, file=sys.__stdout__, flush=True)
            kombu.Consumer(consumer.connection, [orders]).consume()

    app.steps["consumer"].add(Orders)
    app.worker_main(["--quiet", "worker", "-c", "1", "--without-mingle"])
"""


def test_a_step_that_consumes_on_the_connection_that_nobody_reads_stops_the_worker(run, redis_url):
    done = run(OWN_CONSUMER, redis_url, code=78)
    assert done.stdout.split() == ["tea", "tea"]
    assert "get_consumers() of a ConsumerStep" in done.stderr


def test_the_methods_of_a_kombu_consumer_of_a_consumer_step_have_their_effect_or_raise(run):
    run("""
        import kombu, pytest, queue
        from celery import Celery, bootsteps
        from celery.contrib.testing.worker import start_worker
        app = Celery(broker="memory://")
        received = queue.SimpleQueue()

        class Own(kombu.Consumer):
            def receive(self, body, message):
                received.put((self, body))

        class Orders(bootsteps.ConsumerStep):
            def get_consumers(self, channel):
                return [Own(channel, [kombu.Queue("orders")])]

        app.steps["consumer"].add(Orders)
        with start_worker(app, perform_ping_check=False), app.producer_pool.acquire() as producer:
            producer.publish("tea", "orders")
            consumer, body = received.get(timeout=60)
            assert body == "tea" and consumer.consuming_from("orders")
            for change in (consumer.cancel, consumer.qos, consumer.recover, lambda: consumer.cancel_by_queue("orders")):
                with pytest.raises(AttributeError, match="stop and start the step"):
                    change()
    """)


def test_the_private_names_that_backends_of_djangos_task_api_use(run):
    run("""
        from celery import Celery, _state, current_app
        assert current_app.main == "default" and _state._tls.current_app is None

        @_state.connect_on_app_finalize
        def register(app):
            with app._finalize_mutex:
                if "added" not in app.tasks:
                    app._task_from_fun(lambda: 1, name="added")

        app = Celery()
        assert _state._tls.current_app is app and not app.finalized
        assert app.tasks["added"]() == 1
        _state._tls.current_app = other = Celery(set_as_current=False)
        assert _state.get_current_app() is other
    """)


def test_a_kombu_connection_of_the_app_does_not_reach_the_broker_during_a_sandbox(run):
    run("""
        import pytest
        from celery import Celery
        from celeriac.testing import Sandbox
        app = Celery(broker="amqp://127.0.0.1:1")
        with Sandbox(app) as sandbox, app.producer_pool.acquire() as producer:
            app.send_task("x", producer=producer)
            sandbox.assert_sent("x")
            with pytest.raises(RuntimeError, match="sandbox"):
                producer.publish({"plain": 1}, routing_key="x")
    """)


def test_the_progress_of_a_plain_task_replaces_a_failure_unless_a_durable_task_has_called_it(run):
    run("""
        from celery import Celery
        from celeriac import durable
        from celeriac.testing import Sandbox

        app = Celery(broker="memory://", backend="memory://")

        @app.task(bind=True)
        def report(self):
            self.update_state("job", "WRITING")
            return app.AsyncResult("job").state

        @app.task(durable=True)
        def agent():
            return durable.call("report", report.s())

        with Sandbox(app):
            app.backend.mark_as_failure("job", KeyError())
            assert agent.delay().get() == "FAILURE"
            assert report.delay().get() == "WRITING"
    """)


def test_a_backend_that_is_written_for_celery_gets_only_encrypted_results(run):
    run("""
        from celery import Celery
        from celery.backends.base import KeyValueStoreBackend
        from celeriac.testing import start_worker
        from cryptography.fernet import Fernet

        stored = {}

        class Backend(KeyValueStoreBackend):
            get, set, delete = staticmethod(stored.get), staticmethod(stored.__setitem__), staticmethod(stored.pop)

            def mget(self, keys):
                return [stored.get(key) for key in keys]

        app = Celery(broker="memory://", backend="own://", override_backends={"own": "__main__:Backend"})
        app.conf.update(task_serializer="encrypted", result_serializer="encrypted", accept_content=["encrypted"])
        app.conf.update(encryption_keys=[Fernet.generate_key()], result_extended=True)

        @app.task(name="parse", bind=True)
        def parse(self, text):
            self.update_state(state="PROGRESS", meta={"text": text})
            assert "planted" not in repr(stored)
            return [text, int(text[-1])]

        with start_worker(app):
            assert parse.delay("planted 1").get(60) == ["planted 1", 1]
            failed = parse.delay(["planted"])
            assert isinstance(failed.get(60, propagate=False), ValueError) and "planted" in failed.traceback
            headers, properties, body, _ = message = app.amqp.create_task_message("id", "parse", ("planted 2",), {})
            with app.producer_or_acquire() as producer:
                app.amqp.send_task_message(producer, "parse", message)
            assert app.AsyncResult("id").get(60) == ["planted 2", 2]
        assert b"celery-task-meta-id" in stored and "planted" not in repr(stored), stored
    """)


def test_a_worker_gets_the_same_configuration_from_text_as_from_numbers(run):
    run("""
        import warnings
        from celery import Celery
        warnings.simplefilter("error")
        numbers = dict(worker_concurrency=3, task_time_limit=1.5, result_expires=60, task_crash_limit=5)
        texts = {name: str(number) for name, number in numbers.items()}
        by_defaults = Celery()
        by_defaults.add_defaults(texts)
        for app in (Celery(**texts), Celery(config_source=texts), by_defaults):
            assert app._celeriac.worker_config() == Celery(**numbers)._celeriac.worker_config() != Celery()._celeriac.worker_config()
    """)


def test_a_priority_above_that_of_a_rabbitmq_queue_is_sent_with_one_warning(run, rabbit_url):
    program = """
        import sys, warnings
        from celery import Celery
        app = Celery(broker=sys.argv[1], task_queues={"plain": {}, "ranked": {"max_priority": 5}})
        for queue in ("plain", "ranked"):
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                for _ in range(2):
                    app.send_task("job", queue=queue, priority=10)
            assert len(caught) == 1, [str(warning.message) for warning in caught]
            with app.connection() as connection:
                assert connection.default_channel.queue_purge(queue) == 2
    """
    run(program, rabbit_url)


def test_old_names_are_read_beside_a_namespace_which_takes_precedence(run):
    """Seen on Celery 5.7."""
    run("""
        import pytest
        from celery import Celery
        source = dict(CELERY_ALWAYS_EAGER=True, CELERYD_CONCURRENCY=3, CELERY_WORKER_CONCURRENCY=4)
        conf = Celery(config_source=source, namespace="CELERY").conf
        with pytest.warns(Warning, match="write CELERY_TASK_ALWAYS_EAGER") as caught:
            assert (conf.task_always_eager, conf.worker_concurrency) == (True, 4)
        assert len(caught) == 1
    """)


def test_an_eager_run_is_logged_unless_its_error_propagates(run):
    run("""
        import unittest, pytest
        from celery import Celery
        invert = Celery(broker="memory://").task(name="invert")(lambda number: 1 / number)
        with unittest.TestCase().assertLogs("celery.app.trace") as logs:
            invert.apply([2])
            invert.apply([0])
            with pytest.raises(ZeroDivisionError):
                invert.apply([0], throw=True)
        assert [record.levelname for record in logs.records] == ["INFO", "ERROR"], logs.output
    """)


def test_a_decorator_may_supply_arguments(run):
    run("""
        import functools, pytest
        from celery import Celery

        app = Celery("shop", broker="memory://")
        app.conf.task_always_eager = True

        def report(session, tenant): return [session, tenant]

        passing = app.task(name="a")(functools.wraps(report)(lambda *args: report("session", *args)))
        listing = app.task(name="b")(functools.wraps(report)(lambda tenant: report("session", tenant)))
        assert passing.delay(7).get() == listing.delay(7).get() == ["session", 7]
        pytest.raises(TypeError, listing.delay, 7, 8)
    """)


def test_a_call_that_does_not_fit_its_task_is_parked_and_then_fails(run):
    run("""
        import pytest
        from celery import Celery
        from celery.contrib.testing.worker import start_worker

        app = Celery(broker="sqlite:///store.db", backend="sqlite:///store.db", task_unfit_wait_s=0.1)
        app.task(name="greet")(lambda user: user)
        with start_worker(app, perform_ping_check=False), pytest.raises(TypeError, match="'language'.*task_unfit_wait_s"):
            app.send_task("greet", ["ann"], {"language": "fr"}).get(60)
    """)


def test_a_worker_only_warns_of_an_unknown_time_zone_because_celerys_starts(run):
    run("""
        import pytest
        from celery import Celery
        app = Celery(broker="memory://", timezone="Europe/Berln")
        with pytest.warns(Warning, match="'Europe/Berln' is not a known time zone"):
            app.Worker(pool="solo")
    """)


def test_the_first_of_two_retries_with_equal_arguments_counts(run):
    done = run("""
        from celery import Celery
        app = Celery(broker="memory://", backend="memory://")
        seen = []

        @app.task(bind=True)
        def fetch(self):
            seen.append((self.request.headers or {}).get("mirror"))
            if not self.request.retries:
                self.retry(countdown=0, headers={"mirror": "a"}, throw=False)
                self.retry(countdown=0, headers={"mirror": "b"})

        fetch.apply()
        assert seen == [None, "a"], seen
    """)
    assert "differs in headers" in done.stderr


def test_maps_and_error_callbacks_are_sent_only_for_options_that_celery_lacks(run):
    run("""
        from celery import Celery, current_task
        from celeriac.testing import Sandbox

        app = Celery("shop", broker="memory://", backend="memory://")
        in_place = []

        def refund(order, cents):
            in_place.append(current_task.request.called_directly)
            return cents

        @app.task
        def ship(): raise LookupError

        old = app.task(name="old", autoretry_for=(OSError,), rate_limit="9/s", ignore_result=True)(refund)
        new = app.task(name="new", max_concurrency=1)(refund)
        with Sandbox(app) as sandbox:
            for task in (old, new):
                assert task.starmap([(1, 2)]).delay().get() == [2]
                ship.s().on_error(task.si(1, 2)).delay().get(propagate=False)
                sandbox.advance(1)
        assert in_place == [True, True, False, False], in_place
    """)


QUEUES_OF_MAPS = """
from celery import Celery, chord, group, signals

app = Celery(broker="memory://", backend="cache+memory://", task_routes={"routed": {"queue": "routed"}})
def body(*args): pass

@signals.before_task_publish.connect
def show(sender, routing_key, **_):
    if "map" in sender:
        print(routing_key)

for task in (app.task(name="routed")(body), app.task(name="own", queue="own")(body)):
    task.map([1]).delay()
    task.starmap([(1,)]).delay()
    task.map([1]).apply_async(queue="given")
    task.chunks([(1,), (2,)], 1).delay()
    group(task.map([1]), task.map([2])).delay()
    (task.map([1]) | task.s()).delay()
    chord([task.map([1]), task.map([2])], task.s()).delay()
"""


def test_maps_go_to_the_queues_that_they_go_to_under_celery(tmp_path):
    expected = ["routed", "routed", "given", *["celery"] * 9, "given", *["celery"] * 7]
    for python in filter(None, (PYTHON, celery_python())):
        assert run_python(["-c", QUEUES_OF_MAPS], cwd=tmp_path, python=python).stdout.split() == expected, python


def test_the_private_methods_of_an_app_subclass_stay_its_own(run):
    run("""
        from celery import Celery
        names = "_register _create_task _load_configuration _after_configure _send_by_name".split()
        app = type("App", (Celery,), dict.fromkeys(names, lambda *_: 1 / 0))(broker="memory://")
        app.task(name="greet")(lambda: None).delay()
        app.send_task("greet")
    """)

"""Two workers, beat and a client on a server that goes silent, fails over, refuses logins, fills up or refuses data."""

import json
import os
import time
from contextlib import closing, contextmanager
from pathlib import Path

import psutil
import pytest

from celeriac import Celeriac, chord, group
from celeriac.exceptions import BrokerUnavailable, OperationalError, TimeoutError  # noqa: A004 - Celery's name
from celeriac_conformance.clients import BackgroundCall
from celeriac_conformance.fault_suite import FaultTestBase
from support.reruns import never_rerun
from support.servers import faults
from support.servers.sql import sql
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, lines

pytestmark = pytest.mark.slow

LEASE_S = 2 * SCALE
TIMEOUT_S = 0.5 * SCALE
WATCHED_S = 20


def usage_of(worker):
    """Return the CPU seconds that a worker's processes have used, and their resident bytes."""
    processes = [psutil.Process(pid) for pid in worker.tree()]
    cpu_s = sum(each.cpu_times().user + each.cpu_times().system for each in processes)
    return cpu_s, sum(each.memory_info().rss for each in processes)


class Fleet(FaultTestBase):
    """The processes connect through the proxy, and `app` directly."""

    def setup_method(self):
        super().setup_method()
        self.app = self.make_app(self.url)
        self.site = Site(self.folder, Path(__file__).with_name("fault_jobs.py"), client=self.app)
        self._stack.callback(self.site.close)

    def settings(self, url):
        return {"broker_url": url, "result_backend": url}

    def make_app(self, url, **settings):
        app = Celeriac("client", set_as_current=False)
        app.conf.update(self.settings(url), **settings)
        self._stack.callback(app.close)
        return app

    def environment(self, **settings):
        timing = {"worker_lease_s": LEASE_S, "broker_connection_timeout": TIMEOUT_S}
        return {"FAULT_SETTINGS": json.dumps(self.settings(self.faulty_url) | timing | settings)}

    def worker(self, **settings):
        options = ("-c", "2", "-n", f"w{time.monotonic_ns()}")
        return self.site.start_worker(*options, is_awaited=False, environment=self.environment(**settings))

    def beat(self):
        """Start beat, and return the path of its log."""
        environment = self.environment(beat_schedule={"tick": {"task": "fault_jobs.mark", "schedule": 0.25}})
        self.site.start_command("beat", **environment)
        return self.folder / "beat.log"

    def task(self, name, *args, **options):
        return self.app.signature(f"fault_jobs.{name}", args, immutable=True, **options)

    def runs(self, name):
        return lines(self.folder / "runs").count(name)


class Outages(Fleet):
    ends_claims = ()
    """The faults after which the server delivers a running task again."""

    @contextmanager
    def failover(self):
        with self.read_only():
            self.proxy.reset()
            yield

    @contextmanager
    def rotation(self):
        with self.password_changed():
            self.proxy.reset()
            yield

    @contextmanager
    def downtime(self):
        self.proxy.refuse()
        yield
        self.proxy.heal()

    def start_all(self, count):
        workers, beat_log = [self.worker() for _ in range(count)], self.beat()
        for worker in workers:
            worker.ready()
        eventually(lambda: self.runs("tick"))
        return workers, beat_log

    def assert_all_work(self):
        ticks = self.runs("tick")
        assert self.task("mark", "after").delay().get(WAIT_S) == "after"
        eventually(lambda: self.runs("tick") > ticks + 2, WAIT_S, what="beat sends again")

    def assert_all_answer(self, count):
        """An idle subscription on Redis is checked twice a minute."""
        eventually(lambda: len(self.app.control.ping(timeout=SCALE, limit=count)) == count, 45)

    @pytest.mark.never_rerun
    @pytest.mark.parametrize(
        ("fault", "count"),
        [
            ("silence", 2),
            *(pytest.param(name, 2, marks=pytest.mark.proof) for name in ("failover", "rotation", "full")),
            pytest.param("silence", 1, marks=pytest.mark.proof),
        ],
    )
    def test_an_outage_beyond_the_lease_is_logged_and_no_running_task_is_killed_or_repeated(self, fault, count):
        workers, beat_log = self.start_all(count)
        held = self.task("hold").delay()
        eventually(lambda: self.runs("hold"))
        with getattr(self, fault)():
            ends_at = time.monotonic() + 1.25 * LEASE_S
            eventually(lambda: "cannot be sent now" in beat_log.read_text(), what="beat logs the outage")
            if fault != "full":  # Redis lets workers go on
                eventually(lambda: any("trying again" in each.output() for each in workers), what="a worker logs it")
            time.sleep(max(0.0, ends_at - time.monotonic()))
        self.assert_all_work()
        self.assert_all_answer(count)
        (self.folder / "go").touch()
        assert held.get(WAIT_S) == "held"
        assert self.runs("hold") == (2 if fault in self.ends_claims else 1)

    @pytest.mark.proof
    @pytest.mark.parametrize("fault", ["downtime", "silence"])
    def test_an_outage_costs_little_cpu_and_no_memory(self, fault):
        worker = self.worker().ready()
        assert self.task("mark", "before").delay().get(WAIT_S) == "before"
        with getattr(self, fault)():
            time.sleep(WATCHED_S)  # the first errors import modules, and leave garbage until the first collection
            cpu_before_s, bytes_before = usage_of(worker)
            time.sleep(WATCHED_S)
            cpu_after_s, bytes_after = usage_of(worker)
        assert (cpu_after_s - cpu_before_s) / WATCHED_S < 0.1
        assert self.task("mark", "after").delay().get(WAIT_S) == "after"
        assert bytes_after - bytes_before < 3 << 20

    @pytest.mark.parametrize("with_control", [False, pytest.param(True, marks=pytest.mark.proof)])
    def test_workers_and_beat_replace_connections_that_stay_silent(self, with_control):
        self.start_all(1)
        for connection in self.proxy.pairs:
            connection.stall()
        self.assert_all_work()
        if with_control:
            self.assert_all_answer(1)

    def test_a_client_keeps_its_timeouts_while_the_server_is_silent(self):
        """The connection timeout of the waiting client is longer than the test may take."""
        sender = self.make_app(self.faulty_url, broker_connection_timeout=TIMEOUT_S)
        result = self.make_app(self.faulty_url, broker_connection_timeout=3600).send_task("fault_jobs.mark")
        assert result.state == "PENDING"
        with self.silence():
            with pytest.raises(TimeoutError):
                BackgroundCall(lambda: result.get(timeout=0.2)).result(2 * SCALE)
            with pytest.raises(BrokerUnavailable):
                BackgroundCall(lambda: sender.send_task("fault_jobs.mark")).result(1.5 * TIMEOUT_S)


class StoreOutages(Fleet):
    """Only the store of results or blobs fails. The broker is a SQLite file."""

    def settings(self, url):
        return {"broker_url": f"sqlite:///{self.folder}/tasks.db", "result_backend": url}

    def test_a_chord_waits_while_the_password_is_refused(self):
        worker = self.worker().ready()
        result = chord([self.task("hold")], self.task("mark", "body")).delay()
        eventually(lambda: self.runs("hold"))
        with self.password_changed():
            self.proxy.reset()
            (self.folder / "go").touch()
            eventually(lambda: "a workflow waits" in worker.output())
        assert result.get(WAIT_S) == "body"
        with never_rerun():
            assert (self.runs("hold"), self.runs("body")) == (1, 1)

    def test_a_worker_does_not_start_with_a_wrong_password(self):
        with self.password_changed():
            assert self.worker().process.wait(WAIT_S) == os.EX_CONFIG


@pytest.mark.proof
class TestResultsOnPostgres(faults.OnPostgres, StoreOutages):
    pass


@pytest.mark.proof
class TestResultsOnRedis(faults.OnRedis, StoreOutages):
    def test_a_task_waits_while_the_blob_store_refuses_the_password(self):
        blobs = {"task_blob_bytes_min": 1000, "result_backend": f"sqlite:///{self.folder}/tasks.db"}
        sender = self.make_app(self.url, task_blob_store=self.url, **blobs)
        result = sender.send_task("fault_jobs.mark", ("x" * 2000,))
        with self.password_changed():
            worker = self.worker(task_blob_store=self.faulty_url, **blobs)
            eventually(lambda: "cannot be loaded now" in worker.output(), WAIT_S)
        assert result.get(WAIT_S) == "x" * 2000


class FirstCalls(Fleet):
    @pytest.mark.parametrize("call", ["send", "read", "unique"])
    def test_threads_that_make_their_first_call_to_a_silent_server_do_not_wait_in_turn(self, call):
        app = self.make_app(
            self.faulty_url, broker_connection_timeout=TIMEOUT_S, redis_socket_connect_timeout=TIMEOUT_S
        )
        unique = app.task(name="unique", unique_for=60)(lambda: None)
        calls = {
            "send": lambda: app.send_task("mark"),
            "read": lambda: app.AsyncResult("x").state,
            "unique": unique.delay,
        }
        with self.silence():
            ends_at = time.monotonic() + 6 * TIMEOUT_S
            for thread in [BackgroundCall(calls[call]) for _ in range(12)]:
                with pytest.raises(OperationalError):
                    thread.result(WAIT_S)
            assert time.monotonic() < ends_at


@pytest.mark.proof
class TestFirstCallsOnPostgres(faults.OnPostgres, FirstCalls):
    pass


@pytest.mark.proof
class TestFirstCallsOnRedis(faults.OnRedis, FirstCalls):
    pass


class FullServer(Fleet):
    drains = False
    """Whether workers go on while the server is full."""

    def test_a_backlog_with_limits_and_chords_is_drained_and_senders_get_an_error(self):
        worker = self.worker().ready()
        assert self.task("limited").delay().get(WAIT_S) is None
        header = [self.task("mark", "part") for _ in range(3)]
        flow = self.task("hold") | chord(header, self.task("mark", "body")) | group(self.task("limited") for _ in "abc")
        result = flow.delay()
        eventually(lambda: self.runs("hold"))
        with self.full():
            with pytest.raises(BrokerUnavailable, match=r"maxmemory|space|full|alarm"):
                for _ in range(100):
                    self.task("mark", "x" * 100_000, queue="unused").delay()
            (self.folder / "go").touch()
            eventually(lambda: self.runs("limited") == 4 if self.drains else "trying again" in worker.output())
        result.get(WAIT_S)
        with never_rerun():
            assert [self.runs(name) for name in ("hold", "part", "body", "limited")] == [1, 3, 1, 4]


class Refusals(Fleet):
    def refuse_queue(self):
        """Have the broker refuse a message for good, and return the options of such a message."""
        raise NotImplementedError

    def refuse_large_results(self):
        """Have the result store refuse a result of more than 1 MiB for good."""
        pytest.skip("this result store has no such limit")

    def assert_fails(self, flow, reason, name):
        result = flow.on_error(self.task("mark", f"alarm {name}")).delay()
        assert reason in str(result.get(WAIT_S, propagate=False))
        eventually(lambda: result.state == "FAILURE")
        eventually(lambda: self.runs(f"alarm {name}"))
        assert self.task("mark", "other").delay().get(WAIT_S) == "other"
        with never_rerun():
            assert (self.runs(name), self.runs(f"alarm {name}"), self.runs("never")) == (1, 1, 0)

    def test_a_refused_follow_up_fails_its_workflow_and_no_other_task(self):
        self.worker().ready()
        bad = self.refuse_queue()

        def never(**options):
            return self.task("mark", "never", **options)

        def first(name):
            return self.task("mark", name)

        flows = {
            "step": first("step") | never(**bad) | never(),
            "body": chord([first("body"), first("part")], never(**bad)),
            "once": self.task("mark_once", "once") | never(**bad),
            "member": first("member") | chord([first("sibling"), never(**bad)], never()),
        }
        for name, flow in flows.items():
            self.assert_fails(flow, "cannot be sent", name)
        with never_rerun():
            assert self.runs("sibling") == 1
        broker = self._stack.enter_context(closing(self.app._celeriac.make_broker()))
        broker.open()
        eventually(lambda: len(broker.admin.dead("celery", 9)) == len(flows) - 1)  # one was acknowledged early

    def test_a_refused_result_fails_its_workflow_and_no_other_task(self):
        self.worker(**self.settings(self.url)).ready()  # the proxy drops the reply of a server that resets
        assert self.task("mark", "first").delay().get(WAIT_S) == "first"
        self.refuse_large_results()
        self.assert_fails(self.task("large") | self.task("mark", "never"), "cannot be stored", "large")

        calls = [self.task("large") if number == 50 else self.task("mark", "neighbour") for number in range(100)]
        with self.app.batch():
            results = [call.delay() for call in calls]
        assert "cannot be stored" in str(results.pop(50).get(WAIT_S, propagate=False))
        assert [result.get(WAIT_S) for result in results] == ["neighbour"] * 99
        with never_rerun():
            assert (self.runs("neighbour"), self.runs("large")) == (99, 2)


class TestOnRedis(faults.OnRedis, Outages, FullServer, Refusals):
    drains = True

    def refuse_queue(self):
        with self.server.client() as client:
            client.set(f"{self.url.rpartition('=')[2]}taken", "another program's value")
        return {"queue": "taken"}

    def refuse_large_results(self):
        with self.server.client() as client:
            client.config_set("proto-max-bulk-len", "1mb")


@pytest.mark.proof_methods("test_a_(client_keeps|refused_result)")  # CI tests these on Redis
class TestOnPostgres(faults.OnPostgres, Outages, FullServer, Refusals):
    def refuse_queue(self):
        schema = self.url.partition("schema=")[2]
        table = f"{schema}.celeriac_message" if schema else "celeriac_message"
        sql(self.url.partition("?")[0], f"ALTER TABLE {table} ADD CHECK (queue <> 'taken')")
        return {"queue": "taken"}

    def refuse_large_results(self):
        schema = self.url.rpartition("=")[2]
        sql(self.server.root, f"ALTER TABLE {schema}.celery_taskmeta ADD CHECK (length(result) < 1 << 20)")

    def test_a_workflow_fails_even_if_the_store_refuses_every_record_of_one_step(self):
        """As when one of several result servers is lost."""
        self.worker().ready()
        schema = self.url.rpartition("=")[2]
        sql(self.server.root, f"ALTER TABLE {schema}.celery_taskmeta ADD CHECK (task_id <> 'lost')")
        for name in ("mark", "mark_once"):
            self.assert_fails(
                self.task(name, name, task_id="lost") | self.task("mark", "never"), "cannot be stored", name
            )


class TestOnMariaDb(faults.OnMariaDb, Outages, FullServer, Refusals):
    refuse_queue = TestOnPostgres.refuse_queue


class TestOnSqlite(faults.OnSqlite, Outages, FullServer):
    pass


class TestOnRabbit(faults.OnRabbit, Outages, FullServer, Refusals):
    ends_claims = ("rotation",)  # it resets the connection, which is the lease

    @pytest.mark.parametrize("age_s", [0, 3, 7])
    def test_a_silence_below_two_heartbeats_keeps_a_task_that_is_moving_to_its_hold_queue(self, age_s):
        """A running task is moved after five seconds."""
        for worker in [self.worker(), self.worker()]:
            worker.ready()
        held = self.task("hold").delay()
        eventually(lambda: self.runs("hold"))
        time.sleep(age_s)
        with self.silence():
            time.sleep(8)
        time.sleep(8)  # a copy that nobody holds would be back by now
        (self.folder / "go").touch()
        assert held.get(WAIT_S) == "held"
        with never_rerun():
            assert self.runs("hold") == 1

    def settings(self, url):
        return {"broker_url": url, "result_backend": f"sqlite:///{self.folder}/results.db"}

    def refuse_queue(self):
        return {"headers": {"large": "x" * 200_000}}

"""Bootsteps, message consumers, custom commands, request hooks and the node's signals, in a real worker."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from celeriac import Exchange, Queue
from celeriac._core.system.processes import FORK_IS_SAFE
from celeriac.exceptions import TimeLimitExceeded
from support.paths import APPS
from support.untidy.world import IDLE_QUEUES
from support.waiting import WAIT_S, eventually
from support.workers import Site, lines

pytestmark = pytest.mark.slow

ORDERS = Queue("orders", Exchange("shop"), "order.new")


class BootstepSite(Site):
    """Talks to the bootsteps of `step_jobs`, and reads their notes."""

    def notes(self, what: str | None = None, **facts: Any) -> list[dict[str, Any]]:
        wanted = {**facts, "what": what} if what else facts
        found = [json.loads(line) for line in lines(self.folder / "notes")]
        return [note for note in found if all(note.get(name) == value for name, value in wanted.items())]

    def note(self, what: str, **facts: Any) -> dict[str, Any]:
        eventually(lambda: self.notes(what, **facts), 20)
        return self.notes(what, **facts)[0]

    def ask(self, command: str, **arguments: Any) -> Any:
        (reply,) = self.app.control.broadcast(command, arguments, ["w@box"], reply=True, timeout=WAIT_S) or ()
        return reply["w@box"]

    def order(self, body: Any, **options: Any) -> None:
        with self.app.producer_or_acquire() as producer:
            producer.publish(body, "order.new", exchange=ORDERS.exchange, declare=[ORDERS], **options)


@contextmanager
def started(folder: Path, *options: str, url: str = "") -> Iterator[BootstepSite]:
    with closing(BootstepSite(folder, APPS / "step_jobs.py", url)) as site:
        site.start_worker("-n", "w@box", *options)
        yield site


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootstepSite]:
    options = ("-c", "2", "--region", "north", "-Z", "fancy", "--heartbeat-interval", "0.5")
    with started(tmp_path_factory.mktemp("steps"), *options) as made:
        yield made


def test_user_options_reach_bootsteps_and_receivers_before_the_children_are_forked(site):
    inherited = {"region": "north", "template": "fancy"} if FORK_IS_SAFE else {}  # a spawned child inherits nothing
    assert site.send("settings").get(WAIT_S) == inherited
    assert site.ask("stats")["region"] == "north"


def test_a_bootstep_keeps_a_liveness_file_fresh_with_the_timer(site):
    for _ in range(2):
        eventually((site.folder / "alive").exists)
        (site.folder / "alive").unlink()


def test_a_consumer_bootstep_adds_a_task_queue(site):
    assert site.send("watched", "return", queue="extra").get(WAIT_S)
    assert [queue["name"] for queue in site.ask("active_queues")] == ["celery", *IDLE_QUEUES, "extra"]


def test_heartbeats_are_signalled_without_an_event_receiver(site):
    eventually(lambda: len(site.notes("heartbeat", interval=0.5, thread="user-code")) >= 3)


def test_messages_are_signalled_as_received_unknown_or_rejected(site):
    known = site.send("watched", "return", headers={"trace": "t1"})
    unknown = site.send("nothing")
    with site.app.producer_or_acquire() as producer:
        producer.publish({"not": "a task"}, "celery")
    assert site.note("received", id=known.id) == {
        "what": "received", "thread": "user-code", "id": known.id, "name": "step_jobs.watched", "args": ["return"],
        "trace": "t1", "node": "w@box",
    }  # fmt: skip
    site.note("unknown", id=unknown.id, header="step_jobs.nothing", exc="KeyError('step_jobs.nothing')")
    site.note("rejected", body={"not": "a task"}, exc=None)
    assert not site.notes("received", id=unknown.id)


def test_an_expired_and_a_terminated_task_are_signalled_as_revoked(site):
    expired = site.send("wait", "expired", expires=-1)
    site.note("revoked", id=expired.id, task="step_jobs.wait", args=["expired"], how=[False, None, True])
    assert not site.notes("received", id=expired.id)
    running = site.send("wait", "terminated")
    site.note("waiting", name="terminated")
    eventually(lambda: site.ask("running") == [[running.id, ["terminated"]]])
    running.revoke(terminate=True, signal="SIGKILL")
    site.note("revoked", id=running.id, args=["terminated"], how=[True, "SIGKILL", False])


def test_one_request_object_sees_a_task_start_and_succeed(site):
    result = site.send("watched", "return")
    pid = result.get(WAIT_S)
    site.note("success", id=result.id, result=str(pid), pid=pid, thread="user-code")


def test_a_request_gets_the_exception_of_a_task_whose_result_is_ignored(site):
    note = site.note("failure", id=site.send("watched", "raise", ignore_result=True).id)
    assert (note["error"], note["args"]) == ("KeyError('missing')", ["raise"])
    assert 'raise KeyError("missing")' in note["traceback"]


def test_a_request_sees_both_time_limits_and_then_one_failure(site):
    result = site.send("watched", "hang", soft_time_limit=0.1, time_limit=0.3)
    with pytest.raises(TimeLimitExceeded):
        result.get(WAIT_S)
    site.note("failure", id=result.id, error="TimeLimitExceeded(0.3)")
    seen = [(note["what"], note.get("soft"), note.get("timeout")) for note in site.notes(id=result.id)]
    assert seen[1:] == [("timeout", True, 0.1), ("timeout", False, 0.3), ("failure", None, None)]


def test_a_custom_command_replies_and_its_exception_becomes_an_error(site):
    assert site.ask("broken") == {"error": "KeyError('gone')"}
    assert "unexpected keyword argument 'third'" in site.ask("total", third=1)["error"]
    assert site.ask("plus", first=1, others=[2]) == {"ok": 3}


def test_the_command_line_converts_the_arguments_of_a_custom_command(site):
    done = site.cli("control", "-t", str(WAIT_S), "total", "1", "2.5", "3", "--json")
    assert (done.returncode, json.loads(done.stdout)) == (0, {"w@box": {"ok": 6.5}}), done.stderr


def test_user_code_that_hangs_delays_neither_tasks_nor_built_in_commands(site):
    site.app.control.broadcast("block", {"until": "unblocked"})
    site.note("blocked")
    try:
        result = site.send("watched", "return")
        assert result.get(WAIT_S)
        assert site.ask("ping") == {"ok": "pong"}
        assert "region" not in site.ask("stats")
        assert not site.notes(id=result.id)
    finally:
        (site.folder / "unblocked").touch()
    site.note("success", id=result.id)


def test_the_graph_of_workers_shows_the_running_one(site):
    drawn = site.cli("graph", "workers", "enumerate", "tmax:200", "-t", str(WAIT_S))
    assert 'label="w@box"' in drawn.stdout, drawn.stderr
    assert drawn.stdout.count('label="Slot') == 2 + 100, "two processes, and the slots for coroutines"


@pytest.mark.one_store
@pytest.mark.proof_variants("sqlite")
def test_a_message_consumer_acknowledges_buries_and_hands_back(tmp_path, broker_url):
    with started(tmp_path, "-c", "1", url=broker_url) as site:
        for body in ("bad", "kept", {"sku": 7}):
            site.order(body, headers={"shop": "a"})
        site.note("order", body={"sku": 7}, headers={"shop": "a"}, thread="user-code")
        assert site.worker.stop() == 0
        assert len(site.notes("order")) == 3
        broker: Any = site.app._celeriac.producer.broker()
        (dead,) = broker.admin.dead("orders", 10)
        assert (dead.message.body, dead.reason) == (b'"bad"', "its consumer raised ValueError('bad order')")
        assert [one.message.body for one in broker.take(["orders"], 10, WAIT_S)] == [b'"kept"']


@pytest.mark.parametrize("pool", ["prefork", "solo", pytest.param("gevent", marks=pytest.mark.proof)])
def test_bootsteps_start_in_order_and_stop_in_reverse_around_the_last_task(tmp_path, pool):
    with started(tmp_path, "-P", pool, "-c", "1", "--without-heartbeat") as site:
        inherited = {"region": "nowhere", "template": "plain"} if FORK_IS_SAFE else {}
        assert site.send("settings").get(WAIT_S) == inherited
        result = site.send("wait", "go")
        site.note("waiting")
        site.worker.process.send_signal(signal.SIGTERM)
        site.note("stop", step="ExtraQueue")
        assert not site.notes("stop", step="AtLast")
        (tmp_path / "go").touch()
        assert site.worker.process.wait(WAIT_S) == 0
        assert result.successful()
        life = [
            note for note in site.notes() if note["what"] in ("start", "ready", "shutting_down", "stop", "shutdown")
        ]
    names = [note.get("step") or note["what"] for note in life]
    if pool != "prefork":  # the main process sends the signal while the node stops the consumer's steps
        names[5:7] = sorted(names[5:7], reverse=True)
    assert names == [
        *("Base", "Alive", "AtLast", "ExtraQueue", "ready"),
        *("shutting_down", "ExtraQueue", "AtLast", "Alive", "Base", "shutdown"),
    ]
    assert {note["thread"] for note in life if pool == "prefork" or "step" in note} == {"user-code"}
    assert site.notes("shutting_down")[0]["given"] == ["w@box", "SIGTERM", "Warm", 0]
    assert "stop() of the bootstep step_jobs.Alive raised" in site.worker.output()


def test_a_bootstep_that_cannot_start_ends_the_worker_before_it_takes_a_task(tmp_path):
    (tmp_path / "failing.py").write_text(
        "from step_jobs import *\n"
        "class Failing(bootsteps.StartStopStep):\n"
        "    requires = [Base]\n"
        "    def start(self, worker): raise OSError('port in use')\n"
        "app.steps['worker'] = {Failing}\n"
    )
    with closing(BootstepSite(tmp_path, APPS / "step_jobs.py")) as site:
        site.start_worker("-c", "1", "-I", "failing", is_awaited=False)
        result = site.send("settings")
        assert site.worker.process.wait(WAIT_S) == 78
        assert result.state == "PENDING"
    assert "the bootstep failing.Failing raised OSError('port in use') in start()" in site.worker.output()
    assert [(note["what"], note["step"]) for note in site.notes()] == [("start", "Base"), ("stop", "Base")]


@pytest.mark.proof
def test_user_code_that_hangs_does_not_keep_the_worker_from_stopping(tmp_path):
    with started(tmp_path, "-c", "1", "--grace", "0") as site:
        site.app.control.broadcast("block", {"until": "never"})
        site.note("blocked")
        assert site.worker.stop() == 0
        assert "the remote command block is running" in site.worker.output()


@pytest.mark.never_rerun
@pytest.mark.proof
def test_a_message_of_a_killed_consumer_is_delivered_again(tmp_path, broker_url):
    with started(tmp_path, "-c", "1", url=broker_url) as site:
        site.order("kept")
        os.kill(site.note("order")["pid"], signal.SIGKILL)
        eventually(lambda: len({note["pid"] for note in site.notes("order", body="kept")}) == 2, 40)

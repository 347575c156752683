"""The desk of a node: it answers, and nothing that is asked of it does harm."""

from __future__ import annotations

import itertools
import json
import logging
import re
import select
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import closing
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.control.client import ControlChannel
from celeriac._core.control.messages import Request, control_topic, decode_reply, encode_request
from celeriac._core.engine.events import Now, TasksCancelled, TimeLimitsChanged
from celeriac._core.engine.state import EngineState
from celeriac._core.model.times.clock import SystemClock
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.worker.control.handlers import CommandHandlers, ControlTargets
from celeriac.worker.control.responder import ControlRequest, ControlResponder
from celeriac.worker.control.revoked import SetQueues, StampsRevoked
from celeriac.worker.control.snapshot import take_snapshot
from celeriac.worker.node.threads import ControlListener, EventQueue, cancelled_by
from support.paths import HAS_PROC, VECTORS
from support.waiting import eventually

_numbers = itertools.count()
REPLY_TO = "reply.celery.pidbox/x"


class ControlNode:
    """A desk with everything behind it but a node."""

    def __init__(self, emitter: Emits | None = None) -> None:
        self.app = Celeriac("desk", broker=f"memory://desk-{next(_numbers)}", set_as_current=False)
        self.app.task(name="proj.add", max_retries=7)(lambda x: x)
        config = self.app._celeriac.worker_config(hostname="w1@h")
        self.broker: Any = self.app._celeriac.producer.broker()
        assert isinstance(self.broker, MemoryBroker)
        self.posted: list[Any] = []
        self.commands = CommandHandlers(
            config,
            self.app,
            self.app._celeriac.load_tasks(),
            self.broker,
            self.app._celeriac.result_consumer.backend(),
            ControlTargets(self.posted.append, emitter),
        )
        self.ended = 0
        self.responder = ControlResponder(
            "w1@h", self.commands, ControlChannel(self.broker.bus, self.app.clock), self.end, time.time
        )
        self.state = EngineState(config.policy, {})
        self.listener = self.broker.bus.subscribe([REPLY_TO])
        self.responder.start()

    def end(self) -> None:
        self.ended += 1

    def hand(self, command: str, arguments: Mapping[str, Any] | None = None, expires_at: float | None = None) -> None:
        request = Request(command, arguments or {}, ticket="t", reply_to=REPLY_TO, expires_at=expires_at)
        snapshot = take_snapshot(self.state, {}, {"proj.add": 3}, Now(0.0, time.time()))
        self.responder.submit([ControlRequest(request)], snapshot)

    def ask(self, command: str, **arguments: Any) -> Any:
        self.hand(command, arguments)
        (word,) = self.listener.receive(10)
        reply = decode_reply(word[1])
        assert (reply.ticket, reply.node) == ("t", "w1@h")
        return reply.answer

    def close(self) -> None:
        self.listener.close()
        self.responder.close()
        assert not self.responder.is_alive()
        self.app.close()


@pytest.fixture
def control_node() -> Iterator[ControlNode]:
    made = ControlNode()
    yield made
    made.close()


def test_stats_have_celerys_keys(control_node: ControlNode):
    stats = control_node.ask("stats")
    assert stats["total"] == {"proj.add": 3}
    assert stats["clock"].isdigit()
    assert set(stats) >= {"pid", "uptime", "pool", "broker", "prefetch_count", "rusage"}
    assert set(stats["pool"]) >= {"implementation", "max-concurrency", "processes", "max-tasks-per-child", "timeouts"}
    assert stats["broker"]["transport"] == "memory"
    assert stats["rusage"]["maxrss"] > 0


def test_registered_shows_names_with_attributes(control_node: ControlNode):
    # Shared tasks of whatever else was imported into this process are in the registry, too.
    assert [line for line in control_node.ask("registered") if line.startswith("proj.")] == ["proj.add"]
    lines = control_node.ask("registered", taskinfoitems=["max_retries", "no_such"])
    assert [line for line in lines if line.startswith("proj.")] == ["proj.add [max_retries=7]"]


def test_settings_are_shown_without_secrets(control_node: ControlNode):
    control_node.app.conf.security_key_password = "hunter2"
    control_node.app.conf.result_backend = "redis://user:hunter3@host/1"
    shown = str(control_node.ask("conf")) + control_node.ask("report")["ok"]
    assert "hunter" not in shown
    assert "security_key_password" in shown
    assert len(control_node.ask("conf", with_defaults=True)) > len(control_node.ask("conf"))


def test_values_of_settings_that_json_has_no_form_for_are_shown_as_text(control_node: ControlNode):
    control_node.app.conf.task_routes = [lambda name, *_: None]
    assert "function" in control_node.ask("conf")["task_routes"][0]


def test_delayed_tasks_are_scheduled_and_ready_ones_are_not(control_node: ControlNode):
    control_node.app.send_task("proj.add", (1,))
    later = control_node.app.send_task("proj.add", (2,), {"deep": "x"}, countdown=100, priority=3)
    (entry,) = control_node.ask("scheduled")
    assert entry["priority"] == 6
    assert entry["eta"].endswith("+00:00")
    assert entry["request"] == {
        "id": later.id,
        "name": "proj.add",
        "args": [2],
        "kwargs": {"deep": "x"},
        "type": "proj.add",
        "hostname": "w1@h",
        "time_start": None,
        "acknowledged": False,
        "delivery_info": {"exchange": "", "routing_key": "celery", "priority": 3, "redelivered": False},
        "worker_pid": None,
    }


def test_scheduled_with_safe_shows_arguments_as_text(control_node: ControlNode):
    control_node.app.send_task("proj.add", (2,), {"deep": "x"}, countdown=100)
    ((entry),) = control_node.ask("scheduled", safe=True)
    assert (entry["request"]["args"], entry["request"]["kwargs"]) == ("(2,)", "{'deep': 'x'}")


def test_pickled_arguments_are_shown_as_text_without_unpickling(control_node: ControlNode):
    control_node.app.conf.accept_content = ["json", "pickle"]
    control_node.app.send_task("proj.add", (2,), countdown=100, serializer="pickle")
    ((entry),) = control_node.ask("scheduled")
    assert entry["request"]["args"] == "(2,)"


def test_an_unknown_command_is_answered_with_an_error(control_node: ControlNode):
    assert control_node.ask("no_such") == {"error": "KeyError('no_such')"}
    assert "no argument 'x'" in control_node.ask("ping", x=1)["error"]


def test_long_names_and_many_failures_do_not_fill_the_log(control_node: ControlNode, caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.WARNING):
        answer = control_node.ask("x" * 100_000)
        for number in range(50):
            assert "KeyError" in control_node.ask(f"no_such_{number}")["error"]
    assert len(answer["error"]) < 200
    lines = [record.getMessage() for record in caplog.records if record.name == "celeriac.worker"]
    assert lines[1] == "the remote command 'no_such_0' failed: there is no such command"
    assert 2 <= len(lines) <= 25
    assert max(map(len, lines)) < 400


def test_a_command_that_fails_is_answered_with_an_error_and_the_next_one_with_its_answer(
    control_node: ControlNode, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    def broken() -> str:
        raise RuntimeError("no report today")

    monkeypatch.setattr(control_node.app, "bugreport", broken, raising=True)
    with caplog.at_level(logging.WARNING):
        assert "no report today" in control_node.ask("report")["error"]
    assert "report" in caplog.text
    assert control_node.ask("ping") == {"ok": "pong"}


def test_an_answer_that_cannot_be_written_is_answered_with_an_error(
    control_node: ControlNode, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(control_node.app, "bugreport", lambda: "\ud800 half a character")
    assert "error" in control_node.ask("report")
    assert control_node.ask("ping") == {"ok": "pong"}


def test_an_expired_request_is_neither_answered_nor_obeyed(control_node: ControlNode):
    control_node.hand("shutdown", expires_at=time.time() - 60)
    assert control_node.ask("ping") == {"ok": "pong"}
    assert control_node.ended == 0


def test_shutdown_is_answered_first_and_done_once(control_node: ControlNode):
    assert "ok" in control_node.ask("shutdown")
    assert "ok" in control_node.ask("shutdown")
    control_node.ask("ping")
    assert control_node.ended == 1


def test_shutdown_does_not_hasten_a_worker_that_is_already_stopping(control_node: ControlNode):
    control_node.state.phase = "draining"
    control_node.ask("shutdown")
    control_node.ask("ping")
    assert control_node.ended == 0


def test_revoke_by_another_client_is_stored_and_passed_to_the_node(control_node: ControlNode):
    sent = control_node.app.send_task("proj.add", (1,))
    assert control_node.ask("revoke", task_id=[sent.id]) == {"ok": f"tasks {{'{sent.id}'}} flagged as revoked"}
    assert control_node.posted == [TasksCancelled((sent.id,), False, "SIGTERM")]
    assert sent.state == "REVOKED"
    assert control_node.broker.take(["celery"], 1, 0.0)[0].cancelled
    assert control_node.ask("revoked") == [sent.id]


def test_revoke_does_not_change_the_result_of_a_claimed_task(control_node: ControlNode):
    sent = control_node.app.send_task("proj.add", (1,))
    (delivery,) = control_node.broker.take(["celery"], 1, 0.0)
    assert delivery.message.id == sent.id
    assert "flagged" in control_node.ask("revoke", task_id=[sent.id, "other"])["ok"]
    assert sent.state == "PENDING"
    assert control_node.app.AsyncResult("other").state == "REVOKED"


def test_revoke_by_our_own_client_is_not_marked_again(control_node: ControlNode):
    assert "flagged" in control_node.ask("revoke", task_id=["x"], stored=True)["ok"]
    assert control_node.posted == []
    assert control_node.app.AsyncResult("x").state == "PENDING"


def test_terminate_reports_unknown_tasks_and_refuses_an_invalid_signal(control_node: ControlNode):
    assert control_node.ask("terminate", task_id=["x"], signal="KILL") == {"ok": "terminate: tasks unknown"}
    assert "not a signal" in control_node.ask("revoke", task_id=["x"], terminate=True, signal="SIGNONSENSE")["error"]


def test_a_revocation_that_is_already_stored_goes_straight_to_the_engine():
    told = cancelled_by(Request("revoke", {"task_id": ["a"], "terminate": True, "stored": True}))
    assert told == TasksCancelled(("a",), True, "SIGTERM")
    assert cancelled_by(Request("terminate", {"task_id": "a", "signal": "9", "stored": True})) == TasksCancelled(
        ("a",), True, "9"
    )
    for other in (
        Request("revoke", {"task_id": ["a"]}),
        Request("revoke", {"task_id": [1], "stored": True}),
        Request("ping", {"stored": True}),
        Request("nothing", {"stored": True}),
    ):
        assert cancelled_by(other) is None


def test_hello_exchanges_revoked_ids_with_a_starting_node(control_node: ControlNode):
    waiting = control_node.app.send_task("proj.add", (1,))
    answer = control_node.ask("hello", from_node="other@h", revoked=[waiting.id, 7])
    assert answer["revoked"] == [waiting.id]
    assert answer["clock"] > 0
    assert control_node.posted == [TasksCancelled((waiting.id,))]
    assert control_node.broker.take(["celery"], 1, 0.0)[0].cancelled
    assert control_node.ask("revoked") == [waiting.id]
    assert control_node.ask("hello", from_node="w1@h", revoked=["mine"]) is None


def test_hello_exchanges_revoked_ids_with_timestamps_with_older_nodes(control_node: ControlNode):
    answer = control_node.ask("hello", from_node="other@h", revoked={"a": [12.5, "a"]})
    ((task_id, (at, again)),) = answer["revoked"].items()
    assert (task_id, again) == ("a", "a")
    assert isinstance(at, float)
    assert control_node.ask("hello", from_node="third@h", revoked={})["revoked"].keys() == {"a"}
    assert len(control_node.posted) == 1


def test_the_clock_advances_with_each_reply(control_node: ControlNode):
    first, second = control_node.ask("clock")["clock"], control_node.ask("clock")["clock"]
    assert first < second


def test_a_request_with_an_unusable_pattern_gets_an_error_and_is_not_executed(control_node: ControlNode, monkeypatch):
    monkeypatch.setattr("celeriac._core.wire.patterns.TIMEOUT_S", 0)
    mailbox = EventQueue()
    voice = ControlChannel(control_node.broker.bus, control_node.app.clock)
    listener = ControlListener(voice, "w1@h", mailbox, SystemClock(), lambda *_: None)
    too_slow = Request("shutdown", pattern="w1@.*", matcher="pcre", ticket="t", reply_to=REPLY_TO)
    listener.start()
    deadline = time.monotonic() + 30
    asked: list[ControlRequest] = []
    while not asked and time.monotonic() < deadline:
        control_node.broker.bus.publish_topic(control_topic(), encode_request(too_slow))
        select.select([mailbox], [], [], 0.2)
        asked = mailbox.collect()
    listener.stop()
    listener.join(10)
    mailbox.close()
    control_node.responder.submit(asked[:1], take_snapshot(control_node.state, {}, {}, Now(0.0, time.time())))
    (word,) = control_node.listener.receive(10)
    error = decode_reply(word[1]).answer["error"]
    assert "shutdown" in error
    assert "pattern" in error
    assert not control_node.ended


@pytest.mark.skipif(sys.platform == "linux" and not HAS_PROC, reason="Linux reports memory only in /proc")
def test_memsample_and_memdump_give_readable_sizes(control_node: ControlNode):
    assert re.fullmatch(r"[0-9.]+[kMG]B", control_node.ask("memsample"))
    assert control_node.ask("memdump", samples=1).count("- rss (sample): ") == 1
    assert control_node.ask("memdump", samples=0).startswith("- rss (end): ")


def test_queues_are_added_and_cancelled_and_shown(control_node: ControlNode):
    assert control_node.ask("add_consumer", queue="late", exchange=None, exchange_type="direct", routing_key=None) == {
        "ok": "add consumer late"
    }
    assert control_node.ask("add_consumer", queue="late", exchange="late", routing_key="late") == {
        "ok": "already consuming from late"
    }
    assert [record["name"] for record in control_node.ask("active_queues")] == ["celery", "late"]
    assert control_node.ask("stats")["queues"] == ["celery", "late"]
    assert control_node.ask("cancel_consumer", queue="celery") == {"ok": "no longer consuming from celery"}
    assert control_node.ask("cancel_consumer", queue="unknown") == {"ok": "was not consuming from unknown"}
    assert control_node.posted == [SetQueues(("celery", "late")), SetQueues(("late",))]
    assert "does not support exchange bindings" in control_node.ask("add_consumer", queue="q", exchange="ex2")["error"]
    assert (
        "does not support exchange bindings" in control_node.ask("add_consumer", queue="q", routing_key="a.#")["error"]
    )
    assert "not a valid queue name" in control_node.ask("add_consumer", queue="\n")["error"]


def test_time_limits_are_passed_to_the_engine(control_node: ControlNode):
    assert control_node.ask("time_limit", task_name="proj.add", soft=60, hard=120) == {
        "ok": "time limits set successfully"
    }
    assert control_node.ask("time_limit", task_name="proj.add") == {"ok": "time limits set successfully"}
    assert control_node.posted == [TimeLimitsChanged("proj.add", 60, 120), TimeLimitsChanged("proj.add", None, None)]
    assert control_node.ask("time_limit", task_name="nope", soft=1) == {"error": "unknown task"}


def test_revoked_stamps_are_passed_to_the_node(control_node: ControlNode):
    said = "headers {'tenant': ['acme', 'other']} flagged as revoked, but not terminated"
    assert control_node.ask("revoke_by_stamped_headers", headers={"tenant": ["acme", "other"]}) == {"ok": said}
    answer = control_node.ask("revoke_by_stamped_headers", headers={"tenant": "acme"}, terminate=True, signal="KILL")
    assert answer == {"ok": "headers {'tenant': ['acme']} were not terminated"}
    for arguments, applied in (
        ({"headers": {"tenant": ["acme", "other"]}}, StampsRevoked({"tenant": ["acme", "other"]})),
        ({"headers": {"a": "b"}, "terminate": True, "signal": "KILL"}, StampsRevoked({"a": ["b"]}, True, "KILL")),
        ({"headers": {"a": "b"}, "signal": "SIGNONSENSE"}, None),
    ):
        assert cancelled_by(Request("revoke_by_stamped_headers", arguments)) == applied
    assert (
        "is not a signal"
        in control_node.ask("revoke_by_stamped_headers", headers={"a": "b"}, signal="SIGNONSENSE")["error"]
    )


class Emits:
    def __init__(self) -> None:
        self.on = False
        self.beats = 0

    def switch(self, is_on: bool) -> bool:
        self.on, before = is_on, self.on
        return before != is_on

    def beat(self) -> None:
        self.beats += 1


def test_events_are_switched_on_and_off_and_heartbeats_sent(control_node: ControlNode):
    for command in ("enable_events", "disable_events", "heartbeat"):
        assert "sends no events" in control_node.ask(command)["error"]
    with closing(ControlNode(emits := Emits())) as emitting:
        assert emitting.ask("enable_events") == {"ok": "task events enabled"}
        assert emitting.ask("enable_events") == {"ok": "task events already enabled"}
        assert emitting.ask("disable_events") == {"ok": "task events disabled"}
        assert emitting.ask("disable_events") == {"ok": "task events already disabled"}
        assert emitting.ask("heartbeat") is None
    assert emits.beats == 1


@pytest.mark.parametrize(
    ("command", "arguments", "said"),
    [
        ("pool_grow", {"n": 1}, "cannot"),
        ("pool_shrink", {"n": 1}, "cannot"),
        (
            "pool_restart",
            {"modules": None, "reload": False, "reloader": None},
            "ValueError('Pool restarts not enabled')",
        ),
        ("autoscale", {"max": 4, "min": 1}, "ValueError('Autoscale not enabled')"),
        ("rate_limit", {"task_name": "proj.add", "rate_limit": "10/x"}, "invalid rate"),
        ("rate_limit", {"task_name": "nope", "rate_limit": 0}, "unknown task"),
        ("objgraph", {"num": 10, "max_depth": 2, "type": "Request"}, "ImportError('Requires the objgraph library')"),
        ("election", {"id": "x", "topic": "task", "action": {"task": "t"}}, "cannot"),
    ],
)
def test_an_unsupported_command_gets_an_error_and_has_no_effect(
    control_node: ControlNode, command: str, arguments: dict[str, Any], said: str
):
    answer = control_node.ask(command, **arguments)
    assert answer.keys() == {"error"}
    assert said in answer["error"]
    assert control_node.posted == []


def vectors() -> list[str]:
    return sorted(path.name for path in VECTORS.glob("control-*.redis.json"))


@pytest.mark.slow
@pytest.mark.parametrize("case", vectors())
def test_every_request_that_celery_sends_is_understood(control_node: ControlNode, case: str):
    for decoded in json.loads((VECTORS / case).read_text())["decoded"]["requests"]:
        body = decoded["body"]
        if "reply_to" not in body:
            continue
        answer = control_node.ask(body["method"], **body["arguments"])
        text = str(answer.get("error", "")) if isinstance(answer, dict) else ""
        if case.startswith(("control-unknown", "control-bad-arguments")):
            assert text
        else:
            assert not any(
                sign in text for sign in ("KeyError", "has no argument", " is not a ", " is not text", "needs '")
            ), text


def test_a_flood_of_requests_is_dropped_not_kept(control_node: ControlNode, caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.WARNING):
        for _ in range(5000):
            control_node.hand("ping")
    assert [record for record in caplog.records if getattr(record, "action", "") == "control_flooded"]
    eventually(lambda: not control_node.listener.receive(0.2), what="what was taken is answered")
    assert control_node.ask("ping") == {"ok": "pong"}

"""What is known of a cluster from its events."""

from __future__ import annotations

import logging
import time
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac.events.state import State


def told(state: State, kind: str, uuid: str | None = None, at: float = 1000.0, clock: int = 1, **fields: Any) -> None:
    event = {"type": kind, "hostname": "w1@h", "pid": 1, "timestamp": at, "clock": clock, "local_received": at}
    if uuid is not None:
        event["uuid"] = uuid
    state.event({**event, **fields})


def test_a_task_goes_from_sent_to_success():
    state = State()
    told(state, "task-sent", "a", hostname="gen1@c", name="t.add", args="(2, 2)", queue="celery")
    assert state.tasks["a"].state == "PENDING"
    assert state.tasks["a"].client == "gen1@c"
    for kind, expected in (("received", "RECEIVED"), ("started", "STARTED")):
        told(state, f"task-{kind}", "a", name="t.add") if kind == "received" else told(state, f"task-{kind}", "a")
        assert state.tasks["a"].state == expected
    told(state, "task-succeeded", "a", result="4", runtime=0.5, at=1003.0)
    task = state.tasks["a"]
    assert (task.state, task.result, task.runtime, task.succeeded) == ("SUCCESS", "4", 0.5, 1003.0)
    assert task.ready
    assert task.worker is not None
    assert task.worker.hostname == "w1@h"
    assert task.name == "t.add"


@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("failed", "FAILURE"),
        ("retried", "RETRY"),
        ("revoked", "REVOKED"),
        ("rejected", "REJECTED"),
        ("halfway", "HALFWAY"),
    ],
)
def test_each_task_event_type_sets_its_state(kind: str, expected: str):
    state = State()
    told(state, f"task-{kind}", "a")
    assert state.tasks["a"].state == expected


def test_a_late_event_does_not_overwrite_a_later_state():
    state = State()
    told(state, "task-succeeded", "a", result="4")
    told(state, "task-started", "a")
    told(state, "task-received", "a", name="t.add", args="(2, 2)", result="forged", eta=None)
    task = state.tasks["a"]
    assert (task.state, task.name, task.args, task.result) == ("SUCCESS", "t.add", "(2, 2)", "4")
    assert task.received
    assert task.started


def test_a_retried_task_begins_anew():
    state = State()
    told(state, "task-retried", "a")
    told(state, "task-received", "a", retries=1)
    assert state.tasks["a"].state == "RECEIVED"
    told(state, "task-started", "a")
    told(state, "task-retried", "a")
    assert state.tasks["a"].state == "RETRY"


KINDS = ["sent", "received", "started", "succeeded"]


@pytest.mark.slow
@given(st.permutations(KINDS))
def test_the_final_state_does_not_depend_on_the_order_of_events(order: list[str]):
    state = State()
    for kind in order:
        fields = {"name": "t.add", "args": "(1,)"} if kind in {"sent", "received"} else {"result": "2"}
        told(state, f"task-{kind}", "a", **(fields if kind != "started" else {}))
    task = state.tasks["a"]
    assert (task.state, task.name, task.result) == ("SUCCESS", "t.add", "2")
    assert all(getattr(task, kind) for kind in KINDS)


def test_event_fields_cannot_overwrite_attributes_of_tasks_and_workers():
    state = State()
    told(state, "task-odd", "a", event=1, worker="x", ready=2, children=3, _private=4, as_dict=5)
    task = state.tasks["a"]
    assert task.as_dict()["worker"] == "w1@h"
    assert task.children == set()
    told(state, "worker-heartbeat", heartbeats="x", alive=True, update=3, event=4, freq=2.0)
    told(state, "worker-heartbeat", freq=2.0)
    assert isinstance(state.workers["w1@h"].heartbeats, list)


def test_a_workflow_is_known_by_its_ids_in_whatever_order_they_come():
    state = State()
    told(state, "task-received", "child", root_id="root", parent_id="root")
    told(state, "task-received", "root", root_id="root", parent_id=None)
    told(state, "task-started", "child")
    child, root = state.tasks["child"], state.tasks["root"]
    assert child.parent is root
    assert child.root is root
    assert root.children == {child}
    assert root.as_dict()["children"] == ["child"]


def test_a_worker_is_alive_for_two_intervals_after_its_last_heartbeat():
    state, now = State(), time.time()
    told(state, "worker-heartbeat", at=now, freq=2.0, active=1, processed=7, loadavg=[0.1, 0.2, 0.3])
    worker = state.workers["w1@h"]
    assert worker.alive
    assert worker.status_string == "ONLINE"
    assert worker.heartbeat_expires == now + 4.0
    assert (worker.active, worker.processed, worker.pid) == (1, 7, 1)
    assert list(state.alive_workers()) == [worker]
    told(state, "worker-heartbeat", hostname="w2@h", at=now - 5.0, freq=2.0)
    assert not state.workers["w2@h"].alive


def test_four_heartbeats_are_kept():
    state = State()
    for number in range(10):
        told(state, "worker-heartbeat", at=1000.0 + number, freq=2.0)
    assert state.workers["w1@h"].heartbeats == [1006.0, 1007.0, 1008.0, 1009.0]


def test_join_and_leave_callbacks_are_called_once_per_worker():
    came: list[str] = []
    went: list[str] = []
    state = State(on_node_join=lambda w: came.append(w.hostname), on_node_leave=lambda w: went.append(w.hostname))
    now = time.time()
    told(state, "worker-online", at=now, freq=2.0)
    told(state, "worker-heartbeat", at=now, freq=2.0)
    told(state, "worker-offline", at=now)
    told(state, "worker-offline", at=now)
    assert (came, went) == (["w1@h"], ["w1@h"])
    assert "w1@h" not in state.workers


def test_a_task_event_marks_its_worker_as_alive():
    state = State()
    told(state, "task-started", "a", at=time.time())
    assert state.workers["w1@h"].alive


def test_task_sent_does_not_register_the_client_as_a_worker():
    state = State()
    told(state, "task-sent", "a", hostname="gen1@c")
    assert not state.workers


def test_tasks_and_workers_beyond_the_limits_are_evicted_and_not_kept_by_references():
    state = State(max_tasks_in_memory=3, max_workers_in_memory=2)
    previous = None
    for number in range(10):
        told(state, "task-received", f"t{number}", hostname=f"w{number}", root_id="t0", parent_id=previous)
        previous = f"t{number}"
    assert list(state.tasks) == ["t7", "t8", "t9"]
    assert list(state.workers) == ["w8", "w9"]
    assert state.task_count == 10
    assert state.tasks["t7"].parent is None
    assert state.tasks["t7"].root is None


def test_a_child_finds_its_late_parent_although_a_sibling_was_evicted():
    state = State(max_tasks_in_memory=2)
    for child in ("evicted", "kept"):
        told(state, "task-received", child, parent_id="parent")

    told(state, "task-succeeded", "parent")

    assert list(state.tasks) == ["kept", "parent"]
    assert state.tasks["kept"].parent is state.tasks["parent"]


def test_tasks_come_in_the_order_of_the_logical_clock_first():
    state = State()
    told(state, "task-received", "late", at=1.0, clock=9)
    told(state, "task-received", "early", at=5.0, clock=2)
    told(state, "task-received", "middle", at=3.0, clock=5, name="t.add")
    assert [uuid for uuid, _ in state.tasks_by_time()] == ["late", "middle", "early"]
    assert [uuid for uuid, _ in state.tasks_by_time(limit=1, reverse=False)] == ["early"]
    assert [uuid for uuid, _ in state.tasks_by_type("t.add")] == ["middle"]
    assert len(list(state.tasks_by_worker("w1@h"))) == 3
    assert state.task_types() == ["t.add"]


def test_a_large_clock_drift_is_logged_once(caplog: pytest.LogCaptureFixture):
    state = State()
    with caplog.at_level(logging.WARNING, "celeriac.events"):
        for _ in range(3):
            told(state, "worker-heartbeat", at=1000.0, local_received=1000.0 + 60)
    assert len(caplog.records) == 1
    assert "w1@h" in caplog.text


def test_clear_removes_finished_tasks():
    state = State()
    told(state, "task-succeeded", "done")
    told(state, "task-started", "runs")
    assert state.freeze_while(lambda: len(state.tasks), clear_after=True) == 2
    assert list(state.tasks) == ["runs"]
    state.clear(ready=False)
    assert not state.tasks
    assert state.event_count == 0


def test_the_callback_sees_each_event_that_was_taken_in():
    seen: list[dict[str, Any]] = []
    state = State(callback=lambda _state, event: seen.append(event))
    told(state, "task-started", "a")
    assert seen[0]["uuid"] == "a"


def test_events_about_neither_workers_nor_tasks_are_ignored():
    state = State()
    assert state.event({"type": "beat-tick", "hostname": "h", "timestamp": 1.0}) is None
    assert state.event({"type": "nothing", "hostname": "h", "timestamp": 1.0}) is None

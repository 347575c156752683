"""What a node shows of what it holds."""

from __future__ import annotations

import json
from collections.abc import Iterable

import pytest

from celeriac._core.control.messages import SHOWN_MAX
from celeriac._core.engine.events import Arrival, ChildReady, Delivered, Event, JobStarted, Now
from celeriac._core.engine.handling import handle_events, new_state, start
from celeriac._core.engine.state import EngineState
from celeriac._core.model.calls.policy import EnginePolicy, PoolPolicy, TaskPolicy
from celeriac._core.model.message import Delivery, Head, Message, Receipt
from celeriac._core.model.stores.entities import Exchange, Queue
from celeriac._core.system.processes import resource_usage
from celeriac.worker.control.snapshot import (
    NodeSnapshot,
    broker_facts,
    pool_facts,
    query,
    queue_record,
    take_snapshot,
    task_info,
)
from support.paths import VECTORS

WALL = 1_700_000_000.0


def now(at: float) -> Now:
    return Now(at, WALL + at)


def arrivals(count: int) -> tuple[Arrival, ...]:
    return tuple(
        Arrival(
            Delivery(Message(f"id{n}", "t", "q", b"{}", b"", priority=4), Receipt(n + 1, 1), redelivered=True),
            Head(f"id{n}", "t", argsrepr="(1,)", kwargsrepr="{}"),
        )
        for n in range(count)
    )


def node(slots: int, *events: Event, multiplier: int | None = None) -> EngineState:
    policy = EnginePolicy(pools=(PoolPolicy("threads", 1, slots, kills=False),), prefetch_multiplier=multiplier)
    state = new_state(policy, {"t": TaskPolicy("t")})
    start(state, now(0.0))
    handle_events(state, [ChildReady(1, slots)], now(0.0))
    for event in events:
        handle_events(state, [event], now(1.0))
    return state


def seen(state: EngineState, pids: dict[int, int] | None = None) -> NodeSnapshot:
    return take_snapshot(state, pids or {1: 4711}, {}, now(5.0))


def ids(infos: Iterable[dict[str, object]]) -> set[object]:
    return {info["id"] for info in infos}


def test_a_snapshot_separates_running_and_waiting_tasks():
    state = node(2, Delivered(arrivals(4)), multiplier=2)
    first = next(iter(state.children[1].in_flight))
    handle_events(state, [JobStarted(1, first, 2.0)], now(2.0))
    snapshot = seen(state)
    assert (snapshot.running_count, snapshot.waiting_count) == (1, 3)
    (running,) = [task_info(held, "w1@h", snapshot.now) for held in snapshot.running]
    assert running == {
        "id": "id0",
        "name": "t",
        "args": "(1,)",
        "kwargs": "{}",
        "type": "t",
        "hostname": "w1@h",
        "time_start": WALL + 2.0,
        "time_ready": None,
        "acknowledged": False,
        "delivery_info": {"exchange": "", "routing_key": "q", "priority": 4, "redelivered": True},
        "worker_pid": 4711,
    }
    waiting = [task_info(held, "w1@h", snapshot.now) for held in snapshot.waiting]
    assert ids(waiting) == {"id1", "id2", "id3"}
    assert {(info["time_start"], info["worker_pid"]) for info in waiting} == {(None, None)}


def test_tasks_are_found_by_their_ids():
    state = node(2, Delivered(arrivals(2)))
    found = query(seen(state), ["id1", "nobody"], "w1@h")
    assert {task_id: state_and_info[0] for task_id, state_and_info in found.items()} == {"id1": "reserved"}


def test_a_snapshot_lists_a_bounded_number_of_tasks_and_counts_all():
    count = SHOWN_MAX + 500
    state = node(count, Delivered(arrivals(count)))
    for seq in tuple(state.children[1].in_flight)[: SHOWN_MAX + 100]:
        handle_events(state, [JobStarted(1, seq, 2.0)], now(2.0))
    snapshot = seen(state)
    assert len(snapshot.running) == SHOWN_MAX
    assert snapshot.running_count == SHOWN_MAX + 100
    assert len(snapshot.waiting) == snapshot.waiting_count == 400


def test_taking_a_snapshot_does_not_change_the_state():
    state = node(2, Delivered(arrivals(4)), multiplier=2)
    in_flight = dict(state.children[1].in_flight)
    seen(state)
    assert state.children[1].in_flight == in_flight


def test_pool_facts_give_totals_and_list_each_pool():
    policy = EnginePolicy(
        pools=(PoolPolicy("prefork", 4), PoolPolicy("asyncio", 1, 1000, kills=False)), time_limit_s=9.0
    )
    facts = pool_facts(policy, seen(node(1)), None)
    assert facts["max-concurrency"] == 1004
    assert facts["implementation"] == "celeriac:prefork+asyncio"
    assert facts["timeouts"] == [0, 9.0]
    assert facts["max-tasks-per-child"] == "N/A"
    assert [pool["name"] for pool in facts["pools"]] == ["prefork", "asyncio"]


def test_the_broker_is_shown_without_its_password():
    facts = broker_facts("redis", "redis://user:hunter2@host:6379/3")
    said = {"transport": "redis", "hostname": "host", "port": 6379, "userid": "user", "virtual_host": "3"}
    assert facts == facts | said
    assert "hunter2" not in str(facts)
    assert broker_facts("redis", "redis://host:6379/3#shop:")["virtual_host"] == "3"
    assert broker_facts("sqlite", "sqlite:///tmp/a.db")["virtual_host"] == "/tmp/a.db"
    assert broker_facts("odd", "")["transport"] == "odd"


@pytest.mark.posix("expects every field of getrusage")
def test_broker_usage_and_queue_facts_have_celerys_keys():
    told = json.loads((VECTORS / "control-stats.redis.json").read_text())["decoded"]["replies"][0]["body"]
    (stats,) = told.values()
    assert stats["broker"].keys() == broker_facts("redis", "").keys()
    assert stats["rusage"].keys() == resource_usage().keys()
    told = json.loads((VECTORS / "control-active_queues.redis.json").read_text())["decoded"]["replies"][0]["body"]
    ((record,),) = told.values()
    assert record == queue_record(Queue("celery", Exchange("celery"), "celery"))


@pytest.mark.posix("expects every field of getrusage")
def test_usage_has_the_kernels_names():
    assert {"utime", "stime", "maxrss", "minflt", "nvcsw"} <= set(resource_usage())

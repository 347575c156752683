"""Which pool a job runs in, and whether it takes a permit."""

import msgspec
import pytest
from msgspec.structs import replace

from celeriac._core.engine.effects import ReleasePermits, RequestPermits
from celeriac._core.engine.events import BucketAnswer, Delivered, PausesChanged, PermitsAnswered, TasksCancelled
from celeriac._core.model.calls.policy import PoolPolicy, SharedLimit, TaskLimits, TaskPolicy, Uniqueness
from celeriac._core.model.marks.equal_calls import WAITING_PROPERTY
from celeriac._core.model.marks.internal_tasks import ACCUMULATE_TASK, ServedTask

POOLS = (PoolPolicy("prefork", 1, 1), PoolPolicy("asyncio", 1, 10, kills=False), PoolPolicy("batch:store", 1, 10))
PREFORK_CHILD, ASYNCIO_CHILD, BATCH_CHILD = 1, 2, 3
LIMIT = SharedLimit("provider", concurrency_max=100)
LIMITED = TaskPolicy("call", limits=TaskLimits(shared=(LIMIT,)))


def register(engine, task):
    engine.state.tasks = {**engine.state.tasks, task.name: task}


def deliver(engine, task, **parts):
    """Deliver a message of this task with these headers or properties."""
    arrival = engine.arrival(task.name, has_special_headers="headers" in parts)
    message = replace(arrival.delivery.message, **{name: msgspec.json.encode(part) for name, part in parts.items()})
    engine.handle_events(Delivered((replace(arrival, delivery=replace(arrival.delivery, message=message)),)))


@pytest.mark.parametrize(
    ("task", "served", "child"),
    [
        pytest.param(TaskPolicy(ACCUMULATE_TASK), "await", ASYNCIO_CHILD, id="coroutine"),
        pytest.param(TaskPolicy(ACCUMULATE_TASK), "store", PREFORK_CHILD, id="batch"),
        pytest.param(TaskPolicy(ACCUMULATE_TASK), "unknown", PREFORK_CHILD, id="unknown"),
        pytest.param(TaskPolicy(ACCUMULATE_TASK), None, PREFORK_CHILD, id="no header"),
        pytest.param(TaskPolicy(ACCUMULATE_TASK, limits=TaskLimits(1.0)), "await", PREFORK_CHILD, id="limited"),
        pytest.param(TaskPolicy("ordinary"), "await", PREFORK_CHILD, id="not internal"),
    ],
)
def test_an_internal_task_runs_in_the_pool_of_the_task_that_it_serves(driver, task, served, child):
    engine = driver(pools=POOLS)
    register(engine, task)
    engine.up(PREFORK_CHILD)
    engine.up(ASYNCIO_CHILD, BATCH_CHILD, slots=10)
    deliver(engine, task, headers=ServedTask(served).as_headers() if served else {})
    assert len(engine.jobs(child)) == 1


@pytest.mark.parametrize("is_paused", [True, False])
@pytest.mark.parametrize("is_waiting", [True, False])
@pytest.mark.parametrize("is_unique", [True, False])
def test_only_a_call_that_waits_for_an_equal_one_needs_no_permit(driver, is_unique, is_waiting, is_paused):
    engine = driver()
    task = replace(LIMITED, unique=Uniqueness(60) if is_unique else None)
    register(engine, task)
    engine.up()
    if is_paused:
        engine.handle_events(PausesChanged(frozenset({task.name})))
    deliver(engine, task, properties={WAITING_PROPERTY: "1"} if is_waiting else {})
    assert bool(engine.jobs()) == (is_unique and is_waiting and not is_paused)


@pytest.mark.parametrize(("revoked_count", "releases"), [(0, []), (1, [1]), (3, [3])])
def test_the_permits_of_jobs_that_were_revoked_during_the_request_are_released(driver, revoked_count, releases):
    engine = driver(slots=10)
    register(engine, LIMITED)
    engine.up(slots=10)
    engine.deliver(*[LIMITED.name] * 3)
    (effect,) = engine.of(RequestPermits)
    (request,) = effect.requests
    ids = ("id1", "id2", "id3")
    engine.handle_events(TasksCancelled(ids[:revoked_count]))
    starts = (engine.now().wall,) * request.count
    engine.handle_events(PermitsAnswered(request.limiter, (BucketAnswer("provider:", LIMIT),), starts))
    assert tuple(job.head.id for job in engine.jobs()) == ids[revoked_count:]
    assert [release.count for release in engine.of(ReleasePermits)] == releases


def test_a_permit_goes_to_no_job_under_another_limit(driver):
    engine = driver(slots=10)
    register(engine, LIMITED)
    register(engine, TaskPolicy("other", limits=TaskLimits(shared=(replace(LIMIT, name="other"),))))
    engine.up(slots=10)
    engine.deliver("other")
    engine.deliver(LIMITED.name)
    (effect,) = engine.of(RequestPermits)
    (request,) = effect.requests
    engine.handle_events(PermitsAnswered(request.limiter, (BucketAnswer("provider:", LIMIT),), (engine.now().wall,)))
    assert [job.head.task for job in engine.jobs()] == [LIMITED.name]

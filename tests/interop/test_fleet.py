"""Workers of both sides on one queue: all that was sent is run, whoever is stopped or killed in between."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from interop.stage import BOTH, OURS, REDIS, RPC, THEIRS, Client, MixedFleet, Place, Worker, eventually
from interop.worlds import left, on
from support.reruns import never_rerun
from support.waiting import SCALE, limit_s

pytestmark = [pytest.mark.slow, pytest.mark.delays, on(REDIS, RPC), pytest.mark.proof_repeats]

TASKS = 2000


def _counted(stage: MixedFleet) -> Counter[int]:
    return Counter(int(line.split()[0]) for line in stage.notes("counted"))


def _pair(stage: MixedFleet, queue: str, generation: int) -> list[Worker]:
    return [stage.start(side, "-c", "2", name=f"{side}-{queue}-{generation}", queues=queue) for side in (OURS, THEIRS)]


def _drained(stage: MixedFleet, queue: str) -> None:
    """All is run and nothing is left anywhere."""
    eventually(lambda: len(_counted(stage)) == TASKS, 120, "all tasks are run")
    eventually(lambda: not left(stage.place, queue), 20, "nothing is left")


@pytest.mark.proof
@on(REDIS, in_full=RPC)
def test_a_mixed_fleet_drains_a_queue_while_workers_of_both_are_stopped_and_started(
    make_stage: Callable[..., MixedFleet],
) -> None:
    stage, queue = make_stage(), "mixed-warm"
    workers = [*_pair(stage, queue, 1), *_pair(stage, queue, 2)]
    for worker in workers:
        worker.ready()
    for number, side in enumerate((OURS, THEIRS)):
        stage.client(side, queue).play(
            "send_many", task="counted", count=TASKS // 2, first=number * TASKS // 2, rest=[0.005]
        )
    for generation, stopped in enumerate((workers[:2], workers[2:]), start=3):
        eventually(lambda enough=150 * (generation - 2): len(_counted(stage)) > enough, 60)
        fresh = _pair(stage, queue, generation)
        for worker in stopped:
            assert worker.stop() == 0, worker.output()[-3000:]
        for worker in fresh:
            worker.ready()
    _drained(stage, queue)
    # Nobody died: nothing was run twice.
    assert max(_counted(stage).values()) == 1
    assert {line.split()[1] for line in stage.notes("counted")} == {OURS, THEIRS}


@pytest.mark.never_rerun
@pytest.mark.proof
@on(BOTH, in_full=REDIS)
def test_a_mixed_fleet_drains_a_queue_while_workers_of_ours_are_killed(
    make_stage: Callable[..., MixedFleet],
) -> None:
    stage, queue = make_stage(), "mixed-killed"
    workers = [*_pair(stage, queue, 1), *_pair(stage, queue, 2)]
    for worker in workers:
        worker.ready()
    for number, side in enumerate((OURS, THEIRS)):
        stage.client(side, queue).play(
            "send_many", task="counted", count=TASKS // 2, first=number * TASKS // 2, rest=[0.005]
        )
    for round_, victim in enumerate((workers[0], workers[2]), start=1):
        eventually(lambda enough=150 * round_: len(_counted(stage)) > enough, 60)
        victim.kill_all()
    stage.start(OURS, "-c", "2", name=f"{queue}-last", queues=queue).ready()
    _drained(stage, queue)
    # Run again is only what the two that were killed had done and not reported yet.
    again = sum(count - 1 for count in _counted(stage).values())
    assert again < TASKS // 20


@on(REDIS)
def test_a_celery_worker_does_not_restore_claims_of_our_live_worker(
    make_stage: Callable[..., MixedFleet],
) -> None:
    stage = make_stage(
        broker_transport_options={
            "visibility_timeout": 1,
            "unacked_restore_interval": 0.2,
            "unacked_restore_throttle": 1,
        }
    )
    queue = "held-by-us"
    ours = stage.start(OURS, "-c", "1", name="holder", queues=queue).ready()
    client = stage.client(THEIRS, queue)
    ids = [client.send("counted", number, 2.0) for number in range(4)]
    eventually(lambda: stage.notes("counted"))
    # Starts by restoring, and goes on several times a second, all that is older than a second.
    theirs = stage.start(THEIRS, "-c", "1", name="restorer", queues=f"{queue}-other").ready()
    for number, task_id in enumerate(ids):
        assert client.play("result", task_id=task_id) == number
    with never_rerun():
        assert _counted(stage) == Counter(range(4))
    for worker in (ours, theirs):
        worker.stop()


@on(REDIS)
def test_tasks_of_a_dead_celery_worker_run_on_ours_only_after_the_visibility_timeout(
    make_stage: Callable[..., MixedFleet], stored: Any
) -> None:
    stage = make_stage(broker_transport_options={"visibility_timeout": 6})
    queue = "held-by-them"
    victim = stage.start(THEIRS, "-c", "1", name="victim", queues=queue).ready()
    client = stage.client(THEIRS, queue)
    gate = client.send("gated", "held")
    eventually(lambda: stage.notes("held.begun"))
    sent_at = time.monotonic()
    waiting = [client.send("counted", number) for number in range(3)]
    # Celery pops a message before it records it as unacknowledged, and a kill in between loses it.
    eventually(lambda: all(each in str(stored.hvals("unacked")) for each in waiting), what="the victim holds all")
    victim.kill_all()
    stage.open("held")
    stage.start(OURS, "-c", "1", name="heir", queues=queue).ready()
    for number, task_id in enumerate(waiting):
        assert client.play("result", task_id=task_id) == number
    assert time.monotonic() - sent_at > 5
    assert gate
    assert all(line.endswith(OURS) for line in stage.notes("counted"))


def test_tasks_released_by_our_worker_are_run_by_celery(make_stage: Callable[..., MixedFleet]) -> None:
    stage, queue = make_stage(), "given-back"
    ours = stage.start(OURS, "-c", "1", name="giver", queues=queue).ready()
    client = stage.client(THEIRS, queue)
    ids = [client.send("counted", number, 0.0, "go") for number in range(20)]
    stage.end_amid(ours, "go")
    stage.start(THEIRS, "-c", "1", name="taker", queues=queue).ready()
    for number, task_id in enumerate(ids):
        assert client.play("result", task_id=task_id) == number
    with never_rerun():
        assert _counted(stage) == Counter(range(20))
    assert {line.split()[1] for line in stage.notes("counted")} == {OURS, THEIRS}


@pytest.mark.proof  # CI tests the other direction
def test_tasks_released_by_a_celery_worker_are_run_by_ours(make_stage: Callable[..., MixedFleet]) -> None:
    stage, queue = make_stage(), "given-back-by-them"
    theirs = stage.start(THEIRS, "-c", "1", name="giver", queues=queue).ready()
    client = stage.client(OURS, queue)
    # Acknowledged as they begin: of late ones Celery may leave the last unacknowledged, which then runs again.
    ids = [client.send("counted_early", number, 0.0, "go") for number in range(20)]
    stage.end_amid(theirs, "go")
    stage.start(OURS, "-c", "1", name="taker", queues=queue).ready()
    for number, task_id in enumerate(ids):
        assert client.play("result", task_id=task_id) == number
    with never_rerun():
        assert _counted(stage) == Counter(range(20))
    assert {line.split()[1] for line in stage.notes("counted")} == {OURS, THEIRS}


@pytest.mark.proof
def test_an_eta_that_ours_parked_is_run_on_time(make_stage: Callable[..., MixedFleet]) -> None:
    stage, queue = make_stage(), "parked"
    stage.start(OURS, "-c", "1", name="parker", queues=queue).ready()
    client: Client = stage.client(THEIRS, queue)
    late_s = client.play("eta", seconds=4)
    assert -0.1 < late_s < 5 * SCALE


@pytest.mark.proof  # CI tests each side alone
@on(REDIS)
def test_keys_with_a_prefix_are_shared_by_both(make_stage: Callable[..., MixedFleet], stored: Any) -> None:
    stage = make_stage(
        broker_transport_options={"global_keyprefix": "shop:"},
        result_backend_transport_options={"global_keyprefix": "shop"},
    )
    assert isinstance(stage.place, Place)
    for side in (OURS, THEIRS):
        stage.start(side, "-c", "1", "-E", name=f"prefixed-{side}", queues=f"prefixed-{side}")
    for worker in stage.workers:
        worker.ready()
    for asker in (OURS, THEIRS):
        for runner in (OURS, THEIRS):
            client = stage.client(asker, f"prefixed-{runner}")
            task_id = client.send("add", 1, 2)
            assert client.play("result", task_id=task_id) == 3
            assert stored.exists(f"shop_celery-task-meta-{task_id}")
            answers = client.play("inspect", command="ping", destination=[f"prefixed-{runner}@interop"])
            assert answers == {f"prefixed-{runner}@interop": {"ok": "pong"}}


@pytest.mark.proof  # CI tests each side alone
@pytest.mark.never_rerun
@on(REDIS, in_full=BOTH)
def test_a_chord_completes_though_a_worker_of_ours_is_killed_in_the_midst(
    make_stage: Callable[..., MixedFleet],
) -> None:
    stage, queue = make_stage(), "chord-killed"
    for number in (1, 2):
        stage.start(OURS, "-c", "2", name=f"{queue}-{number}", queues=queue).ready()
    client = stage.client(THEIRS, queue)
    body = client.play("chord_of", task="counted", argument_lists=[[number, 0.05] for number in range(100)])
    eventually(lambda: len(_counted(stage)) > 30)
    stage.workers[0].kill_all()
    assert client.play("result", task_id=body, within_s=40) == list(range(100))


@pytest.mark.proof  # CI tests each side alone
@on(REDIS, in_full=RPC)
def test_retries_and_countdowns_work_on_a_mixed_fleet(make_stage: Callable[..., MixedFleet]) -> None:
    stage, queue = make_stage(), "either"
    for side in (OURS, THEIRS):
        stage.start(side, "-c", "2", name=f"{side}-{queue}", queues=queue)
    for worker in stage.workers:
        worker.ready()
    for side in (OURS, THEIRS):
        client = stage.client(side, queue)
        # Celery stores that it will retry after it has sent the retry: on a busy machine that came, with no countdown to
        # speak of, after the success that one of ours had stored meanwhile.
        retried = client.play("send_same", task="flaky", args=[3, 1.0], count=30)
        delayed = client.play("send_same", task="who", args=[], count=30, options={"countdown": 2})
        assert [client.play("result", task_id=task_id) for task_id in retried] == [3] * 30
        assert {client.play("result", task_id=task_id) for task_id in delayed} <= {OURS, THEIRS}
        assert client.play("chain")["value"] == 111


@pytest.mark.proof_variants("theirs-ours")
@on(REDIS)
@pytest.mark.parametrize(("first", "then"), [(THEIRS, OURS), (OURS, THEIRS)])
def test_an_eta_is_honoured_when_the_other_side_takes_over(
    make_stage: Callable[..., MixedFleet], stored: Any, first: str, then: str
) -> None:
    stage, queue = make_stage(), "taken-over"
    before = stage.start(first, "-c", "1", name="before", queues=queue).ready()
    client = stage.client(THEIRS, queue)
    due_at = time.time() + 6
    task_id = client.send("when", countdown=6)
    eventually(lambda: not stored.llen(queue), what="it was taken")
    assert before.stop() == 0
    assert stored.llen(queue) == 1  # the task, or our placeholder
    stage.start(then, "-c", "1", name="after", queues=queue).ready()
    if then == THEIRS:
        # What ours has parked needs one of ours.
        stage.start(OURS, "-c", "1", name="one-of-ours", queues=f"{queue}-other").ready()
    ran_at = client.play("result", task_id=task_id)
    assert -0.1 < ran_at - due_at < limit_s(10 * SCALE)

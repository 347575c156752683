"""Exchanges on Redis, which whoever publishes looks after: what one side binds the other finds."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest

from interop.stage import OURS, REDIS, THEIRS, MixedFleet, eventually
from interop.worlds import on
from support.reruns import never_rerun

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180), on(REDIS), pytest.mark.proof_repeats]

ROUTED = [
    {"name": "europe", "exchange": ["regions", "topic"], "routing_key": "eu.#"},
    {"name": "all", "exchange": ["regions", "topic"], "routing_key": "#"},
    {"name": "plain", "exchange": ["plain", "direct"], "routing_key": "a.key"},
]


@pytest.mark.proof_variants("theirs-ours")
@pytest.mark.parametrize(("sender", "runner"), [(OURS, THEIRS), (THEIRS, OURS), (OURS, OURS)], ids=str)
def test_routing_by_topic_and_key_brings_a_task_where_it_belongs(
    make_stage: Callable[..., MixedFleet], sender: str, runner: str
) -> None:
    stage = make_stage(queues=ROUTED, task_default_queue="plain")
    stage.start(runner, "-c", "1", name="worker", queues="europe,all,plain").ready()
    client = stage.client(sender, "plain")
    # A client of Celery knows the type of an exchange once it has sent to a queue of it.
    client.send("noted", "rome", "topic", queue="europe")
    client.send("noted", "paris", "topic", exchange="regions", routing_key="eu.fr.paris")
    client.send("noted", "tokyo", "topic", exchange="regions", routing_key="as.jp")
    assert client.call("add", 1, 2, queue="plain") == 3
    eventually(lambda: len(stage.notes("topic")) == 5)
    with never_rerun():
        assert Counter(stage.notes("topic")) == {"rome": 2, "paris": 2, "tokyo": 1}


def test_a_broadcast_of_ours_is_run_by_every_worker_of_both(make_stage: Callable[..., MixedFleet]) -> None:
    stage = fleet_of_both(make_stage)
    stage.client(OURS, "plain").send("counted", 1, queue="everyone")
    eventually(lambda: len(stage.notes("counted")) == 4)
    with never_rerun():
        assert Counter(stage.notes("counted")) == {f"1 {OURS}": 2, f"1 {THEIRS}": 2}


@pytest.mark.proof  # CI tests the other direction
def test_a_broadcast_of_celery_is_run_by_every_worker_of_ours(make_stage: Callable[..., MixedFleet]) -> None:
    """Those of its own miss it."""
    stage = fleet_of_both(make_stage)
    stage.client(THEIRS, "plain").send("counted", 1, queue="everyone")
    eventually(lambda: stage.notes("counted").count(f"1 {OURS}") == 2)


def fleet_of_both(make_stage: Callable[..., MixedFleet]) -> MixedFleet:
    """Two workers of each side, each of which gets what is for everyone."""
    stage = make_stage(queues=[{"name": "everyone"}, {"name": "plain", "exchange": ["plain", "direct"]}])
    for side in (OURS, OURS, THEIRS, THEIRS):
        stage.start(side, "-c", "1", name=f"{side}-{len(stage.workers)}", queues="plain,everyone")
    for worker in stage.workers:
        worker.ready()
    stage.await_subscribers(stage.client(OURS, "plain"))
    return stage

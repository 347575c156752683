"""What real workers receive, return and cancel, counted in the frames on their connections."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac.adapters.amqp.consumer.prefetch import BACKLOG_WAIT_S
from support.paths import APPS
from support.servers.rabbit import Vhost
from support.servers.rabbit_relay import ACK, CANCEL, DELIVER, PUBLISH, NodeRelay
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

QUEUES = ("celery", "other")
proof = pytest.mark.proof


@pytest.fixture(params=["quorum", pytest.param("classic", marks=proof)])
def site(
    request: pytest.FixtureRequest, rabbit_vhost: Vhost, node: NodeRelay, redis_url: str, tmp_path: Path
) -> Iterator[Site]:
    """A site whose workers alone connect through `node`."""
    for queue in QUEUES:
        rabbit_vhost.declare(queue, x_queue_type=request.param)
    with closing(Site(tmp_path, APPS / "window_jobs.py", rabbit_vhost.url(), redis_url)) as site:
        site.environment["CELERY_BROKER_URL"] = rabbit_vhost.url(port=node.port)
        yield site
        print(site.logs())


def start_worker(site: Site, *options: str, **environment: str) -> None:
    name = f"w{len(site.workers)}@here"
    site.start_worker("-c", "1", "-n", name, "--without-heartbeat", *options, environment=environment)


def start_both_pools(site: Site, *options: str) -> None:
    start_worker(site, *options)
    site.send("coroutine", "first").get(timeout=WAIT_S)
    (site.folder / "starts").unlink()


def await_starts(site: Site, count: int) -> list[str]:
    eventually(lambda: len(site.lines("starts")) >= count, 60)
    return site.lines("starts")


def ready_count(site: Site) -> int:
    with site.app.connection() as connection:
        (depth,) = connection.broker.admin.depth(["celery"])
    return depth.ready


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("options", "queues", "environment"),
    [
        pytest.param((), QUEUES[:1], {}, id="unused coroutine"),
        pytest.param((), QUEUES, {}, id="unused coroutine, two queues"),
        pytest.param((), QUEUES[:1], {"MULTIPLIER": "1"}, id="unused coroutine, fixed prefetch", marks=proof),
        pytest.param(("-P", "prefork"), QUEUES[:1], {}, id="one pool", marks=proof),
        pytest.param(("-P", "prefork"), QUEUES, {}, id="one pool, two queues", marks=proof),
    ],
)
def test_workers_on_a_backlog_receive_each_task_once_and_cancel_nothing(
    site: Site, node: NodeRelay, options: tuple[str, ...], queues: tuple[str, ...], environment: dict[str, str]
) -> None:
    for number in range(100):
        # The first tasks last long enough for a worker to consider returning what waits.
        duration_s = BACKLOG_WAIT_S + 1 if number < 2 else 0.15
        site.send("function", number, duration_s, queue=queues[number % len(queues)])
    for _ in range(2):
        start_worker(site, "-Q", ",".join(queues), *options, **environment)

    await_starts(site, 20)
    counts = node.counts.copy()
    starts = site.lines("starts")

    reserved_max = 2 * 2 * len(queues)
    assert (counts[CANCEL], counts[PUBLISH]) == (0, 0)
    assert counts[DELIVER] <= len(starts) + reserved_max
    assert not [start for start in starts if "again" in start]
    assert max(map(int, starts)) < len(starts) + reserved_max


def test_one_worker_starts_short_tasks_in_the_order_of_the_queue(site: Site, node: NodeRelay) -> None:
    names = [str(number) for number in range(1000)]
    with site.app.batch():
        for name in names:
            site.send("function", name)
    start_worker(site)
    assert await_starts(site, len(names)) == names
    assert node.counts[DELIVER] <= 1.1 * len(names)


@proof
@pytest.mark.parametrize("option", ["--pool=prefork", "--pool=solo", "--single-process"])
def test_a_backlog_of_short_tasks_is_acknowledged_in_batches(site: Site, node: NodeRelay, option: str) -> None:
    count = 2000
    with site.app.batch():
        for number in range(count):
            site.send("function", number, ignore_result=True)
    start_worker(site, option)
    await_starts(site, count)
    assert node.counts[ACK] < count / 4


def test_a_full_pool_blocks_only_the_queue_whose_next_task_needs_it(site: Site) -> None:
    start_both_pools(site, "-Q", ",".join(QUEUES))
    assert "a queue of their own" in site.worker.output()
    site.send("gated", "long")
    await_starts(site, 1)
    site.send("coroutine", "next in line").get(timeout=WAIT_S)
    for number in range(10):
        site.send("function", number)
    behind = site.send("coroutine", "behind")

    for result in [site.send("coroutine", "elsewhere", queue="other") for _ in range(50)]:
        result.get(timeout=WAIT_S)

    assert not behind.ready()
    assert ready_count(site) >= 9
    site.release("long")
    behind.get(timeout=WAIT_S)


def test_tasks_that_are_reserved_behind_a_long_one_go_to_a_free_worker(site: Site) -> None:
    with site.app.batch():
        for number in range(200):
            site.send("double", number)
    site.send("gated", "long")
    reserved = [site.send("double", number) for number in range(20)]
    start_worker(site)
    await_starts(site, 1)
    start_worker(site)
    assert [result.get(timeout=WAIT_S) for result in reserved] == list(range(0, 40, 2))


def test_a_queue_is_unblocked_after_another_worker_has_run_its_next_task(site: Site) -> None:
    start_both_pools(site)
    site.send("gated", "long")
    blocking = site.send("double", 1)
    await_starts(site, 1)
    eventually(lambda: ready_count(site) == 0)
    start_worker(site)
    blocking.get(timeout=WAIT_S)
    assert site.worker.stop() == 0
    site.send("coroutine", "later").get(timeout=2 * WAIT_S)


def test_a_stopping_worker_returns_what_it_has_reserved_while_its_task_runs(site: Site) -> None:
    start_both_pools(site)
    site.send("gated", "long")
    for number in range(5):
        site.send("function", number)
    await_starts(site, 1)
    eventually(lambda: ready_count(site) == 4)
    site.worker.process.terminate()
    eventually(lambda: ready_count(site) == 5)
    assert site.worker.process.poll() is None


def test_a_rejection_during_a_stop_reaches_the_dead_letter_exchange_of_a_policy(
    site: Site, node: NodeRelay, rabbit_vhost: Vhost
) -> None:
    policy = {"pattern": "^celery$", "definition": {"dead-letter-exchange": "", "dead-letter-routing-key": "other"}}
    rabbit_vhost.server.http("PUT", f"policies/{rabbit_vhost.quoted}/rejections", policy)
    start_worker(site)
    site.send("gated", "rejected", True)
    await_starts(site, 1)
    site.worker.process.terminate()
    eventually(lambda: node.counts[CANCEL])
    time.sleep(2)  # long enough for a move to the hold queue
    site.release("rejected")

    assert site.worker.process.wait(WAIT_S) == 0
    assert len(eventually(lambda: rabbit_vhost.look("other"))) == 1
    assert not rabbit_vhost.look("celery")


@pytest.mark.never_rerun
@proof
@pytest.mark.parametrize("site", ["quorum"], indirect=True)
def test_stops_during_a_fast_backlog_neither_repeat_a_task_nor_mark_one_as_repeated(site: Site) -> None:
    """RabbitMQ 4.2 counts the messages that are under way when their consumer is cancelled."""
    site.environment["CELERY_BROKER_URL"] = site.url
    with site.app.batch():
        for number in range(20_000):
            site.send("function", number, ignore_result=True)
    for _ in range(5):
        start_worker(site)
        await_starts(site, len(site.lines("starts")) + 1500)
        assert site.worker.stop() == 0
    starts = site.lines("starts")
    assert len(set(starts)) == len(starts)
    assert not [start for start in starts if "again" in start]


@pytest.mark.delays
def test_coroutines_that_await_functions_of_their_own_queue_all_finish(site: Site) -> None:
    with site.app.batch():
        results = [site.send("awaits_function", number) for number in range(300)]
    start_worker(site, "--async-slots", "20")
    assert [result.get(timeout=3 * WAIT_S) for result in results] == list(range(0, 600, 2))


@pytest.mark.delays
def test_paused_tasks_block_no_others_although_their_pool_is_full(site: Site) -> None:
    start_both_pools(site)
    site.app.operations.queues.pause_task("window_jobs.function")
    site.send("gated", "long")
    for number in range(50):
        site.send("function", number)
    site.send("coroutine", "behind").get(timeout=WAIT_S)
    assert sorted(await_starts(site, 2)) == ["behind", "long"]

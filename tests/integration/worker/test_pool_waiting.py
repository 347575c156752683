"""A task that waits for another one holds no slot: pools of one slot do not lock themselves up."""

from __future__ import annotations

import os
import signal

import pytest

from celeriac.exceptions import SoftTimeLimitExceeded, TaskRevokedError, TimeLimitExceeded
from support.waiting import SCALE, eventually
from support.workers import Site, lines

pytestmark = pytest.mark.slow

WAIT_S = 40 * SCALE
ONE_SLOT = [("-P", "prefork", "-c", "1"), ("-P", "threads", "-c", "1"), ("-P", "asyncio", "-c", "1")]


@pytest.mark.proof_variants("^sync-options[12]|async-options[01]")
@pytest.mark.parametrize("options", ONE_SLOT)
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_parents_three_levels_deep_complete_with_one_slot(site: Site, options: tuple[str, ...], kind: str) -> None:
    worker = site.start_worker(*options)
    assert site.send(f"tree_{kind}", 3).get(timeout=WAIT_S) == 4
    # The slots that stood in are given back.
    eventually(lambda: len(worker.children) == 1, 20)
    assert site.send("add", 1, 1).get(timeout=WAIT_S) == 2


@pytest.mark.proof_variants("options[12]")
@pytest.mark.parametrize("options", ONE_SLOT)
def test_many_parents_wait_at_once(site: Site, options: tuple[str, ...]) -> None:
    site.start_worker(*options)
    with site.app.batch():
        results = [site.send("many_children", 5) for _ in range(6)]
    assert [result.get(timeout=WAIT_S) for result in results] == [15] * 6


def test_three_times_as_many_coroutines_as_slots_await_results(site: Site) -> None:
    with site.app.batch():
        results = [site.send("tree_async", 1) for _ in range(300)]
    site.start_worker("-c", "1")
    assert [result.get(timeout=WAIT_S) for result in results] == [2] * 300


def test_a_child_of_another_pool_is_waited_for(site: Site) -> None:
    site.start_worker("-c", "1")
    assert site.send("tree_async", 2).get(timeout=WAIT_S) == 3
    assert site.send("many_children", 3).get(timeout=WAIT_S) == 6


@pytest.mark.proof_variants("^sync-options[12]|async-options[01]")
@pytest.mark.parametrize("options", ONE_SLOT)
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_parent_that_waits_for_ever_meets_its_limit(site: Site, options: tuple[str, ...], kind: str) -> None:
    site.start_worker(*options)
    # Nobody ever runs what it waits for.
    parent = site.send(f"waits_for_{kind}", "nowhere", "waiting", time_limit=1)
    with pytest.raises(TimeLimitExceeded):
        parent.get(timeout=WAIT_S)
    assert site.send("add", 1, 1).get(timeout=WAIT_S) == 2
    parent = site.send(f"waits_for_{kind}", "nowhere", "waiting", soft_time_limit=0.5)
    with pytest.raises(SoftTimeLimitExceeded):
        parent.get(timeout=WAIT_S)
    assert site.send("add", 1, 1).get(timeout=WAIT_S) == 2


@pytest.mark.proof_variants("^sync-options[12]|async-options[01]")
@pytest.mark.parametrize("options", ONE_SLOT)
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_parent_that_waits_is_terminated(site: Site, options: tuple[str, ...], kind: str) -> None:
    site.start_worker(*options)
    parent = site.send(f"waits_for_{kind}", "nowhere", "waiting")
    eventually(lambda: lines(site.folder / "waiting"))
    parent.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        parent.get(timeout=WAIT_S)
    assert site.send("add", 1, 1).get(timeout=WAIT_S) == 2


@pytest.mark.proof_variants("^sync-options[12]|async-options[01]")
@pytest.mark.never_rerun
@pytest.mark.parametrize("options", ONE_SLOT)
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_shutdown_requeues_a_waiting_parent_without_a_crash_count(
    site: Site, options: tuple[str, ...], kind: str
) -> None:
    worker = site.start_worker(*options, "--grace", "0.5", "--", "task_crash_limit=1")
    parent = site.send(f"waits_for_{kind}", "elsewhere", "waiting")
    eventually(lambda: lines(site.folder / "waiting"))
    assert worker.stop(signal.SIGTERM) == 0
    site.start_worker(*options, "-Q", "celery,elsewhere", "--", "task_crash_limit=1")
    assert parent.get(timeout=WAIT_S) == 2
    assert len(lines(site.folder / "waiting")) == 2


@pytest.mark.never_rerun
def test_a_waiting_parent_whose_process_is_killed_runs_again(site: Site) -> None:
    site.start_worker("-P", "prefork", "-c", "1")
    parent = site.send("waits_for_sync", "elsewhere", "waiting")
    (pid,) = eventually(lambda: lines(site.folder / "waiting"))
    # Its place is taken by another process: the pool works on.
    assert site.send("add", 1, 1).get(timeout=WAIT_S) == 2
    os.kill(int(pid), signal.SIGKILL)
    eventually(lambda: len(lines(site.folder / "waiting")) == 2)
    site.start_worker("-P", "prefork", "-c", "1", "-Q", "elsewhere")
    assert parent.get(timeout=WAIT_S) == 2


def test_the_worker_warns_when_waiting_parents_exceed_the_extra_slots(site: Site) -> None:
    worker = site.start_worker("-P", "threads", "-c", "1")
    with site.app.batch():
        parents = [site.send("waits_for_sync", "elsewhere", "waiting") for _ in range(70)]
    eventually(lambda: len(lines(site.folder / "waiting")) >= 65, 20)
    eventually(lambda: "pool can add slots for; they may deadlock" in worker.output())
    site.start_worker("-c", "1", "-Q", "elsewhere")
    assert [parent.get(timeout=WAIT_S) for parent in parents] == [2] * 70


@pytest.mark.not_macos("solo runs in a child there, and starts another for the awaited task")
def test_solo_refuses_to_wait_and_says_what_to_do(site: Site) -> None:
    site.start_worker("-P", "solo")
    said = site.send("waits_wrongly", "solo").get(timeout=WAIT_S)
    assert "-P threads" in said
    assert site.send("add", 1, 1).get(timeout=WAIT_S) == 2

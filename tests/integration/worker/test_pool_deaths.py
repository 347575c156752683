"""Children of many slots die: nothing is lost, and who is innocent does not pay."""

from __future__ import annotations

import os
import re
import signal

import pytest

from celeriac.exceptions import WorkerLostError
from support.waiting import WAIT_S, eventually
from support.workers import Site, is_alive, lines

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]


def test_tasks_of_a_killed_asyncio_child_complete_in_another_child(site: Site) -> None:
    site.start_worker("-c", "1", "--async-slots", "200")
    with site.app.batch():
        results = [site.send("gather_async", number, "gathered") for number in range(200)]
    pids = eventually(lambda: len(lines(site.folder / "gathered")) >= 200 and set(lines(site.folder / "gathered")))
    assert len(pids) == 1
    (first,) = map(int, pids)
    os.kill(first, signal.SIGKILL)
    (site.folder / "go").touch()
    values = [result.get(timeout=WAIT_S) for result in results]
    assert [value[0] for value in values] == list(range(200))
    assert first not in {value[1] for value in values}


@pytest.mark.proof_variants("options1")
@pytest.mark.parametrize("options", [("-c", "1"), ("-P", "threads,asyncio", "-c", "4")])
def test_running_tasks_of_a_killed_node_complete(site: Site, options: tuple[str, ...]) -> None:
    worker = site.start_worker(*options)
    with site.app.batch():
        results = [site.send("gather_async", number, "gathered") for number in range(100)]
        others = [site.send("neighbour_sync", number, 0.2, "others") for number in range(5)]
    eventually(lambda: len(lines(site.folder / "gathered")) >= 100 and lines(site.folder / "others"))
    node, old = worker.node, worker.children
    os.kill(node, signal.SIGKILL)
    (site.folder / "go").touch()
    assert [result.get(timeout=WAIT_S)[0] for result in results] == list(range(100))
    assert [result.get(timeout=WAIT_S)[0] for result in others] == list(range(5))
    eventually(lambda: not any(map(is_alive, old)))


def test_a_killed_worker_leaves_no_child_and_another_completes_its_tasks(site: Site) -> None:
    worker = site.start_worker("-P", "prefork,threads,asyncio", "-c", "2")
    with site.app.batch():
        results = [site.send("gather_async", number, "gathered") for number in range(50)]
    eventually(lambda: len(lines(site.folder / "gathered")) >= 50)
    tree = worker.tree()
    os.kill(worker.process.pid, signal.SIGKILL)
    eventually(lambda: not any(map(is_alive, tree[1:])))
    (site.folder / "go").touch()
    site.start_worker("-c", "1")
    assert [result.get(timeout=WAIT_S)[0] for result in results] == list(range(50))


@pytest.mark.proof_variants("options0")
@pytest.mark.parametrize(("options", "kind"), [(("-P", "asyncio"), "async"), (("-P", "threads", "-c", "8"), "sync")])
def test_a_poisonous_task_is_a_dead_letter_and_its_neighbours_complete(
    site: Site, options: tuple[str, ...], kind: str
) -> None:
    site.start_worker(*options)
    neighbours = [site.send(f"neighbour_{kind}", number, 1.0, "innocent") for number in range(5)]
    eventually(lambda: len(lines(site.folder / "innocent")) >= 5)
    poison = site.send(f"exits_{kind}", "poison")
    with pytest.raises(WorkerLostError):
        poison.get(timeout=WAIT_S)
    assert len(lines(site.folder / "poison")) == 3
    assert [result.get(timeout=WAIT_S)[0] for result in neighbours] == list(range(5))


def test_a_crashing_coroutine_does_not_affect_functions_in_other_children(site: Site) -> None:
    site.start_worker("-c", "2", "--", "task_crash_limit=1")
    others = [site.send("neighbour_sync", number, 0.5, "others") for number in range(6)]
    with pytest.raises(WorkerLostError):
        site.send("exits_async", "poison").get(timeout=WAIT_S)
    assert [result.get(timeout=WAIT_S)[0] for result in others] == list(range(6))
    begun = [line for line in lines(site.folder / "others") if line.endswith("begin")]
    assert len(begun) == 6


def test_the_log_names_a_dead_child_by_its_process_name(site: Site) -> None:
    worker = site.start_worker("-P", "prefork,threads", "-c", "1")
    for _ in range(2):
        pid = site.send("where_on_thread").get(timeout=WAIT_S)["pid"]
        (name,) = set(re.findall(r"/(Threads-\d)\] Task pool_jobs\.where_on_thread", worker.output()))
        os.kill(pid, signal.SIGKILL)
        eventually(lambda pid=pid, name=name: f"child: {name}, pid: {pid}" in worker.output())

"""Pools side by side in one worker, and what a task sees in each."""

from __future__ import annotations

import re
import signal

import pytest

from support.reruns import never_rerun
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, lines

pytestmark = pytest.mark.slow


def test_functions_and_coroutines_share_one_worker(site: Site) -> None:
    worker = site.start_worker("-c", "2")
    main = worker.process.pid
    before = 2
    eventually(lambda: len(worker.children) == before)
    assert site.send("where_sync").get(timeout=WAIT_S)["loop"] is False
    assert len(worker.children) == before  # nothing is started for coroutines before the first one
    pids: dict[str, set[int]] = {"sync": set(), "async": set()}
    results = [(kind, site.send(f"where_{kind}")) for _ in range(20) for kind in pids]
    for kind, result in results:
        found = result.get(timeout=WAIT_S)
        pids[kind].add(found["pid"])
        assert found["loop"] is (kind == "async")
        assert found["main_thread"] is True
    assert len(pids["async"]) == 1
    assert not pids["sync"] & pids["async"]
    assert main not in pids["sync"] | pids["async"]
    assert len(worker.children) == before + 1


def test_a_task_chooses_its_pool(site: Site) -> None:
    site.start_worker("-c", "2")
    found = {
        name: site.send(f"where_{name}").get(timeout=WAIT_S)
        for name in ("sync", "async", "on_thread", "beside_loop", "in_process")
    }
    assert (found["sync"]["main_thread"], found["sync"]["loop"]) == (True, False)
    assert (found["async"]["main_thread"], found["async"]["loop"]) == (True, True)
    assert (found["on_thread"]["main_thread"], found["on_thread"]["loop"]) == (False, False)
    assert (found["beside_loop"]["main_thread"], found["beside_loop"]["loop"]) == (False, False)
    assert found["beside_loop"]["pid"] == found["async"]["pid"]
    assert (found["in_process"]["main_thread"], found["in_process"]["loop"]) == (True, True)
    assert len({found[name]["pid"] for name in ("on_thread", "async", "in_process")}) == 3


@pytest.mark.parametrize(
    "options", [("-P", "threads"), ("-P", "asyncio"), ("-P", "prefork", "-c", "1"), ("-P", "solo")]
)
def test_every_pool_runs_functions_and_coroutines(site: Site, options: tuple[str, ...]) -> None:
    worker = site.start_worker(*options)
    names = ("sync", "async", "on_thread", "beside_loop", "in_process")
    found = [site.send(f"where_{name}").get(timeout=WAIT_S) for name in names]
    assert len({one["pid"] for one in found}) == 1
    assert [one["loop"] for one in found] == [False, True, False, False, True]
    on_main = {"threads": [False] * 5, "asyncio": [False, True, False, False, True]}
    assert [one["main_thread"] for one in found] == on_main.get(options[1], [True] * 5)
    assert worker.stop() == 0


@pytest.mark.proof_variants("^(prefork,asyncio|asyncio,prefork)")
@pytest.mark.parametrize("words", ["prefork,asyncio", "threads,asyncio", "asyncio,prefork", "prefork,threads,asyncio"])
def test_pools_that_were_chosen_are_started_and_the_first_is_the_default(site: Site, words: str) -> None:
    worker = site.start_worker("-P", words, "-c", "1")
    names = words.split(",")
    eventually(lambda: len(worker.children) == len(names))
    sync = site.send("where_sync").get(timeout=WAIT_S)
    coroutine = site.send("where_async").get(timeout=WAIT_S)
    assert sync["main_thread"] is (names[0] == "prefork")
    assert (sync["pid"] == coroutine["pid"]) is (names[0] == "asyncio")
    assert worker.stop() == 0


def test_children_that_are_started_by_exec_are_of_every_pool_too(site: Site) -> None:
    worker = site.start_worker("-P", "prefork,threads,asyncio", "-c", "1", "--", "worker_start=exec")
    found = {name: site.send(f"where_{name}").get(timeout=WAIT_S) for name in ("sync", "async", "on_thread")}
    assert len({one["pid"] for one in found.values()}) == 3
    assert (found["async"]["loop"], found["on_thread"]["main_thread"]) == (True, False)
    assert worker.stop() == 0


def test_log_lines_name_the_child_and_its_pool(site: Site) -> None:
    worker = site.start_worker("-P", "prefork,threads,asyncio", "-c", "1")
    for name in ("sync", "async", "on_thread"):
        site.send(f"where_{name}").get(timeout=WAIT_S)
    for process, task in (("Worker-", "sync"), ("Asyncio-", "async"), ("Threads-", "on_thread")):
        wanted = re.compile(rf"INFO/{process}\d\] Task pool_jobs\.where_{task}\[.*succeeded")
        eventually(lambda wanted=wanted: wanted.search(worker.output()))
    assert worker.output().count("cannot interrupt a blocking C call") == 1


def test_a_thousand_short_awaits_overlap_in_one_child(site: Site) -> None:
    site.start_worker("-c", "1", "--async-slots", "1000")
    site.send("where_async").get(timeout=WAIT_S)
    with site.app.batch():
        results = [site.send("held_async", number, "thousand") for number in range(1000)]
    eventually(lambda: len(lines(site.folder / "thousand")) == 1000, 60)
    (site.folder / "go").touch()
    values = [result.get(timeout=60 * SCALE) for result in results]
    assert [value[0] for value in values] == list(range(1000))
    assert len({value[2] for value in values}) == 1


def test_each_of_a_hundred_interleaved_coroutines_sees_its_own_request(site: Site) -> None:
    site.start_worker("-c", "1")
    with site.app.batch():
        results = [site.send("interleaved", 20) for _ in range(100)]
    assert all(result.get(timeout=60 * SCALE) for result in results)


@pytest.mark.proof_variants("options1")
@pytest.mark.parametrize("options", [("-P", "threads", "-c", "20"), ("-P", "asyncio")])
def test_each_of_many_threads_sees_its_own_request(site: Site, options: tuple[str, ...]) -> None:
    site.start_worker(*options)
    with site.app.batch():
        results = [site.send("interleaved_sync", 50) for _ in range(60)]
    assert all(result.get(timeout=60 * SCALE) for result in results)


@pytest.mark.proof_variants("options[01]")
@pytest.mark.parametrize("options", [("-c", "1"), ("-P", "threads", "-c", "2"), ("-P", "asyncio")])
def test_a_coroutine_retries_reports_and_sends(site: Site, options: tuple[str, ...]) -> None:
    site.start_worker(*options)
    assert site.send("retries_async", 2).get(timeout=WAIT_S) == 2
    assert site.send("autoretries_async", 2).get(timeout=WAIT_S) == 2
    result = site.send("progress_async", "progress")
    eventually(lambda: lines(site.folder / "progress"))
    eventually(lambda: result.state != "PENDING")  # a coroutine's state is written in the background
    assert (result.state, result.info) == ("PROGRESS", {"done": 1})
    (site.folder / "progress.go").touch()
    assert result.get(timeout=WAIT_S) == "done"
    sender = site.send("sends_async", 4)
    sent, own = sender.get(timeout=WAIT_S)
    assert own == sender.id
    assert site.app.AsyncResult(sent).get(timeout=WAIT_S) == 5


@pytest.mark.proof_variants("options[12]")
@pytest.mark.parametrize("options", [("-P", "asyncio", "-c", "3"), ("-P", "asyncio"), ("-c", "1")])
def test_a_child_of_many_slots_is_replaced_after_its_number_of_tasks(site: Site, options: tuple[str, ...]) -> None:
    kind = "sync" if "3" in options else "async"
    site.start_worker(*options, "--max-tasks-per-child", "10")
    pids: set[int] = set()
    for wave in range(6):
        with site.app.batch():
            results = [site.send(f"neighbour_{kind}", 10 * wave + number, 0.01, "replaced") for number in range(10)]
        values = [result.get(timeout=60 * SCALE) for result in results]
        assert [value[0] for value in values] == list(range(10 * wave, 10 * wave + 10))
        pids |= {value[2] for value in values}
    assert len(pids) >= 3
    noted = lines(site.folder / "replaced")
    with never_rerun():
        assert sorted(line for line in noted if line.endswith("begin")) == sorted(f"{n} begin" for n in range(60))


@pytest.mark.parametrize("kind", ["async", pytest.param("on_thread", marks=pytest.mark.proof)])
def test_recycling_goes_on_beside_long_tasks_and_ends_none_of_them(site: Site, kind: str) -> None:
    worker = site.start_worker("-P", "asyncio,threads", "-c", "20", "--max-tasks-per-child", "1")
    held = []
    for number in range(16):
        held.append(site.send(f"held_{kind}", number, "held"))
        eventually(lambda: len(lines(site.folder / "held")) == len(held))
        site.send(f"where_{kind}").get(timeout=30 * SCALE)
    (site.folder / "go").touch()
    pids = {result.get(timeout=30 * SCALE)[2] for result in held}
    assert len(pids) == 6
    with never_rerun():
        assert len(lines(site.folder / "held")) == 2 * len(held)
    assert worker.output().count("still finishing long tasks") == 1
    eventually(lambda: not pids & {site.send(f"where_{kind}").get(timeout=30 * SCALE)["pid"], *worker.children})


def test_a_crowd_of_coroutines_does_not_keep_functions_waiting(site: Site) -> None:
    site.start_worker("-c", "1", "--async-slots", "10")
    with site.app.batch():
        crowd = [site.send("neighbour_async", number, 0.2, "crowd") for number in range(100)]
        # All slots stand still here: the crowd cannot be through before the others, on no machine.
        crowd += [site.send("held_async", number, "crowd") for number in range(100, 110)]
        crowd += [site.send("neighbour_async", number, 0.02, "crowd") for number in range(110, 300)]
    eventually(lambda: lines(site.folder / "crowd"))
    added = [site.send("add", number, 1) for number in range(20)]
    assert [result.get(timeout=WAIT_S) for result in added] == list(range(1, 21))
    assert len(lines(site.folder / "crowd")) < 600
    (site.folder / "go").touch()
    assert [result.get(timeout=60 * SCALE)[0] for result in crowd] == list(range(300))


def test_a_crowd_of_functions_does_not_keep_coroutines_waiting(site: Site) -> None:
    site.start_worker("-c", "1")
    with site.app.batch():
        crowd = [site.send("neighbour_sync", number, 0.02, "crowd") for number in range(100)]
        crowd.append(site.send("held_sync", 100, "crowd"))  # as above
        crowd += [site.send("neighbour_sync", number, 0.0, "crowd") for number in range(101, 300)]
    eventually(lambda: lines(site.folder / "crowd"))
    naps = [site.send("neighbour_async", number, 0.1, "naps") for number in range(20)]
    assert [result.get(timeout=WAIT_S)[0] for result in naps] == list(range(20))
    assert len(lines(site.folder / "crowd")) < 600
    (site.folder / "go").touch()
    assert [result.get(timeout=60 * SCALE)[0] for result in crowd] == list(range(300))


@pytest.mark.never_rerun
def test_a_coroutine_behind_a_backlog_of_functions_runs_and_each_task_is_logged_once(site: Site) -> None:
    worker = site.start_worker("-c", "1")
    long = site.send("neighbour_sync", 0, 60.0, "long")
    eventually(lambda: lines(site.folder / "long"))
    with site.app.batch():
        crowd = [site.send("add", number, 1) for number in range(400)]
    found = site.send("where_async").get(timeout=WAIT_S)
    assert found["loop"]
    assert not long.ready()
    assert not any(result.ready() for result in crowd)
    told = re.findall(r"Task pool_jobs\.add\[(\S+)\] received", worker.output())
    assert len(told) == len(set(told)) > 100


def test_a_second_signal_ends_a_worker_full_of_coroutines_at_once(site: Site) -> None:
    worker = site.start_worker("-P", "asyncio", "--", "task_crash_limit=1")
    long = [site.send("long_once_async", f"long-{number}") for number in range(20)]
    eventually(lambda: all(lines(site.folder / f"long-{number}") for number in range(20)))
    worker.process.send_signal(signal.SIGTERM)
    eventually(lambda: "warm shutdown" in worker.output())
    assert worker.stop(signal.SIGTERM) == 0
    site.start_worker("-P", "asyncio", "--", "task_crash_limit=1")
    assert [result.get(timeout=WAIT_S) for result in long] == ["second"] * 20


@pytest.mark.proof_variants("options[23]")
@pytest.mark.parametrize(
    ("options", "kind"),
    [
        (("-P", "threads", "-c", "4"), "sync"),
        (("-P", "asyncio"), "async"),
        (("-P", "asyncio"), "sync"),
        (("-c", "4"), "async"),
    ],
)
def test_a_stop_lets_what_runs_finish_in_time_and_hands_back_the_rest(
    site: Site, options: tuple[str, ...], kind: str
) -> None:
    worker = site.start_worker(*options, "--grace", "3", "--", "task_crash_limit=1")
    short = [site.send(f"held_{kind}", number, "short") for number in range(3)]
    long = site.send(f"long_once_{kind}", "long")
    eventually(lambda: len(lines(site.folder / "short")) >= 3 and lines(site.folder / "long"))
    worker.process.send_signal(signal.SIGTERM)
    eventually(lambda: "warm shutdown" in worker.output())
    (site.folder / "go").touch()
    assert worker.process.wait(15 * SCALE) == 0
    assert [result.get(timeout=WAIT_S)[0] for result in short] == [0, 1, 2]
    with never_rerun():
        assert len(lines(site.folder / "short")) == 6
    site.start_worker(*options, "--", "task_crash_limit=1")
    assert long.get(timeout=WAIT_S) == "second"

"""What a task is doing: its times, its log lines and its stack, in every pool and on every store."""

from __future__ import annotations

import json
import logging
import logging.handlers
import os
import queue
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest

from celeriac import Celeriac
from celeriac._core.model.runs.inspection import LINE_CHARS_MAX, LOG_BYTES_MAX
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.exceptions import SoftTimeLimitExceeded, Terminated
from celeriac.operations import CurrentRun, NotFound, TaskStack
from celeriac.operations.monitoring import workers
from celeriac.operations.tasks import running
from celeriac.result import diagnosis
from celeriac.testing import start_worker
from support.console import runs_of, serving
from support.deploy import url_of
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site, stands_still

pytestmark = pytest.mark.slow

proof = pytest.mark.proof
NODE = "watched@test"
POOLS = ["prefork", "asyncio", "gevent", *(pytest.param(name, marks=proof) for name in ("threads", "solo", "eventlet"))]


@pytest.fixture(autouse=True)
def patient(monkeypatch, request):
    """Wait for a busy machine. The waits end with the worker's answer, except on RabbitMQ, which counts no listeners."""
    for module, name in (
        (workers, "REPLY_TIMEOUT_S"),
        (diagnosis, "REPLY_TIMEOUT_S"),
        (running, "_LOG_TIMEOUT_S"),
    ):
        monkeypatch.setattr(module, name, SCALE if "rabbit" in request.node.name else WAIT_S)


class WatchedSite(Site):
    def await_lines(self, task_id: str, count: int) -> CurrentRun:
        return eventually(
            lambda: (run := self.app.operations.tasks.describe(task_id).running) and len(run.log) >= count and run
        )

    def await_stack(self, task_id: str, function: str) -> TaskStack:
        def find():
            found = self.app.operations.tasks.stack(task_id, timeout_s=WAIT_S)
            return any(function in names for names in functions(found)) and found

        return eventually(find)

    def get(self, task_id: str) -> object:
        return self.app.AsyncResult(task_id).get(timeout=WAIT_S)

    def command(self, capsys, *words: str) -> tuple[int, str, str]:
        with mock.patch.dict(os.environ):  # the command line exports its options
            code = main(["-b", self.url, "--result-backend", self.url, *words])
        return code, *capsys.readouterr()


@contextmanager
def site_on(folder: Path, pool: str = "prefork", url: str = "", **environment: str) -> Iterator[WatchedSite]:
    if pool in ("gevent", "eventlet"):
        pytest.importorskip(pool)
    url = url or f"sqlite:///{folder}/celeriac.db"
    backend = f"sqlite:///{folder}/results.db" if url.startswith("amqp") else url
    size = {"solo": (), "prefork": ("-c", "3")}.get(pool, ("-c", "8"))
    with closing(WatchedSite(folder, APPS / "watched_jobs.py", url, backend, environment=environment)) as site:
        site.start_worker("-P", pool, *size, "-n", NODE)
        yield site


@pytest.fixture(scope="module", params=POOLS)
def pool(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def site(tmp_path_factory, pool) -> Iterator[WatchedSite]:
    with site_on(tmp_path_factory.mktemp(pool), pool) as made:
        yield made


def functions(found: TaskStack) -> list[list[str]]:
    return [[frame.function for frame in stack.frames] for stack in found.stacks]


def texts(log) -> list[str]:
    return [line.text for line in log]


def announced(name: str) -> list[tuple[str, str]]:
    library = f"{name} <b id=planted>called</b> a library"
    return [("INFO", f"{name} began"), ("WARNING", library), ("PRINT", f"{name} printed")]


def test_each_of_several_tasks_has_its_own_lines_and_stack_while_it_runs_and_its_lines_afterwards(site, pool):
    calls = {"a": "export", "b": "export_once", "c": "crawl"}
    for names in calls if pool == "solo" else ["abc"]:
        before_at = time.time() - 0.01
        ids = {name: site.send(calls[name], name).id for name in names}
        runs = {name: site.await_lines(ids[name], 3) for name in names}
        for name, run in runs.items():
            assert [(line.level, line.text) for line in run.log] == announced(name)
            assert (
                before_at
                <= site.app.operations.tasks.describe(ids[name]).sent_at
                <= run.task.started_at + 0.01
                <= time.time()
            )
            assert (run.task.worker, run.task.pid in site.worker.tree()) == (NODE, True)
            found = site.await_stack(ids[name], "fetch_page" if name == "c" else "wait_for_release")
            assert functions(found)[0][0] == calls[name]
            assert "secret-of" not in repr(found)
        for name, run in runs.items():
            site.release(name)
            (ended,) = runs_of(site.app, ids[name])
            assert (ended.state, ended.log, ended.pid) == ("SUCCESS", tuple(run.log), run.task.pid)
            assert ended.started_at == pytest.approx(run.task.started_at, abs=1)


@pytest.mark.parametrize("pool", ["prefork"], indirect=True)
@pytest.mark.parametrize(("task", "function"), [("export_many", "wait_for_release"), ("crawl_many", "fetch_page")])
def test_a_call_of_a_batch_task_shows_the_stack_of_its_batch(site, task, function):
    task_id = site.send(task, task).id
    eventually(lambda: site.app.operations.tasks.describe(task_id).running)
    assert task in functions(site.await_stack(task_id, function))[0]
    site.release(task)
    assert site.get(task_id) is None


@pytest.mark.parametrize("holds_gil", [False, True])
def test_a_task_that_blocks_in_c_shows_its_lines_and_stack_and_its_system_call_goes_on(site, pool, holds_gil):
    name = f"block-{holds_gil}"
    os.mkfifo(site.folder / f"{name}.pipe")
    task_id = site.send("block_loop" if pool == "asyncio" else "block", name, holds_gil).id
    assert texts(site.await_lines(task_id, 1).log) == ["entering C"]

    def in_call():
        found = site.await_stack(task_id, "read_in_c")
        return "libc.poll" in found.stacks[0].frames[-1].source and ("GIL" in found.note) == holds_gil

    eventually(in_call)
    (site.folder / f"{name}.pipe").write_text("go")
    assert site.get(task_id) == 1, "a signal has ended the call"


@pytest.mark.parametrize("pool", ["asyncio", "gevent", pytest.param("eventlet", marks=proof)], indirect=True)
def test_a_waiting_task_names_the_task_that_blocks_its_event_loop(site, pool):
    waiting = site.send("crawl" if pool == "asyncio" else "export", "neighbour").id
    site.await_lines(waiting, 3)
    os.mkfifo(site.folder / "hog.pipe")
    hog = site.send("block_loop" if pool == "asyncio" else "block", "hog", False).id
    site.await_lines(hog, 1)
    found = site.await_stack(waiting, "read_in_c")
    assert functions(found)[0][0] in ("crawl", "export")
    assert hog in found.stacks[-1].title
    (site.folder / "hog.pipe").write_text("go")
    site.release("neighbour")
    site.get(waiting)


@pytest.mark.parametrize("pool", ["prefork", "asyncio"], indirect=True)
def test_a_coroutine_shows_the_call_that_it_awaits_on_a_thread(site):
    task_id = site.send("crawl_on_thread", "thread").id
    site.await_lines(task_id, 3)
    assert functions(site.await_stack(task_id, "wait_for_release"))[0][0] == "crawl_on_thread"
    site.release("thread")
    site.get(task_id)


def test_the_lines_are_bounded_in_number_and_in_size(site):
    many, long = (site.send("chatter", *size).id for size in ((120, 1), (30, 5000)))
    (run,) = runs_of(site.app, many)
    assert [(line.number, line.text) for line in run.log] == [(each, f"{each} x") for each in range(71, 121)]
    (run,) = runs_of(site.app, long)
    assert {len(text) for text in texts(run.log)} == {LINE_CHARS_MAX}
    assert (run.log[-1].number, len(run.log)) == (30, LOG_BYTES_MAX // (LINE_CHARS_MAX + 40))


def test_an_unfinished_line_does_not_become_a_part_of_the_next_task(site):
    for _ in range(4):  # until every process of the pool has had one
        site.get(site.send("say", "unfinished", "").id)
    assert texts(runs_of(site.app, site.send("say", "own", "\n").id)[0].log) == ["own"]


def test_a_soft_time_limit_ends_a_task_whose_stack_is_being_read(site):
    task_id = site.send("end_badly", "hang", soft_time_limit=0.5).id

    def is_over():
        with pytest.raises(NotFound):
            while True:
                site.app.operations.tasks.stack(task_id, timeout_s=WAIT_S)
        return site.app.AsyncResult(task_id).ready()

    eventually(is_over)
    with pytest.raises(SoftTimeLimitExceeded):
        site.get(task_id)


@pytest.mark.parametrize(
    ("how", "expected"),
    [
        ("retry", [("RETRY", ["attempt 1"]), ("SUCCESS", ["attempt 2"])]),
        ("hang", [("FAILURE", ["attempt 1"])]),
        ("die", [("INTERRUPTED", ["attempt 1"]), ("SUCCESS", ["attempt 1"])]),
    ],
)
def test_each_attempt_keeps_its_lines_however_it_ends(site, how, expected):
    task_id = site.send("end_badly", how, **({"time_limit": 1} if how == "hang" else {})).id
    runs = runs_of(site.app, task_id, len(expected))
    assert [(run.state, texts(run.log)) for run in runs] == expected
    assert all(run.pid and run.started_at <= run.ended_at for run in runs)


@pytest.mark.one_store
@pytest.mark.parametrize(
    "store", ["sqlite", "redis", *(pytest.param(each, marks=proof) for each in ("postgres", "mysql"))]
)
def test_the_command_line_and_the_console_show_and_terminate_a_running_task(request, tmp_path, capsys, caplog, store):
    url = "" if store == "sqlite" else url_of(request, store, tmp_path)
    with site_on(tmp_path, url=url) as site, serving(console_app(site.app)) as console:
        task_id, wait = site.send("export", "a").id, ("-t", str(WAIT_S))
        pid = site.await_lines(task_id, 3).task.pid
        site.await_stack(task_id, "wait_for_release")

        for command in ("why", "task"):
            code, out, err = site.command(capsys, command, task_id)
            assert (code, f"inspect stack {task_id}" in err) == (0, True)
            assert all(part in out for part in ("Sent:", "Running for:", f"{NODE}, process {pid}", "PRINT   a printed"))
        shown = [json.loads(site.command(capsys, command, task_id, "--json")[1]) for command in ("why", "task")]
        for each in (*shown, console.get("/api/task", params={"id": task_id}).json()):
            assert each["sent_at"] <= each["running"]["started_at"] + 0.01
            assert [(line["level"], line["text"]) for line in each["running"]["log"]] == announced("a")

        code, out, _ = site.command(capsys, "inspect", "stack", task_id, *wait)
        assert (code, "in export\n    wait_for_release(name)\n" in out) == (0, True)
        shown = json.loads(site.command(capsys, "inspect", "stack", task_id, "--json", *wait)[1])
        for each in (shown, console.get("/api/task/stack", params={"id": task_id}).json()):
            assert (each["pid"], each["stacks"][0]["frames"][0]["function"]) == (pid, "export")

        code, _, err = site.command(capsys, "control", "revoke", task_id[:30], "--terminate", *wait)
        assert (code, f"No worker has terminated {task_id[:30]}" in err) == (1, True)
        assert "looks cut off" in err + caplog.text
        assert console.post("/api/task/revoke", json={"id": "other", "terminate": True}).json() == {"terminated": False}
        assert site.command(capsys, "control", "revoke", task_id, "--terminate", *wait)[0] == 0

        runs_of(site.app, task_id)
        (attempt,) = json.loads(site.command(capsys, "task", task_id, "--json")[1])["attempts"]
        assert (attempt["state"], attempt["pid"], attempt["log"][-1]["text"]) == ("REVOKED", pid, "a printed")
        for unknown, text in ((task_id, "it was cancelled"), ("nothing", "no worker says")):
            code, _, err = site.command(capsys, "inspect", "stack", unknown, *wait)
            assert (code, text in err) == (1, True)
            assert console.get("/api/task/stack", params={"id": unknown}).status_code == 404
        assert site.command(capsys, "task", "nothing")[0] == 1


def test_no_lines_are_kept_with_a_limit_of_zero_and_a_stopped_process_gets_an_answer(tmp_path):
    with site_on(tmp_path, LINES_MAX="0") as site:
        task_id = site.send("export", "a").id
        eventually(lambda: "a printed" in site.worker.output())
        run = site.await_lines(task_id, 0)
        assert (run.log, "task_log_lines_max" in run.log_note) == ([], True)

        os.kill(run.task.pid, signal.SIGSTOP)
        eventually(lambda: stands_still(run.task.pid))
        found = site.app.operations.tasks.stack(task_id, timeout_s=WAIT_S)
        assert (found.stacks, "did not answer" in found.note) == ((), True)
        os.kill(run.task.pid, signal.SIGCONT)
        site.await_stack(task_id, "wait_for_release")

        assert site.app.operations.tasks.terminate([task_id, "other"], timeout_s=WAIT_S) == ["other"]
        assert runs_of(site.app, task_id)[0].log == ()


def test_a_process_that_runs_one_task_at_a_time_keeps_the_lines_of_its_threads(site, pool):
    (run,) = runs_of(site.app, site.send("use_thread").id)
    assert texts(run.log) == (["from a thread"] if pool in ("prefork", "solo") else [])


def test_an_embedded_worker_keeps_a_line_as_the_applications_formatter_writes_it_but_without_colors():
    class Masking(logging.Formatter):
        def format(self, record):
            return super().format(record).replace("4111", "\x1b[1;31m****\x1b[0m")

    logger, handler, released = logging.getLogger("payments"), logging.StreamHandler(), threading.Event()
    handler.setFormatter(Masking())
    with Celeriac("embedded", broker="memory://running-tasks", set_as_current=False) as app:

        @app.task(shared=False)
        def charge():
            logger.warning("card %s", "4111")
            released.wait(WAIT_S)

        # A listener could still hide what its queue gets.
        handlers = [logging.handlers.QueueHandler(queue.SimpleQueue()), handler]
        with mock.patch.object(logger, "handlers", handlers), start_worker(app, perform_ping_check=False):
            tasks, task_id = app.operations.tasks, charge.delay().id
            log = eventually(lambda: (run := tasks.describe(task_id).running) and run.log)
            assert texts(log) == ["card ****"]
            assert functions(tasks.stack(task_id, timeout_s=WAIT_S))[0][0] == "charge"
            released.set()


@pytest.mark.parametrize("task", ["export", "export_once"])
def test_a_task_that_is_terminated_and_kept_can_be_retried_and_its_chain_goes_on(site, pool, task):
    if pool == "asyncio" and task == "export":
        task = "crawl"
    name = f"kept-{task}"
    first = site.app.signature(f"watched_jobs.{task}", (name,))
    last = (first | site.app.signature("watched_jobs.say", ("done", ""), immutable=True)).delay()
    task_id = last.parent.id
    site.await_lines(task_id, 3)
    assert main(["control", "terminate_and_keep", task_id, "-t", str(WAIT_S)], app=site.app) == 0
    with pytest.raises(Terminated):
        site.get(task_id)
    site.release(name)
    assert site.app.operations.failures.retry(task_id).count == 1
    site.get(last.id)
    assert [run.state for run in runs_of(site.app, task_id, 2)] == ["FAILURE", "SUCCESS"]


@pytest.mark.never_rerun
@pytest.mark.parametrize("store", ["sqlite", "redis", pytest.param("rabbit", marks=proof)])
def test_only_a_task_that_cannot_be_stored_again_is_refused_to_be_kept(request, tmp_path, capsys, store):
    url = "" if store == "sqlite" else url_of(request, store, tmp_path)
    (tmp_path / "no_failures.py").write_text("task_keep_failures = False\n")
    with (
        site_on(tmp_path, url=url, CELERY_CONFIG_MODULE="no_failures") as site,
        serving(console_app(site.app)) as console,
    ):
        kept, acknowledged = site.send("export", "a").id, site.send("export_once", "b").id
        eventually(lambda: len(site.app.operations.workers.running()) == 2, WAIT_S)
        refusal = console.post("/api/task/terminate-and-keep", json={"id": acknowledged})
        assert (refusal.status_code, "acknowledged before it ran" in refusal.text) == (501, True)
        assert console.post("/api/task/terminate-and-keep", json={"id": kept}).status_code == 200
        eventually(lambda: site.app.operations.failures.find(kept), WAIT_S)
        assert [each.id for each in site.app.operations.workers.running()] == [acknowledged]
        assert console.post("/api/task/terminate-and-keep", json={"id": kept}).status_code == 404
        code = main(["control", "terminate_and_keep", "other", "-t", str(WAIT_S)], app=site.app)
        assert (code, "No worker has terminated other" in capsys.readouterr().err) == (1, True)

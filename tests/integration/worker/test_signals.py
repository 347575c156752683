"""Signals as a real worker sends them: order, senders, arguments and processes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from celeriac import chain, chord
from celeriac._core.system.processes import FORK_IS_SAFE
from support.paths import APPS
from support.waiting import SCALE, WAIT_S
from support.workers import Site, lines

pytestmark = pytest.mark.slow

PUBLISH = "before_task_publish after_task_publish task_sent"
SUCCEEDED = "on_success task_success after_return"
FAILED = "on_failure task_failure after_return"


class Recorded(Site):
    """A worker for `signal_jobs`, a client, and what the receivers have written."""

    def notes(self, **wanted: Any) -> list[dict[str, Any]]:
        found = map(json.loads, lines(self.folder / "signals.jsonl"))
        return [note for note in found if all(note.get(key) == value for key, value in wanted.items())]

    def of_run(self, task_id: str) -> list[str]:
        """The signals and hooks of a task in the processes that run tasks."""
        return [
            note["name"]
            for note in self.notes(task_id=task_id)
            if note["name"] not in {"task_received", "task_revoked"}
        ]


@contextmanager
def recording(folder: Path, *options: str) -> Iterator[Recorded]:
    with closing(Recorded(folder, APPS / "signal_jobs.py")) as recorded:
        recorded.start_worker("-n", "w@h", *options)
        yield recorded


@pytest.fixture(scope="module")
def prefork(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Recorded]:
    with recording(tmp_path_factory.mktemp("signals"), "-c", "1") as recorded:
        yield recorded


@pytest.mark.parametrize(
    ("how", "then", "postrun_states"),
    [
        ("unencodable", f"{FAILED} task_postrun", ["FAILURE"]),
        ("die", FAILED, []),
        ("unprocessable", f"task_internal_error {FAILED} task_postrun", ["FAILURE"]),
        ("replace", f"{PUBLISH} task_postrun task_prerun task_success task_postrun", ["IGNORED", "SUCCESS"]),
        (
            "retry",
            f"{PUBLISH} on_retry task_retry task_postrun task_prerun before_start {SUCCEEDED} task_postrun",
            ["RETRY", "SUCCESS"],
        ),
    ],
)
def test_signals_and_hooks_come_in_celerys_order(prefork: Recorded, how: str, then: str, postrun_states: list[str]):
    result = prefork.app.send_task("end", [how])
    prefork.app.send_task("traced").get(WAIT_S)  # after the first run, because there is one slot
    result.get(WAIT_S, propagate=False)
    assert prefork.of_run(result.id) == f"task_prerun before_start {then}".split()
    assert [note["named"]["state"] for note in prefork.notes(task_id=result.id, name="task_postrun")] == postrun_states


def test_receivers_get_celerys_arguments(prefork: Recorded):
    result = prefork.app.send_task("end", ["fail"], {"exits": False})
    result.get(WAIT_S, propagate=False)
    call = {"task_id": result.id, "args": ["fail"], "kwargs": {"exits": False}}
    notes = {note["name"]: note for note in prefork.notes(task_id=result.id, sender="end")}
    assert notes["task_prerun"]["named"] == {**call, "task": "end"}
    assert notes["task_postrun"]["named"] == {**call, "task": "end", "retval": "KeyError", "state": "FAILURE"}
    failure = {"exception": "KeyError", "traceback": "traceback", "einfo": "ExceptionInfo"}
    assert notes["task_failure"]["named"] == {**call, **failure}


@pytest.mark.parametrize(("how", "state"), [("return", "SUCCESS"), ("fail", "FAILURE"), ("die", "FAILURE")])
def test_hooks_and_receivers_see_the_outcome_in_the_tasks_own_result(prefork: Recorded, how: str, state: str):
    result = prefork.app.send_task("end", [how])
    result.get(WAIT_S, propagate=False)
    assert {note["stored"] for note in prefork.notes(task_id=result.id) if note.get("stored")} == {state}


def test_a_receiver_that_exits_changes_no_outcome(prefork: Recorded):
    result = prefork.app.send_task("end", ["return"], {"exits": True}, headers={"trace": "t"})
    assert result.get(WAIT_S) == "t"
    assert prefork.of_run(result.id).count("task_prerun") == 1
    assert "task_postrun raised SystemExit" in prefork.worker.output()


def test_headers_from_a_receiver_travel_with_every_message_that_a_worker_sends(prefork: Recorded):
    app, first = prefork.app, {"headers": {"trace": "t"}}
    step = app.signature("traced")
    results = [
        app.send_task("end", ["retry"], **first),
        app.send_task("end", ["replace"], **first),
        app.signature("atraced", **first).delay(),
        chain(app.signature("atraced", **first), step.clone(), step.clone(), app=app).delay(),
        chord([app.signature("traced", **first)], step.clone(), app=app).delay(),
    ]
    assert [result.get(WAIT_S) for result in results] == ["t+", "t+", "t", "t++", "t+"]


def test_changes_made_by_startup_receivers_apply_in_the_children(prefork: Recorded):
    prefork.app.send_task("end", ["return"], queue="added").get(WAIT_S)
    assert "TASK end ending" in prefork.worker.output()
    assert any(line.startswith("Worker-") for line in lines(prefork.folder / "own.log"))


LATER = ["worker_ready", "worker_shutting_down", "worker_shutdown"]
STARTUP = [
    "app.on_configure",
    "app.on_after_configure",
    "import_modules",
    "app.on_after_finalize",
    "celeryd_init",
    "worker_init",
    "after_setup_logger",
    "after_setup_task_logger",
    "celeryd_after_setup",
]


@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_a_worker_sends_its_lifecycle_signals_around_a_hard_time_limit(tmp_path: Path, pool: str):
    with recording(tmp_path, "-P", pool, "-c", "1") as recorded:
        main = recorded.worker.main
        result = recorded.app.send_task("end", ["hang"], time_limit=0.2 * SCALE)
        result.get(WAIT_S, propagate=False)
        recorded.app.send_task("traced").get(WAIT_S)
        child = recorded.notes(name="task_prerun")[-1]["pid"]
        assert recorded.worker.stop() == 0
    runs_in_main = pool != "prefork" and FORK_IS_SAFE
    (failure,) = recorded.notes(name="task_failure")
    assert failure["named"]["exception"] == "TimeLimitExceeded"
    assert all(note["named"]["state"] is None for note in recorded.notes(name="task_postrun", task_id=result.id))
    in_main = [note["name"] for note in recorded.notes(pid=main)]
    after = "worker_process_init" if runs_in_main else "worker_before_create_process"
    assert in_main[: len(STARTUP) + 1] == [*STARTUP, after]
    # A thread that sleeps cannot be interrupted, so its process is replaced.
    starts = 2 if runs_in_main and pool == "threads" else 1
    # A forked process keeps the logging of its parent. Otherwise the node and both children set up their own.
    assert len(recorded.notes(name="after_setup_logger")) == (starts if FORK_IS_SAFE else 4)
    assert recorded.notes(name="celeryd_init")[0]["named"]["options"]["concurrency"] == 1
    assert recorded.notes(name="worker_process_init", pid=child, sender="w@h")
    life = [name for note in recorded.notes() if (name := note["name"]) in {"worker_init", *LATER}]
    assert life == ["worker_init", "worker_ready"] * starts + LATER[1:]
    assert recorded.notes(name="worker_shutting_down")[0]["named"] == {"sig": "SIGTERM", "how": "Warm", "exitcode": 0}
    assert recorded.notes()[-1]["name"] == "worker_shutdown"
    in_child = [note for note in recorded.notes(pid=child) if note["name"] not in LATER]
    assert [note["name"] for note in in_child[-2:]] == ["worker_process_shutdown", "flushed"]
    assert in_child[-2]["named"] == {"pid": child, "exitcode": 0}
    if pool == "prefork" and FORK_IS_SAFE:
        assert [note["name"] for note in in_child[:2]] == ["app.on_after_fork", "worker_process_init"]

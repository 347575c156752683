"""What users expect of a worker on an ordinary day."""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Callable
from datetime import datetime, timedelta, timezone
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from celeriac.exceptions import MaxRetriesExceededError, TaskRevokedError, WorkerLostError
from support.reruns import never_rerun
from support.waiting import SCALE, eventually
from support.workers import Worker, lines, running, sleeps, stands_still

pytestmark = pytest.mark.slow

Start = Callable[..., Worker]


def test_a_task_runs_in_another_process_and_its_result_comes_back(jobs: ModuleType, start: Start) -> None:
    start()
    assert jobs.add.delay(2, 3).get(timeout=10) == 5
    assert jobs.pid.delay().get(timeout=10) != os.getpid()


def test_tasks_sent_before_any_worker_started_run_when_one_does(jobs: ModuleType, start: Start) -> None:
    results = [jobs.add.delay(n, n) for n in range(200)]
    start()
    assert [result.get(timeout=10) for result in results] == [2 * n for n in range(200)]


def test_retries_keep_the_id_and_count_up(jobs: ModuleType, start: Start, folder: Path) -> None:
    start()
    result = jobs.retry_until.delay(2, "tries")
    assert result.get(timeout=10) == 2
    with never_rerun():
        assert lines(folder / "tries") == ["0", "1", "2"]


def test_exhausted_retries_fail_the_task(jobs: ModuleType, start: Start, folder: Path) -> None:
    start()
    result = jobs.retry_until.delay(9, "tries")
    with pytest.raises(MaxRetriesExceededError):
        result.get(timeout=10)
    with never_rerun():
        assert lines(folder / "tries") == ["0", "1", "2"]


def test_automatic_retries_end_in_success(jobs: ModuleType, start: Start) -> None:
    start()
    assert jobs.autoretry.delay(2).get(timeout=10) == 2


def test_a_failure_comes_back_as_its_own_class_with_the_workers_traceback(jobs: ModuleType, start: Start) -> None:
    start()
    result = jobs.fail.delay("no good")
    with pytest.raises(ValueError, match="no good"):
        result.get(timeout=10)
    assert result.state == "FAILURE"
    assert "raise ValueError(text)" in result.traceback


def test_a_delayed_task_does_not_run_early_and_runs_in_time(jobs: ModuleType, start: Start, folder: Path) -> None:
    start()
    due = datetime.now(timezone.utc) + timedelta(seconds=1.0)
    result = jobs.record.apply_async(("trace", "ran"), eta=due)
    assert result.get(timeout=10) == "ran"
    assert datetime.now(timezone.utc) >= due
    assert result.date_done >= due


def test_higher_priority_goes_first(jobs: ModuleType, start: Start, folder: Path) -> None:
    with jobs.app.batch():
        for priority in ("low", 0, None, 9, "high"):
            jobs.record.apply_async(("order", str(priority)), priority=priority)
        last = jobs.record.apply_async(("order", "last"), priority=0)
    start("-c", "1")
    last.get(timeout=10)
    with never_rerun():
        assert lines(folder / "order") == ["9", "high", "None", "low", "0", "last"]


def test_progress_is_visible_while_the_task_runs(jobs: ModuleType, start: Start, folder: Path) -> None:
    start()
    result = jobs.progress.delay("progress")
    eventually(lambda: lines(folder / "progress"))
    assert result.state == "PROGRESS"
    assert result.info == {"done": 1}
    (folder / "progress.go").touch()
    assert result.get(timeout=10) == "done"


def test_the_end_of_a_tracked_task_is_not_overwritten_by_its_beginning(jobs: ModuleType, start: Start) -> None:
    start("-c", "2", "--", "task_track_started=true")
    failing = [jobs.fail.delay("soon") for _ in range(100)]
    for result in failing:
        with pytest.raises(ValueError, match="soon"):
            result.get(timeout=10)
    slow = jobs.sleep.delay(60)
    eventually(lambda: slow.state == "STARTED")


def test_started_is_not_written_when_the_outcome_arrives_with_it(
    tmp_path: Path, redis_server: Any, redis_url: str
) -> None:
    with (
        running(tmp_path, "-c", "1", "--", "task_track_started=true", url=redis_url) as (app, worker),
        redis_server.client() as outside,
    ):
        assert app.send_task("process_jobs.add", (1, 1)).get(timeout=10) == 2
        node, (child,) = worker.node, worker.children
        os.kill(child, signal.SIGSTOP)
        eventually(lambda: stands_still(child))
        result = app.send_task("process_jobs.add", (2, 3))
        eventually(lambda: f"{result.id}] received" in worker.output() and sleeps(node))
        os.kill(node, signal.SIGSTOP)
        eventually(lambda: stands_still(node))
        os.kill(child, signal.SIGCONT)
        eventually(lambda: f"{result.id}] succeeded" in worker.output() and sleeps(child))
        with outside.pubsub(ignore_subscribe_messages=False) as states:
            states.subscribe(f"celery-task-meta-{result.id}")
            assert states.get_message(timeout=10)["type"] == "subscribe"
            os.kill(node, signal.SIGCONT)
            assert json.loads(states.get_message(timeout=10)["data"])["status"] == "SUCCESS"


def test_each_task_of_a_backlog_is_logged_as_received_before_its_outcome(jobs: ModuleType, start: Start) -> None:
    results = [jobs.add.delay(n, n) for n in range(100)]
    worker = start()
    for result in results:
        result.get(timeout=10)
    logged = re.findall(
        r"^\[[^]]+: INFO/[^]]+\] Task jobs.add\[(.+)\] (received$|succeeded)", worker.output(), re.MULTILINE
    )
    for result in results:
        assert [word for task_id, word in logged if task_id == result.id] == ["received", "succeeded"]


def test_coroutine_tasks_run(jobs: ModuleType, start: Start) -> None:
    start()
    assert jobs.coroutine.delay(1).get(timeout=10) == 2


def test_the_request_has_the_id_hostname_headers_and_queue(jobs: ModuleType, start: Start) -> None:
    start("-c", "1", "-n", "here@there")
    result = jobs.request_of.apply_async(headers={"trace": "t-1"})
    request = result.get(timeout=10)
    assert request["id"] == result.id
    assert request["hostname"] == "here@there"
    assert request["headers"] == {"trace": "t-1"}
    assert request["queue"] == "celery"
    assert request["redelivered"] is False


def test_a_cancelled_task_never_runs(jobs: ModuleType, start: Start, folder: Path) -> None:
    result = jobs.record.delay("trace", "ran")
    result.revoke()
    for _ in range(3):
        start("-c", "1")
    with pytest.raises(TaskRevokedError):
        result.get(timeout=10)
    assert jobs.add.delay(1, 1).get(timeout=10) == 2
    assert lines(folder / "trace") == []


def test_a_running_task_revoked_without_terminate_finishes_normally(
    jobs: ModuleType, start: Start, folder: Path
) -> None:
    start("-c", "1")
    running, reserved = jobs.hold.delay("trace"), jobs.add.delay(1, 1)
    eventually(lambda: lines(folder / "trace"))
    jobs.app.revoke([running.id, reserved.id])
    with pytest.raises(TaskRevokedError):
        reserved.get(timeout=10)
    assert running.state != "REVOKED"
    jobs.let_go("trace")
    running.get(timeout=10)
    assert (running.state, reserved.state) == ("SUCCESS", "REVOKED")


def test_solo_runs_tasks_one_at_a_time_in_one_process(jobs: ModuleType, start: Start) -> None:
    worker = start("-P", "solo")
    assert worker.children == [worker.solo]
    assert jobs.pid.delay().get(timeout=10) == worker.solo
    assert [jobs.add.delay(n, 1).get(timeout=10) for n in range(20)] == [n + 1 for n in range(20)]
    assert jobs.soft_limited.delay(30).get(timeout=10) == "cleaned up"
    assert worker.stop() == 0


def test_logs_are_json_lines_on_request(jobs: ModuleType, start: Start) -> None:
    worker = start("-c", "1", "--log-json")
    jobs.add.delay(2, 2).get(timeout=10)

    def records() -> list[dict[str, Any]]:
        return [json.loads(line) for line in lines(worker.log) if line.startswith("{")]

    eventually(lambda: any("succeeded" in record.get("message", "") for record in records()))


@pytest.mark.never_rerun
def test_solo_restarts_when_its_node_fails_and_does_not_purge_again(
    jobs: ModuleType, start: Start, folder: Path
) -> None:
    worker = start("-P", "solo", "--purge")
    first = jobs.sleep.delay(1.0, "trace")
    waiting = [jobs.add.delay(n, 1) for n in range(5)]
    eventually(lambda: lines(folder / "trace"))
    solo = worker.solo
    (folder / "celeriac.db-nodes").unlink()
    eventually(lambda: worker.solo not in (0, solo))
    assert [result.get(timeout=15) for result in (first, *waiting)] == [1.0, 1, 2, 3, 4, 5]
    assert worker.process.poll() is None
    assert worker.stop() == 0


@pytest.mark.never_rerun
@pytest.mark.not_macos("solo runs in a child there, so a crash does not end the worker")
def test_a_task_that_kills_a_solo_worker_without_a_launcher_is_a_dead_letter_after_three_workers(
    jobs: ModuleType, start: Start, folder: Path
) -> None:
    result = jobs.kill_self.delay("trace")
    for run in (1, 2, 3):
        # It may be over before anybody has seen that it was ready.
        worker = Worker(folder, "-P", "solo", program=("-c", "import jobs; jobs.app.worker_main()"))
        assert worker.process.wait(30 * SCALE) == -signal.SIGKILL
        assert len(lines(folder / "trace")) == run
    start("-P", "solo")
    with pytest.raises(WorkerLostError):
        result.get(timeout=10)
    assert len(lines(folder / "trace")) == 3


def test_solo_hands_back_what_outlasts_the_grace_period(jobs: ModuleType, start: Start, folder: Path) -> None:
    worker = start("-P", "solo", "--grace", "0.3")
    result = jobs.hold.delay("trace")
    eventually(lambda: lines(folder / "trace"))
    assert worker.stop() == 0
    assert lines(folder / "trace") == ["begin"]
    jobs.let_go("trace")
    start("-P", "solo")
    assert result.get(timeout=10) == "trace"
    with never_rerun():
        assert lines(folder / "trace") == ["begin", "begin", "end"]


@pytest.mark.proof
def test_solo_may_be_stopped_at_any_moment_of_its_start(start: Start) -> None:
    for _ in range(3):
        assert start("-P", "solo").stop() == 0

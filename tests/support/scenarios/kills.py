"""Scenarios that send SIGKILL to any worker process at any moment."""

from __future__ import annotations

import os
import random
import re
import signal
import time
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path

from support.scenarios.stage import Background, Run, Stage
from support.waiting import SCALE, eventually
from support.workers import lines

_LEASE_S = 6.0
_SLACK_S = 5.0
_CRASHES_MAX = 3
_LOST_PROCESS = re.compile(r"\[(?P<task_id>[\w-]+)\] lost its process .* pid: (?P<pid>\d+),")


def random_kills_lose_nothing(stage: Stage, *, tasks: int, kills: int, run_s: float, seed: int) -> None:
    """Kill children, nodes, main processes and whole workers at random under load, and restart them.

    Every task reaches a final state, and an interrupted one restarts within the lease plus a margin. No completion is
    recorded twice, unless the store's inspector has `may_repeat`.
    """
    jobs = stage.jobs
    jobs.noop.delay()
    stage.open_audit_log()
    chance = random.Random(seed)
    for _ in range(2):
        stage.start("-c", "2")
    ids: list[str] = []

    def send(count: int) -> None:
        with jobs.app.batch():
            # Every fortieth task is long enough to reveal an overlap with its own redelivery.
            ids.extend(jobs.trace.delay(run_s if number % 40 else run_s * 40).id for number in range(count))

    def is_over() -> bool:
        """Return whether all kills are done, and keep the queue filled until then."""
        if stage.waiting() < tasks // 10:
            send(tasks // 10)
        return len(stage.kills) >= kills

    def storm() -> None:
        before = sum(worker.process.poll() is None for worker in stage.workers)
        stage.kill_one(chance, ["child", "child", "node", "main", "tree"])
        if sum(worker.process.poll() is None for worker in stage.workers) < before:
            stage.start("-c", "2")

    work_s = tasks * run_s * 2 / 4
    send(tasks)
    background = Background(storm, lambda: chance.uniform(0.2, 1.8) * work_s / kills)
    try:
        eventually(is_over, work_s * 4 + kills * 3 + 60)
    finally:
        background.stop()
    stage.await_final(ids, work_s * 2 + _LEASE_S + _SLACK_S + 20)
    _check_runs(stage, ids)
    stage.assert_never_two_at_a_time()
    stage.assert_sound()


def _check_runs(stage: Stage, ids: Sequence[str]) -> None:
    finals, runs = stage.finals(), stage.runs()
    assert set(runs) == set(ids)
    killed_before_body = _killed_before_body(stage, runs)
    for task_id in ids:
        task_runs = runs[task_id]
        for run, following in pairwise(task_runs):
            _assert_prompt(stage, run, following.at)
        if not stage.inspector.has_audit_log:
            continue
        entries, repeats = finals[task_id], stage.inspector.may_repeat
        final = entries[-1]
        assert len(entries) == 1 or (repeats and len(entries) <= len(task_runs)), entries
        # A crash soon after the first delivery may go uncounted, which allows extra runs.
        starts = len(task_runs) + killed_before_body.count(task_id)
        buried = starts == _CRASHES_MAX or (repeats and starts > _CRASHES_MAX)
        assert final.state == "SUCCESS" or buried, (final, task_runs)
        assert final.at - task_runs[-1].at < (_LEASE_S + _SLACK_S) * SCALE, (final, task_runs)


def _killed_before_body(stage: Stage, runs: Mapping[str, Sequence[Run]]) -> list[str]:
    """Return a task's id for each child that had taken it up, and was killed before the body wrote its first line.

    That counts as a crash, because decoding the arguments can kill a process too. The worker's log is believed only if
    the child was running nothing else, so a crash that is blamed on a task that merely waited still fails the test.
    """
    all_runs = [run for task_runs in runs.values() for run in task_runs]
    busy_pids = {run.pid for run in all_runs if run.ended_at is None}

    task_ids: list[str] = []
    for worker in stage.workers:
        for crash in _LOST_PROCESS.finditer(worker.output()):
            pid = int(crash["pid"])
            has_logged_run = any(run.pid == pid for run in runs.get(crash["task_id"], ()))
            if not has_logged_run and pid not in busy_pids:
                task_ids.append(crash["task_id"])
    return task_ids


def _assert_prompt(stage: Stage, run: Run, again_at: float) -> None:
    """Something was killed after `run` began, and the next run began soon after the last such kill."""
    # Without a state store, a kill while RabbitMQ's message is being copied leaves two, and both run afterwards.
    since = run.at - 0.5 if stage.inspector.has_audit_log else 0.0
    causes = [at for at in stage.kills if since <= at <= again_at]
    assert causes, f"{run} was repeated at {again_at} though nobody was killed"
    assert again_at - max(causes) < (_LEASE_S + _SLACK_S) * SCALE, (run, again_at, max(causes))


def unstarted_tasks_of_the_dead_start_elsewhere(stage: Stage, *, tasks: int, within_s: float, victim: str) -> None:
    """A worker has reserved tasks behind a long one and dies; they start on the other one."""
    jobs = stage.jobs
    first = stage.start("-c", "1", settings=["worker_prefetch_multiplier=64"])
    with jobs.app.batch():
        sent = [jobs.trace.delay(60.0, "long")]
        sent += [jobs.trace.delay() for _ in range(tasks)]
    eventually(lambda: lines(stage.folder / "long"))
    eventually(lambda: stage.count("claimed") > min(tasks, 60) * 0.9)
    assert not lines(stage.folder / "runs")
    stage.start("-c", "1", settings=["worker_prefetch_multiplier=1"])
    reserved = stage.count("claimed")
    died_at = time.time()
    if victim == "tree":
        first.kill_all()
    elif victim == "main":
        stage.kill(first.process.pid)
    else:
        # Stop the main process, or its replacement node could reserve the tasks again.
        os.kill(first.process.pid, signal.SIGSTOP)
        stage.kill(first.node)
    # The long one may now hold the only slot of the second worker; a third one has slots to spare.
    stage.start("-c", "2", settings=["worker_prefetch_multiplier=1"])
    eventually(lambda: len(stage.runs()) >= tasks, within_s)
    assert reserved > 1
    late = [run for task_runs in stage.runs().values() for run in task_runs if run.at - died_at > within_s * SCALE]
    assert not late


def future_tasks_fire_once(stage: Stage, *, tasks: int, kills: int, due_in_s: float) -> None:
    """Kill workers in turn while delayed tasks wait. Each task completes once, and none starts early."""
    jobs = stage.jobs
    jobs.noop.delay()
    stage.open_audit_log()
    ids: dict[str, float] = {}
    due_at = time.time() + due_in_s * SCALE
    for start in range(0, tasks, 1000):
        with jobs.app.batch():
            for number in range(start, min(start + 1000, tasks)):
                eta = due_at + number / tasks
                ids[jobs.trace.apply_async(countdown=eta - time.time()).id] = eta
    stage.start("-c", "2")
    for _ in range(kills):
        # Start the replacement before killing the old worker.
        stage.start("-c", "2")
        old = next(worker for worker in stage.workers if worker.process.poll() is None)
        stage.kills.append(time.time())
        old.kill_all()
    left_s = max(0.0, due_at - time.time())
    stage.await_final(ids, left_s + tasks / 300 + 30)
    runs, finals = stage.runs(), stage.finals()
    assert set(runs) == set(ids)
    assert all(len(finals[task_id]) == 1 for task_id in ids)
    for task_id, task_runs in runs.items():
        assert task_runs[0].at >= ids[task_id] - 0.002, (task_runs, ids[task_id])
        if len(task_runs) > 1:
            assert any(task_runs[0].at - 0.5 <= at <= task_runs[1].at for at in stage.kills), task_runs


def no_child_idles_while_work_waits(
    stage: Stage, *, tasks: int, kills: int, import_s: float, idle_max_s: float, seed: int
) -> None:
    """Every slot keeps working while children that are slow to import are killed at random."""
    jobs = stage.jobs
    chance = random.Random(seed)
    for start in range(0, tasks, 10_000):
        with jobs.app.batch():
            for _ in range(start, min(start + 10_000, tasks)):
                jobs.tick.delay()
    # Started by exec, each child imports the app by itself.
    worker = stage.start(
        "-c",
        "2",
        settings=["worker_start=exec"],
        ready_in_s=20 + import_s,
        environment={"JOBS_IMPORT_S": str(import_s)},
    )
    busy_at: dict[int, tuple[int, float]] = {}
    last_left, moved_at = -1, time.monotonic()
    share = tasks // (kills + 1)
    deadline = time.monotonic() + (tasks / 300 + kills * import_s + 60) * SCALE
    while left := stage.waiting():
        now = time.monotonic()
        assert now < deadline, stage.logs()
        if left != last_left:
            last_left, moved_at = left, now
        assert now - moved_at < idle_max_s * SCALE, f"nothing moved while {left} waited\n{stage.logs()}"
        _watch_children(worker.children, busy_at, now)
        for pid, (_, since) in busy_at.items():
            # A child counts as idle only if the backlog is large enough for all children.
            idles = left > 500 and now - since > idle_max_s * SCALE
            assert not idles, f"child {pid} idles while {left} wait\n{stage.logs()}"
        if tasks - left >= (len(stage.kills) + 1) * share:
            stage.kill_one(chance, ["child"])
        if left < share and len(stage.kills) < kills:
            # The queue is running out before all kills are done, so refill it.
            with jobs.app.batch():
                for _ in range(share):
                    jobs.tick.delay()
            tasks += share
        eventually(lambda at=now: time.monotonic() - at > 0.02)
    assert len(stage.kills) >= kills * 0.8, f"only {len(stage.kills)} kills before the work was done"
    assert stage.count("dead") == 0


def _watch_children(pids: Sequence[int], seen: dict[int, tuple[int, float]], now: float) -> None:
    """Record each live child's CPU time, and when it last changed."""
    for pid in list(seen):
        if pid not in pids:
            del seen[pid]
    for pid in pids:
        ticks = _ticks(pid)
        if pid not in seen or seen[pid][0] != ticks:
            seen[pid] = (ticks, now)


def _ticks(pid: int) -> int:
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
    except OSError:
        return -1
    return int(fields[11]) + int(fields[12])

"""Evaluation of a chaos test. Pure functions without I/O.

Three independent sources are used. The results that a client reads show whether a task is done. The store's audit log
shows how often its completion was recorded. The tasks' own run logs show what ran and when. The test also fails if
these sources contradict each other.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Literal

from msgspec import Struct

from celeriac._core.model.states import READY_STATES, REVOKED, SUCCESS
from celeriac._features.bundles.ledger import BundleCounts
from celeriac_conformance.chaos.tasks import CHARGE, REFUND, SHIP, ChaosTaskRun, OnEndRun

KillKind = Literal["main", "node", "child"]
CRASHES_MAX = 3
"""Default number of crashes after which a task is dead-lettered. A task given up earlier counts as lost."""
_SHOWN = 5
_NEVER = math.inf


class ProcessKill(Struct, frozen=True):
    """The kill of one process."""

    at: float
    kind: KillKind
    pid: int
    main: int
    """Process id of the worker's main process."""


class ClaimInterval(Struct, frozen=True):
    """The period during which a node had a task claimed. `until_at` is infinite if the claim never ended."""

    id: str
    node: int
    from_at: float
    until_at: float = _NEVER


class Completion(Struct, frozen=True):
    """The commit of a final record."""

    id: str
    state: str
    at: float


class FinalResult(Struct, frozen=True):
    """A finished task as a client reads it: its state and the name of the run that produced the result."""

    state: str
    run: str = ""


class BundleEvidence(Struct, frozen=True):
    """A bundle with the ids of its tasks, its counts after the test (None if it does not exist), and its `on_end`."""

    name: str
    ids: Sequence[str]
    counts: BundleCounts | None
    on_end_runs: Sequence[OnEndRun]


class Evidence(Struct, frozen=True):
    """All observations of a chaos test. All timestamps use the same clock."""

    ids: Sequence[str]
    finals: Mapping[str, FinalResult]
    runs: Sequence[ChaosTaskRun]
    kills: Sequence[ProcessKill]
    claims: Sequence[ClaimInterval]
    completions: Sequence[Completion]
    duration_s: float
    waiting: int = 0
    """Number of messages left in the queue after progress stopped."""
    problems: tuple[str, ...] = ()
    """Problems unrelated to individual tasks, such as leftover processes or a damaged database."""
    may_repeat: bool = False
    """Whether repeated completions are allowed, because results are not committed with the acknowledgement."""
    warned: Mapping[str, int] | None = None
    """How often the workers' logs name each task as repeated, or possibly repeated. None if they were not read."""
    keys: Mapping[str, int] = {}
    """The key of each task that must run in order. The ids of a key were sent in ascending order."""
    sent_twice: frozenset[str] = frozenset()
    """The durable tasks that were sent a second time."""
    cancelled: frozenset[str] = frozenset()
    """The durable tasks that were revoked, possibly too late."""
    bundles: Sequence[BundleEvidence] = ()


class Recovery(Struct, frozen=True):
    """The number of tasks that a kill affected, and the time until all of them had restarted or finished."""

    kill: ProcessKill
    tasks: int
    took_s: float


class ChaosReport(Struct, frozen=True):
    """The result of a chaos test."""

    sent: int
    succeeded: int
    lost: int
    doubled: int
    given_up: int
    """Tasks dead-lettered after being killed three times. This is a correct final state."""
    may_repeat: bool
    """Whether `doubled` is acceptable, because results and messages are not in the same store."""
    repeated: int
    """Tasks that started more than once, as tasks interrupted by a kill do."""
    runs_more: int
    kills: dict[str, int]
    kills_felt: int
    """Kills of a process that had unfinished tasks."""
    recovery_p50_s: float | None
    recovery_p99_s: float | None
    recovery_worst_s: float | None
    duration_s: float
    problems: tuple[str, ...]
    """The reasons for failure. Empty if the test passed."""
    out_of_order: int = 0
    """Tasks that were started before an earlier one of their key was over, or that repeated a recorded step."""
    sent_twice: int = 0
    revoked: int = 0
    """Tasks that were cancelled in time, and so ended REVOKED."""
    refunded: int = 0
    wrong_refunds: int = 0
    """Tasks that were revoked after their charge and did not refund it, or that refunded in any other case."""
    bundles: int = 0
    wrong_bundles: int = 0
    """Bundles with wrong counts, or whose `on_end` came never, twice or before one of their tasks had ended."""

    @property
    def passed(self) -> bool:
        """Whether the guarantees held and at least one kill affected a task."""
        return not self.problems


def judge(evidence: Evidence, recovery_max_s: float) -> ChaosReport:
    """Evaluate the evidence. The test fails as inconclusive if no killed process had unfinished tasks."""
    started = _starts(evidence.runs)
    completed = _count(one.id for one in evidence.completions)
    states = {task_id: final.state for task_id, final in evidence.finals.items()}
    revoked = {each for each in evidence.cancelled if states.get(each) == REVOKED}
    unrevoked = [each for each in evidence.ids if each not in revoked]
    lost = [each for each in unrevoked if _is_lost(evidence, each, started.get(each, 0))]
    doubled = [each for each in evidence.ids if completed.get(each, 0) > _completions_max(evidence, each)]
    wrong_refunds = _wrong_refunds(evidence)
    wrong_bundles = _wrong_bundles(evidence)
    succeeded = sum(final.state == SUCCESS for final in evidence.finals.values())
    out_of_order = _out_of_order(evidence)
    took = recoveries(evidence)
    times = sorted(one.took_s for one in took)
    p99 = _percentile(times, 0.99)
    problems = [
        *_format_problem("lost", lost),
        *([] if evidence.may_repeat else _format_problem("completed twice", doubled)),
        *_format_problem("started again without a warning in the log", _silent_repeats(evidence, started)),
        *_format_problem("out of order", out_of_order),
        *_format_problem("wrong refunds", wrong_refunds),
        *_format_problem("wrong bundles", wrong_bundles),
        *_contradictions(evidence, completed),
        *evidence.problems,
    ]
    if evidence.waiting:
        problems.append(f"{evidence.waiting} messages are left in the queue")
    if not took:
        problems.append("nothing is proven: no process that had work was killed; send more tasks, or kill more often")
    if p99 is not None and p99 >= recovery_max_s:
        problems.append(f"recovery p99 is {p99:.2f} s, not below {recovery_max_s:g} s")
    return ChaosReport(
        sent=len(evidence.ids),
        succeeded=succeeded,
        lost=len(lost),
        doubled=len(doubled),
        given_up=len(evidence.finals) - succeeded - len(revoked) - sum(each in evidence.finals for each in lost),
        may_repeat=evidence.may_repeat,
        repeated=sum(count > 1 for count in started.values()),
        runs_more=sum(started.values()) - len(started),
        kills=_count(kill.kind for kill in evidence.kills),
        kills_felt=len(took),
        recovery_p50_s=_percentile(times, 0.5),
        recovery_p99_s=p99,
        recovery_worst_s=times[-1] if times else None,
        duration_s=evidence.duration_s,
        problems=tuple(problems),
        out_of_order=len(out_of_order),
        sent_twice=len(evidence.sent_twice),
        revoked=len(revoked),
        refunded=len({run.id for run in evidence.runs if run.step == REFUND}),
        wrong_refunds=len(wrong_refunds),
        bundles=len(evidence.bundles),
        wrong_bundles=len(wrong_bundles),
    )


def _completions_max(evidence: Evidence, task_id: str) -> int:
    """Return how many final records a task may have.

    A second call is answered with the result of the first, and the sender of a revocation may write REVOKED itself.
    """
    return 1 + (task_id in evidence.sent_twice) + (task_id in evidence.cancelled)


def _wrong_refunds(evidence: Evidence) -> list[str]:
    """Return the tasks whose effects do not fit their end. A step that was killed may have had its effect, or not."""
    begun = {(run.id, run.step) for run in evidence.runs}
    ended = {(run.id, run.step) for run in evidence.runs if run.ended_at is not None}
    wrong: list[str] = []
    for task_id, final in evidence.finals.items():
        if final.state == REVOKED and (task_id, CHARGE) in begun:
            is_right = (task_id, REFUND) in ended and (task_id, SHIP) not in begun
        elif final.state in (REVOKED, SUCCESS):
            is_right = (task_id, REFUND) not in begun
        else:
            continue  # it was given up
        if not is_right:
            wrong.append(task_id)
    return wrong


def _wrong_bundles(evidence: Evidence) -> list[str]:
    """Return the names of the bundles that have broken a promise, each with its first fault."""
    first_ends: dict[str, float] = {}
    for run in evidence.runs:
        if run.ended_at is not None:
            first_ends[run.id] = min(run.ended_at, first_ends.get(run.id, _NEVER))

    faults = {bundle.name: _bundle_fault(evidence, bundle, first_ends) for bundle in evidence.bundles}
    return [f"{name} ({fault})" for name, fault in faults.items() if fault]


def _bundle_fault(evidence: Evidence, bundle: BundleEvidence, first_ends: Mapping[str, float]) -> str:
    """Describe what is wrong with a bundle, or return "". `first_ends` has the time at which each task first returned."""
    runs = bundle.on_end_runs
    if not runs or bundle.counts is None:
        return "on_end never came"

    # Like any task, `on_end` runs again after a kill. It then has the same id, and a worker logs that.
    is_repeat_silent = evidence.warned is not None and len(runs) - 1 > evidence.warned.get(runs[0].id, 0)
    if len({run.id for run in runs}) > 1 or is_repeat_silent:
        return "on_end came twice"

    on_end_at = min(run.started_at for run in runs)
    succeeded = [each for each in bundle.ids if each in evidence.finals and evidence.finals[each].state == SUCCESS]
    if any(first_ends.get(each, _NEVER) > on_end_at for each in succeeded):
        return "on_end came early"

    # A task is counted before its commit. If it is killed in between and then given up, it stays counted as succeeded.
    returned_count = sum(each in first_ends for each in bundle.ids)
    right_counts = [
        BundleCounts(waiting=0, succeeded=count, failed=len(bundle.ids) - count, cancelled=0)
        for count in range(len(succeeded), returned_count + 1)
    ]
    for counts in (bundle.counts, *(run.counts for run in runs)):
        if counts not in right_counts:
            return f"counted {counts}, but {len(succeeded)} of {len(bundle.ids)} succeeded"
    return ""


def _starts(runs: Iterable[ChaosTaskRun]) -> dict[str, int]:
    """Count the starts of each task. Of a durable one, count the first and each repetition of a step."""
    starts: dict[str, int] = {}
    for (task_id, _), count in Counter((run.id, run.step) for run in runs).items():
        starts[task_id] = starts.get(task_id, 1) + count - 1
    return starts


def _count(keys: Iterable[str]) -> dict[str, int]:
    counts: dict[str, int] = {}
    for key in keys:
        counts[key] = counts.get(key, 0) + 1
    return counts


def _format_problem(what: str, ids: Sequence[str]) -> list[str]:
    more = f" and {len(ids) - _SHOWN} more" if len(ids) > _SHOWN else ""
    return [f"{what}: {', '.join(ids[:_SHOWN])}{more}"] if ids else []


def _is_lost(evidence: Evidence, task_id: str, started: int) -> bool:
    """Return whether a task has no final result, or was given up although it cannot have crashed `CRASHES_MAX` times."""
    final = evidence.finals.get(task_id)
    if final is None or final.state not in READY_STATES:
        return True
    if final.state == SUCCESS:
        return False

    # The run logs miss a crash before a task's first line, and one between the steps of a durable task.
    return max(started, _kills_while_claimed(evidence, task_id)) < CRASHES_MAX


def _kills_while_claimed(evidence: Evidence, task_id: str) -> int:
    """Count the kills of a process whose worker had claimed a task."""
    owners = _owners(evidence)
    claims = [claim for claim in evidence.claims if claim.id == task_id]
    count = 0
    for kill in evidence.kills:
        nodes = [claim.node for claim in claims if claim.from_at <= kill.at < claim.until_at]
        count += any(owners.get(node, kill.main) == kill.main for node in nodes)
    return count


def _silent_repeats(evidence: Evidence, started: Mapping[str, int]) -> list[str]:
    """Return the tasks that were started again more often than the logs say."""
    warned = evidence.warned
    return [] if warned is None else [each for each, count in started.items() if count - 1 > warned.get(each, 0)]


def _out_of_order(evidence: Evidence) -> list[str]:
    """Return the tasks that were started before an earlier task of their key was over, or that went back a step."""
    early: set[str] = set()
    busy_until: dict[int | str, float] = {}
    position = attrgetter("id", "step")
    for (task_id, _), group in groupby(sorted(evidence.runs, key=position), position):
        key = evidence.keys.get(task_id, task_id)
        runs = list(group)
        until_at = busy_until.get(key, -_NEVER)
        if any(run.started_at < until_at for run in runs):
            early.add(task_id)
        busy_until[key] = max(until_at, *(run.ended_at or run.started_at for run in runs))
    return sorted(early)


def _contradictions(evidence: Evidence, completed: Mapping[str, int]) -> list[str]:
    """Describe disagreements between the sources, which mean that the measurement or the store is wrong."""
    ended: dict[str, set[str]] = defaultdict(set)
    for run in evidence.runs:
        if run.ended_at is not None:
            ended[run.id].add(run.name)
    unexplained = [
        task_id
        for task_id, final in evidence.finals.items()
        if final.state == SUCCESS and final.run not in ended.get(task_id, ())
    ]
    unseen = [task_id for task_id in evidence.finals if task_id not in completed]
    return [
        *_format_problem("a result that no run has returned", unexplained),
        *_format_problem("a result whose record is missing from the audit log", unseen),
    ]


def _percentile(ordered: Sequence[float], part: float) -> float | None:
    """Return the nearest-rank percentile: always an observed value, and the maximum for small samples."""
    return ordered[max(0, math.ceil(part * len(ordered)) - 1)] if ordered else None


def recoveries(evidence: Evidence) -> list[Recovery]:
    """Return the recovery time for each kill of a process that had unfinished tasks.

    The recovery time is the longest gap, over those tasks, between the kill and the task's next start or final commit.

    A killed child affects the tasks that it had started. A killed node or main process affects all tasks that the
    worker had started or claimed. Two cases are ambiguous and are resolved conservatively, which can only lengthen a
    gap:

    - A claimed task with no logged start may have been queued in the killed child, so a child's kill counts all such
      tasks of its worker.
    - A node that never started a task cannot be attributed to a worker, so its claims count for every kill.
    """
    moments = _Timeline(evidence)
    owners = _owners(evidence)
    found: list[Recovery] = []
    for kill in evidence.kills:
        had = moments.running(kill) | {
            claim.id
            for claim in evidence.claims
            if claim.from_at <= kill.at < claim.until_at and owners.get(claim.node, kill.main) == kill.main
        }
        had -= moments.running_elsewhere(kill)
        gaps = [gap for task_id in had if (gap := moments.gap_s(task_id, kill.at)) is not None]
        if gaps:
            found.append(Recovery(kill, len(gaps), max(gaps)))
    return found


def _owners(evidence: Evidence) -> dict[int, int]:
    """Map each node to its worker's main process, using the runs that started while the node had their task claimed."""
    claims: dict[str, list[ClaimInterval]] = defaultdict(list)
    for claim in evidence.claims:
        claims[claim.id].append(claim)
    owners: dict[int, int] = {}
    for run in evidence.runs:
        for claim in claims.get(run.id, ()):
            if claim.from_at <= run.started_at < claim.until_at:
                owners.setdefault(claim.node, run.main)
    return owners


class _Timeline:
    """Index of when each task started and finished, and in which process it ran."""

    def __init__(self, evidence: Evidence) -> None:
        self._started: dict[str, list[float]] = defaultdict(list)
        self._runs_of_main: dict[int, list[ChaosTaskRun]] = defaultdict(list)
        for run in evidence.runs:
            self._started[run.id].append(run.started_at)
            self._runs_of_main[run.main].append(run)
        for moments in self._started.values():
            moments.sort()
        self._done: dict[str, float] = {}
        for one in evidence.completions:
            self._done.setdefault(one.id, one.at)
        self._died = {kill.pid: kill.at for kill in reversed(evidence.kills)}

    def running(self, kill: ProcessKill) -> set[str]:
        """Return the tasks running in the killed child, or in any child if the node or main process was killed."""
        return {run.id for run in self._open(kill) if kill.kind != "child" or run.pid == kill.pid}

    def running_elsewhere(self, kill: ProcessKill) -> set[str]:
        """Return the tasks running in other children of the same worker, which the kill did not affect."""
        if kill.kind != "child":
            return set()
        return {run.id for run in self._open(kill) if run.pid != kill.pid and self._died.get(run.pid, _NEVER) > kill.at}

    def _open(self, kill: ProcessKill) -> list[ChaosTaskRun]:
        return [
            run
            for run in self._runs_of_main.get(kill.main, ())
            if run.started_at <= kill.at and (run.ended_at is None or run.ended_at > kill.at)
        ]

    def gap_s(self, task_id: str, at: float) -> float | None:
        """Return the seconds from `at` to the task's next start or completion, or None if it was already done."""
        done_at = self._done.get(task_id, _NEVER)
        if done_at <= at:
            return None
        started = self._started.get(task_id, [])
        index = bisect_left(started, at)
        again_at = started[index] if index < len(started) else _NEVER
        return min(done_at, again_at) - at

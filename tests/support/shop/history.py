"""Reading a history.

These are the actions in it:

- Of tasks: ``work`` on a part, which ends as ``done`` or ``refused``, or never if it is stopped. The steps ``open``,
  ``fallback`` and ``close`` are work too, and so is each undo, such as ``undo charge``. ``wait`` comes just before a wait
  with a timeout, and ``timeout`` after it has run out. A body writes ``catch`` when it handles an error, and ``leave`` when
  it has left a block without one. Each replay writes those three again. ``callback`` has the subject ``link`` or
  ``link_error``, and ``run`` is the start of a body that takes its parts in another order.
- Of clients: ``send``, ``resend``, ``approve``, ``cancel``, ``terminate`` and ``unschedule``. A send ends as ``in doubt`` if its error
  says that the broker may have it. ``see`` is written whenever a job's state has changed, and ``list`` says whether a
  schedule is ``present`` or ``absent``. ``define`` stands in place of a send if the definition of the job's task is refused.
- A client's ``transaction`` has one of these actions as its subject, and ends as ``done`` or ``rolled back``. The action
  itself begins just before the commit, because it must have no effect until then. After a rollback it is missing.
- Of the operator: ``retry``, ``delete`` and ``discard`` by a filter, which end as ``missed`` if they change nothing.
  A ``retry`` that has a job is by its id. With the subject ``from step``, it lets the job wait again after a timeout.
- Of the world: ``deploy``, ``downtime``, ``kill``, ``calm`` after the last incident, the ``repair`` of the provider, and
  ``rest`` when nothing runs any more. A ``failover`` lasts from a server's fault until the others have taken over.
  ``expire`` begins the days after which the ``results``, or also the ``failures``, are gone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

from support.apps.promise_jobs import CLOSE_STEP, FALLBACK_STEP, OPEN_STEP, Entry, Job, undo_of

FINAL_STATES = ("SUCCESS", "FAILURE", "REVOKED")
_STEPS_AROUND_PARTS = (OPEN_STEP, FALLBACK_STEP, CLOSE_STEP)
_LINES_MAX = 60
_ERROR_CHARS_MAX = 160


@dataclass
class Operation:
    """The two entries of an operation. `began` and `ended` are their positions, which give an order even at equal times.

    Work that was stopped had no effect, so it counts as having ended where it began.
    """

    action: str
    job: str
    subject: str
    tenant: str
    processes: tuple[int, ...]
    is_marked: bool
    error: str
    began: int
    began_at_s: float
    ended: int = 0
    ended_at_s: float = 0.0
    outcome: str | None = None


class History:
    """The operations of one play.

    Args:
        entries: In the order in which they were written.
        lag_s: How long a worker may take to store the outcome of work that has ended, or to learn of a revocation.
    """

    def __init__(self, entries: Iterable[Entry], lag_s: float) -> None:
        self.lag_s = lag_s
        self.jobs: dict[str, Job] = {}
        """What was asked for, by the name of each job and of each periodic run."""

        operations: dict[str, Operation] = {}
        for position, entry in enumerate(entries):
            operation = operations.setdefault(entry.operation_id, _operation_of(entry, position))
            operation.ended = position
            operation.ended_at_s = entry.at_s
            operation.outcome = entry.outcome
            if entry.job:
                self.jobs[entry.job] = entry.request or self.jobs[entry.job.partition("/")[0]]

        self.operations = [operation for operation in operations.values() if operation.outcome != "missed"]

    def of(self, name: str, *actions: str) -> list[Operation]:
        """Return the operations with these actions that concern a job: its own, its tenant's, and those of everyone."""
        tenant = self.jobs[name].tenant
        return [
            operation
            for operation in self.operations
            if operation.action in actions and operation.job in {"", name} and operation.tenant in {"", tenant}
        ]

    def work(self, name: str) -> list[Operation]:
        """Return the work on a job's parts."""
        return [work for work in self.forward_work(name) if work.subject not in _STEPS_AROUND_PARTS]

    def forward_work(self, name: str) -> list[Operation]:
        """Return all work of a job that is no undo."""
        return [work for work in self.of(name, "work") if not work.subject.startswith(undo_of(""))]

    def undos(self, name: str) -> list[Operation]:
        return [work for work in self.of(name, "work") if work.subject.startswith(undo_of(""))]

    def work_on(self, name: str, *subjects: str) -> list[Operation]:
        return [work for work in self.of(name, "work") if work.subject in subjects]

    def parts_done(self, name: str, before: float = float("inf")) -> set[str]:
        return {work.subject for work in self.of(name, "work") if work.outcome == "done" and work.ended < before}

    def state(self, name: str, before: float = float("inf")) -> str | None:
        """Return the last state that the client has seen, or None if the job has no client."""
        states = [seen.subject for seen in self.of(name, "see") if seen.began < before]
        return states[-1] if states else None

    def between(self, name: str, action: str, first: int, last: int) -> list[Operation]:
        """Return those of `of` that may have had their effect between two positions."""
        return [operation for operation in self.of(name, action) if operation.ended > first and operation.began < last]

    def has_begun(self, name: str, *actions: str, before: int) -> bool:
        """Return whether one of `of` has begun before a position."""
        return any(operation.began < before for operation in self.of(name, *actions))

    def with_same_key(self, name: str) -> list[str]:
        """Return the other jobs of the same kind, features and tenant."""
        job = self.jobs[name]
        return [
            other_name
            for other_name, other in self.jobs.items()
            if other_name != name and _key_of(other) == _key_of(job)
        ]

    def describe(self, names: Collection[str], until: float = float("inf")) -> str:
        """Return the requests of some jobs, and the last operations that concern them up to a position."""
        actions = {operation.action for operation in self.operations}
        operations = {operation.began: operation for name in names for operation in self.of(name, *actions)}
        lines = [self._line_of(operations[position]) for position in sorted(operations) if position <= until]
        return "\n".join([*(f"  {self.jobs[name]}" for name in names), *lines[-_LINES_MAX:]])

    def _line_of(self, operation: Operation) -> str:
        origin_s = self.operations[0].began_at_s
        words = [
            operation.job,
            operation.action,
            operation.subject,
            operation.tenant,
            operation.error[:_ERROR_CHARS_MAX],
        ]
        if operation.outcome != "done":
            words.append(f"({operation.outcome or 'stopped'})")
        if operation.is_marked:
            words.append("(marked)")
        if operation.processes:
            words.append(f"pid {' '.join(map(str, operation.processes))}")

        times = f"{operation.began_at_s - origin_s:7.2f} {operation.ended_at_s - origin_s:7.2f}"
        return f"{times}  {' '.join(filter(None, words))}"


def _key_of(job: Job) -> tuple[object, ...]:
    return job.kind, job.features, job.tenant


def _operation_of(entry: Entry, position: int) -> Operation:
    return Operation(
        action=entry.action,
        job=entry.job,
        subject=entry.subject,
        tenant=entry.tenant,
        processes=entry.processes,
        is_marked=entry.is_marked,
        error=entry.error,
        began=position,
        began_at_s=entry.at_s,
    )

"""Following a failure to the task that has raised it.

The error of a job is often not its own. A member of a call fails, the call raises that error or a `ChordError` that
names only an id, and the job fails with it, perhaps after an undo. An operator needs the member: its name, its
arguments and its traceback.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import ChordError, WaitTimeout
from celeriac._core.model.states import FAILURE
from celeriac._features.durable.journals.views import JournalEntry, JournalView, find_journal
from celeriac.operations.timeline.frames import application_frames
from celeriac.operations.timeline.members import CallMembers, MemberReader, MemberTask
from celeriac.operations.timeline.model import Failure

_NESTING_MAX = 10
"""Tasks with fixed ids can call each other in a circle."""
_CLASS_NAME = re.compile(r"(?:[\w<>]+\.)*(\w+)")
"""Begins both ``shop.errors.Declined: no funds`` and ``Declined('no funds')``."""


class CauseFinder:
    """Finds the origin of one failure.

    Args:
        app: The app whose state store has the journals.
        members: Reads the members of calls.
        arguments_of: Returns the arguments of a task as text, or None if they are not known.
    """

    def __init__(self, app: AppLike, members: MemberReader, arguments_of: Callable[[MemberTask], str | None]) -> None:
        self._app = app
        self._members = members
        self._arguments_of = arguments_of

    def failure_of(
        self,
        task: MemberTask,
        journal: JournalView | None,
        known_calls: dict[str, CallMembers],
        other_count: int = 0,
    ) -> Failure:
        """Return the failure of a task, or that of the member whose error it has passed on.

        Args:
            task: The task that has failed.
            journal: Its journal, if it is durable.
            known_calls: The members of its calls that have been read already.
            other_count: How many other tasks of its workflow have failed.
        """
        step_names: list[str] = []
        cleanup_steps: Sequence[str] = ()

        while journal is not None and len(step_names) < _NESTING_MAX:
            step = failed_step(journal, task.text or "")
            if step is None:
                break
            if not step_names and not step.has_failed:
                cleanup_steps = [later.name for later in journal.steps if later.started_at > step.started_at]
            step_names.append(step.name)

            call = self._members_of(task, journal, step, known_calls)
            if call is None or not _has_passed_on(task, call):
                break
            task = call.first[0]
            other_count += call.states[FAILURE] - 1
            journal = find_journal(self._app, task.id, with_texts=True)
            known_calls = {}

        return Failure(
            error=task.text or "The error is not known, because the result is not stored or cannot be decoded here.",
            at=task.ended_at,
            task_id=task.id,
            task=task.name,
            arguments=self._arguments_of(task),
            steps=step_names,
            frames=application_frames(task.traceback or "", task.name),
            traceback=task.traceback,
            other_count=other_count,
            cleanup_steps=cleanup_steps,
        )

    def _members_of(
        self, task: MemberTask, journal: JournalView, step: JournalEntry, known_calls: dict[str, CallMembers]
    ) -> CallMembers | None:
        if step.kind != "call":
            return None
        if step.name in known_calls:
            return known_calls[step.name]
        return self._members.of_calls(task.id, task.root_id, journal.calls, [step.name], limit=1)[step.name]


def failed_step(journal: JournalView, error: str) -> JournalEntry | None:
    """Return the durable call whose error has failed a task, or None if the body has raised an error of its own.

    A body that catches an error, cleans up and raises it again has recorded that call for good, and has made only the
    calls of its handler since.
    """
    for step in reversed(journal.steps):
        if step.has_failed:
            return step

    last = next((step for step in reversed(journal.steps) if not step.is_in_handler), None)
    if last is None:
        return None
    if last.outcome == "timeout":
        return last if _class_name(error) == WaitTimeout.__name__ else None

    recorded_class = _class_name(last.text or "")
    is_same_error = recorded_class in {_class_name(error), ""}  # the text of a hidden error has no class
    return last if last.outcome == "error" and is_same_error else None


def _has_passed_on(caller: MemberTask, call: CallMembers) -> bool:
    """Return whether a task has failed with the error of a member, and not with one that it has raised instead."""
    if not call.first or call.first[0].state != FAILURE:
        return False
    return _class_name(caller.text or "") in {ChordError.__name__, _class_name(call.first[0].text or "")}


def _class_name(error: str) -> str:
    found = _CLASS_NAME.match(error)
    return "" if found is None else found[1]

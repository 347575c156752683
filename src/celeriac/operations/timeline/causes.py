"""Following a failure to the task that has raised it.

The error of a workflow is often not its own. A member of a call fails, the call raises that error or a `ChordError` that
names only an id, and the workflow fails with it, perhaps after an undo. An operator needs the member: its name, its
arguments and its traceback.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import ChordError, WaitTimeout
from celeriac._core.model.states import FAILURE
from celeriac._features.durable.journals.views import JournalEntry, JournalView, find_journal
from celeriac._features.durable.rules.entry_keys import is_on_path
from celeriac.operations.timeline.frames import application_frames
from celeriac.operations.timeline.members import CallMembers, MemberReader, MemberTask
from celeriac.operations.timeline.model import Failure, Remedy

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
        later_steps: list[str] = []
        remedy: Remedy = "retry"
        retry_task_id = ""
        retry_step = ""

        # Each iteration finds the step that has failed `task`. If that is a call whose error the task has passed on, the
        # failed member becomes `task`.
        while journal is not None and len(step_names) < _NESTING_MAX:
            step, call = self._failed_step(task, journal, known_calls)
            if step is None:
                break

            # A plain retry would only replay a timeout, or an error that the body has caught and is recorded for good.
            # The task has to be retried from this step. If it has run further steps, which may have undone its work,
            # the workflow has to be sent again instead.
            if not step.has_failed or step.outcome == "timeout":
                later_steps += [later.name for later in _steps_after(step, journal)]
                remedy = "send_again" if later_steps else "retry_from_step"
                if not retry_step:
                    retry_task_id = task.id
                    retry_step = step.name
            step_names.append(step.name)

            if call is None or not _has_passed_on(task, call):
                break
            # `call.first` begins with the member that has failed last.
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
            remedy=remedy,
            later_steps=later_steps,
            retry_task_id=retry_task_id,
            retry_step=retry_step,
        )

    def _failed_step(
        self, task: MemberTask, journal: JournalView, known_calls: dict[str, CallMembers]
    ) -> tuple[JournalEntry | None, CallMembers | None]:
        """Return the step whose error has failed a task and, if the step is a call, its members.

        Both are None if the task's body has raised an error of its own.
        """
        step = next((each for each in reversed(journal.steps) if each.has_failed), None)
        if step is not None:
            return step, self._members_of(task, journal, step, known_calls)

        # The body may have caught an error, made further calls, and then raised it again or raised another in its place.
        step = next((each for each in reversed(journal.steps) if _has_recorded_error(each)), None)
        if step is None:
            return None, None

        call = self._members_of(task, journal, step, known_calls)
        later = _steps_after(step, journal)
        has_ended_in_handler = step.outcome != "value" and bool(later) and all(each.is_in_handler for each in later)
        has_raised_again = _has_raised_again(task, step) or (call is not None and _has_passed_on(task, call))
        if has_ended_in_handler or has_raised_again:
            return step, call
        return None, None

    def _members_of(
        self, task: MemberTask, journal: JournalView, step: JournalEntry, known_calls: dict[str, CallMembers]
    ) -> CallMembers | None:
        if step.kind != "call":
            return None
        if step.name in known_calls:
            return known_calls[step.name]
        return self._members.of_calls(task.id, task.root_id, journal.calls, [step.name], limit=1)[step.name]


def _steps_after(step: JournalEntry, journal: JournalView) -> list[JournalEntry]:
    """Return the calls that the body has made after a step. An undo is none of them."""
    return [each for each in journal.steps if each.started_at > step.started_at and is_on_path(each.name)]


def _has_recorded_error(step: JournalEntry) -> bool:
    return step.outcome in {"error", "timeout"} or bool(step.failures)


def _has_raised_again(task: MemberTask, step: JournalEntry) -> bool:
    """Return whether a task has failed with an error of the class that a step has recorded."""
    own_class = _class_name(task.text or "")
    if step.outcome == "timeout":
        return own_class == WaitTimeout.__name__
    return step.outcome == "error" and own_class == _class_name(step.text or "")


def _has_passed_on(caller: MemberTask, call: CallMembers) -> bool:
    """Return whether a task has failed with the error of a member, and not with one that it has raised instead."""
    if not call.first or call.first[0].state != FAILURE:
        return False
    return _class_name(caller.text or "") in {ChordError.__name__, _class_name(call.first[0].text or "")}


def _class_name(error: str) -> str:
    found = _CLASS_NAME.match(error)
    return "" if found is None else found[1]

"""The failed steps of a workflow according to the broker, which knows them before the task history does.

The broker keeps the message of a failed task as a letter, but cannot look letters up by workflow. So this module
reads a bounded number of failures, and tests each for membership.

The ids that Celeriac generates for one workflow are sequential, and so belong to one block. A step with such an id is
recognized by that alone. For any other step, the message is decoded to find the end of its workflow.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import chain, islice

from msgspec import Struct

from celeriac._core.model.errors import DecodeError
from celeriac._core.model.ids import created_at
from celeriac._core.model.message import DeadLetter, Message
from celeriac._core.model.states import FAILURE
from celeriac._core.model.workflows.derived_ids import block_of, in_same_block, is_derived
from celeriac._core.monitoring.history.steps import following_steps, workflow_position_of
from celeriac._core.monitoring.history.workflows import WorkflowRecord
from celeriac.operations.connections import Connections
from celeriac.operations.failed.selection import letter_pages
from celeriac.operations.failed.uncommitted import await_commits
from celeriac.operations.messages import canvas_position_of, head_of, request_of
from celeriac.operations.workflows.graph import FailedStep, letter_step
from celeriac.result.diagnosis import data_formats

_PAGES_MAX = 10
"""How many pages of the failures since a workflow was sent are searched for its sequential ids."""
_CLOCK_SKEW_S = 60.0
_RECENT_S = 300.0
_RECENT_MAX = 500
"""Steps with other ids are searched among the newest failures. The history has the older ones."""
_THOROUGH_MAX = 3000
_UNCOMMITTED = "it has failed, but its worker has not committed that; it runs again if the worker is lost"


class FailedMessage(Struct, frozen=True):
    """A failed step whose message is kept or, without `FailedStep.can_retry`, is still claimed."""

    step: FailedStep
    message: Message


def find_failed_messages(
    connections: Connections, task_id: str, record: WorkflowRecord | None, *, is_thorough: bool
) -> dict[str, FailedMessage]:
    """Return the failed steps in the workflow of a task or a group, by id.

    Args:
        connections: The app's servers.
        task_id: The task or the group.
        record: That of its workflow, if the task history has one.
        is_thorough: Whether to test as many failures for membership as a page of the list of workflows examines.
    """
    workflow = _Membership(connections, task_id, end_id="" if record is None else record.end_id)
    uncommitted = await_commits(connections, workflow.contains)
    newest = [*islice(_newest_failures(connections), _THOROUGH_MAX)] if is_thorough else _recent(connections)
    letters = {each.message.id: each for each in reversed(newest) if workflow.contains(each.message)}
    letters |= {each.message.id: each for each in _of_same_block(connections, task_id)}
    found = {message.id: FailedMessage(_uncommitted_step(message), message) for message in uncommitted}
    for step_id, letter in letters.items():
        if not letter.parked:
            found[step_id] = FailedMessage(letter_step(letter), letter.message)
    return found


def _of_same_block(connections: Connections, task_id: str) -> Iterator[DeadLetter]:
    """Yield the failures of the other tasks in the sequence of an id, oldest first."""
    if is_derived(task_id):
        pages = islice(_pages_since(connections, created_at(task_id), oldest_first=True), _PAGES_MAX)
        for letter in chain.from_iterable(pages):
            if letter.message.id != task_id and in_same_block(letter.message.id, task_id):
                yield letter


def _newest_failures(connections: Connections, sent_at: float | None = None) -> Iterator[DeadLetter]:
    return chain.from_iterable(_pages_since(connections, sent_at, oldest_first=False))


def _pages_since(
    connections: Connections, sent_at: float | None, *, oldest_first: bool
) -> Iterator[Sequence[DeadLetter]]:
    """Yield the pages of the failures since a workflow was sent. None stands for any time."""
    store = connections.broker().failures
    if store is not None:
        since_at = None if sent_at is None else sent_at - _CLOCK_SKEW_S
        yield from letter_pages(store, since_at=since_at, oldest_first=oldest_first)


def failed_steps_of(connections: Connections, end_ids: Collection[str]) -> dict[str, list[DeadLetter]]:
    """Return the kept failures of the canvases with these ids, the newest first. A canvas without any is left out."""
    if not end_ids:
        return {}

    wanted_ids = set(end_ids)
    sent_at = min(created_at(end_id) or 0.0 for end_id in wanted_ids)
    found: dict[str, list[DeadLetter]] = {}
    for letter in _newest_failures(connections, sent_at or None):
        position = canvas_position_of(connections.app, letter.message)
        if position is not None and position.end_id in wanted_ids:
            found.setdefault(position.end_id, []).append(letter)
    return found


def _recent(connections: Connections) -> Sequence[DeadLetter]:
    store = connections.broker().failures
    return () if store is None else store.page(limit=_RECENT_MAX, since_at=time.time() - _RECENT_S).letters


def _uncommitted_step(message: Message) -> FailedStep:
    head = head_of(message)
    name = head.shadow or head.task
    return FailedStep(id=head.id, name=name, state=FAILURE, error=_UNCOMMITTED, failed_at=time.time(), can_retry=False)


class _Membership:
    """Decides whether a message is in the workflow of a task or a group."""

    def __init__(self, connections: Connections, task_id: str, end_id: str) -> None:
        self._task_id = task_id
        self._formats = data_formats(connections.app)
        # If the end is not known, the task's own kept message may name it.
        own = None if end_id else connections.letter(task_id)
        if own is not None:
            position = workflow_position_of(head_of(own.message), request_of(own.message, self._formats))
            end_id = "" if position is None else position.end_id
        self._blocks = {block_of(task_id), block_of(end_id or task_id)}
        """The blocks of the task's id and of its workflow's end. An id that is not sequential is its own block."""

    def contains(self, message: Message) -> bool:
        head = head_of(message)
        if block_of(head.id) in self._blocks or head.group == self._task_id:
            return True
        if not (head.linked or head.group):
            return False

        request = request_of(message, self._formats)
        if request is None:
            return False
        position = workflow_position_of(head, request)
        if position is not None and block_of(position.end_id) in self._blocks:
            return True
        with suppress(DecodeError):  # its signatures are malformed
            return any(step.id == self._task_id for step in following_steps(request))
        return False

"""Failures that a caller can see before the broker has kept them.

A worker counts a member in its chord, and commits the member's outcome afterwards. Meanwhile another process may
complete the chord and commit the failure of its body. A separate result store is also written before the broker. In
both cases `get` raises while the message of a failed task is still claimed, so operations wait for its commit.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from celeriac._core.execution.chords import ChordPosition
from celeriac._core.model.errors import AccessDenied, BackendError, DecodeError, ImproperlyConfigured
from celeriac._core.model.message import CountLimits, DeadLetter, Message
from celeriac._core.model.states import FAILURE, READY_STATES
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.runtime.batches import batched
from celeriac.operations.connections import Connections
from celeriac.operations.messages import chord_positions, head_of, request_of

COMMIT_WAIT_S = 2.0
"""The longest wait for a worker's commit. A live worker needs milliseconds, and a lost one never commits."""
_CLAIMED_MAX = 1000
"""The claimed messages that are read for each queue."""
_BATCH_SIZE = 500


def await_commits(connections: Connections, is_wanted: Callable[[Message], bool] | None = None) -> Sequence[Message]:
    """Wait until the tasks that are known to have failed are committed. Those that fail meanwhile are not waited for.

    Args:
        connections: The app's servers.
        is_wanted: Selects the tasks to wait for. None selects all that a chord has counted as failures.

    Returns:
        The messages that are still not committed after `COMMIT_WAIT_S`.
    """
    claimed = [message for message in _claimed(connections) if is_wanted is None or is_wanted(message)]
    # Stored results are considered only if the caller has selected tasks. A stored failure may be from an earlier call
    # with the same id as a running task, and waiting for that task must not delay unrelated operations.
    reads_results = is_wanted is not None
    uncommitted = _failed_among(connections, claimed, reads_results=reads_results)
    backoff = Backoff(0.002, 0.05)
    ends_at = time.monotonic() + COMMIT_WAIT_S
    while uncommitted and time.monotonic() < ends_at:
        time.sleep(backoff.next_delay())
        claimed_ids = {message.id for message in _claimed(connections)}
        uncommitted = [message for message in uncommitted if message.id in claimed_ids]
    return uncommitted


def await_results(connections: Connections, letters: Sequence[DeadLetter]) -> None:
    """Wait until the results of recent failures are stored, if the failures are kept in the state store.

    There a failure can be visible before its result is written. A retry resets the result to PENDING, and a result that
    arrived after the reset would undo it.
    """
    store = connections.broker().failures
    is_in_state_store = store is not None and not store.is_in_broker
    stores_results = connections.results().shares_results()
    if not (is_in_state_store and stores_results):
        return

    since_at = time.time() - COMMIT_WAIT_S
    recent = [each.message for each in letters if each.failed and each.buried_at > since_at]
    ids = [message.id for message in recent if not head_of(message).ignore_result]

    backoff = Backoff(0.002, 0.05)
    ends_at = time.monotonic() + COMMIT_WAIT_S
    while time.monotonic() < ends_at:
        if all(record is not None and record.state in READY_STATES for record in connections.records(ids)):
            return
        time.sleep(backoff.next_delay())


def _claimed(connections: Connections) -> Iterator[Message]:
    broker = connections.broker()
    if broker.admin is None or not broker.facts.admin_sees_all:
        return

    with suppress(AccessDenied):  # a user who may not read every queue can still list what is kept, without the wait
        # Counting up to 1 is enough to find the queues that have a claimed message.
        for depth in broker.admin.depth_up_to((), CountLimits(claimed=1)):
            if depth.claimed or depth.is_estimate:
                for view in broker.admin.peek(depth.queue, _CLAIMED_MAX, "claimed"):
                    yield view.message


def _failed_among(connections: Connections, claimed: Sequence[Message], *, reads_results: bool) -> list[Message]:
    """Return the claimed messages whose failures the result store already has."""
    failed_ids: set[str] = set()
    with suppress(BackendError, ImproperlyConfigured):  # kept failures can be listed and deleted without a result store
        failed_ids |= _counted_as_failed(connections, claimed)
        if claimed and reads_results and _has_separate_results(connections):
            records = connections.records([message.id for message in claimed])
            failed_ids |= {record.id for record in records if record is not None and record.state == FAILURE}
    return [message for message in claimed if message.id in failed_ids]


def _has_separate_results(connections: Connections) -> bool:
    facts = connections.results().facts()
    return facts is not None and facts.store_id != connections.broker().facts.store_id


def _counted_as_failed(connections: Connections, messages: Sequence[Message]) -> set[str]:
    """Return the ids of the tasks whose failures a chord has counted, with one request for each chord."""
    members: defaultdict[str, list[tuple[ChordPosition, str]]] = defaultdict(list)
    for message in messages:
        for position in _positions_of(connections, message):
            members[position.group_id].append((position, message.id))
    if not members or not connections.results().has_chord_store():
        return set()

    store = connections.results().chord_store()
    failed_ids: set[str] = set()
    for group_id, of_chord in members.items():
        for some in batched(of_chord, _BATCH_SIZE):
            indexes = {position.task_id: position.index for position, _ in some}
            # The dry run only reads which of these tasks the chord has counted as failures.
            counted = store.withdraw_failures(group_id, indexes, dry_run=True)
            if counted is not None:
                failed_ids.update(task_id for position, task_id in some if position.task_id in counted.failed_ids)
    return failed_ids


def _positions_of(connections: Connections, message: Message) -> Iterator[ChordPosition]:
    """Yield where chords count the failure of a task: its own position, and those of the rest of its chain."""
    request = request_of(message, connections.message_formats()) if head_of(message).linked else None
    if request is not None:
        with suppress(DecodeError):  # a worker cannot follow these links either
            yield from chord_positions(request)

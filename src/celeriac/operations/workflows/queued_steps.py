"""Finding the messages of some canvases, or of many tasks, in the queues.

A broker cannot look messages up by workflow or by id, so every queue is read to its end. That is too slow for a page, and is
done only before an action that must not miss a step.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import islice

from celeriac._core.model.message import CountLimits, Message
from celeriac._core.model.workflows.derived_ids import block_of
from celeriac.operations.bulk import PAGE_SIZE
from celeriac.operations.connections import Connections
from celeriac.operations.messages import LISTED_MAX, canvas_position_of

_SCANNED_MAX = 100_000


def queued_steps(connections: Connections, canvas_ids: Collection[str]) -> Iterator[Message]:
    """Yield the ready, delayed and claimed messages of some canvases. There are none if the broker cannot be searched."""
    if not canvas_ids or connections.broker().backlog is None:
        return

    # The end that a message names may be that of a member of the final group, whose id is in the same block.
    blocks = set(map(block_of, canvas_ids))
    for message in _all_messages(connections):
        position = canvas_position_of(connections.app, message)
        if position is not None and block_of(position.end_id or message.id) in blocks:
            yield message


def queued_ids(connections: Connections, ids: Collection[str]) -> set[str]:
    """Return those of some ids that have a message among the first 100,000, if the broker can be searched."""
    if connections.broker().backlog is None:
        return set()

    missing_ids = set(ids)
    for message in islice(_all_messages(connections), _SCANNED_MAX):
        missing_ids.discard(message.id)
        if not missing_ids:
            break
    return set(ids) - missing_ids


def _all_messages(connections: Connections) -> Iterator[Message]:
    admin = connections.admin()
    for depth in admin.depth_up_to((), CountLimits.each(1)):
        cursor = None
        while True:
            page = connections.backlog().scan(depth.queue, None, cursor, PAGE_SIZE)
            yield from (view.message for view in page.messages)
            if (cursor := page.cursor) is None:
                break

        # These come last, because a worker may claim a message before the scan has reached it.
        yield from (view.message for view in admin.peek(depth.queue, LISTED_MAX, "claimed"))

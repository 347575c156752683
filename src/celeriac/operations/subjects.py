"""The rows of a plan for messages and for bare ids, and the bounded search of the queues that finds their calls."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from celeriac._core.model.message import CountLimits, Message
from celeriac.operations.bulk import PAGE_SIZE, PlanRow
from celeriac.operations.connections import Connections
from celeriac.operations.messages import describe_message
from celeriac.operations.task_state import begun_journals

READ_MAX = 10_000
"""How many delayed messages of one queue a `QueueSearch` reads, and how many ready ones."""
_TEXT_CHARS_MAX = 200


def shortened(text: str) -> str:
    """Return as much of some arguments or of an error as a row has."""
    return text if len(text) <= _TEXT_CHARS_MAX else f"{text[:_TEXT_CHARS_MAX]}..."


def row_of_message(connections: Connections, message: Message, effect: str = "") -> PlanRow:
    """Return the row of a call, without its hidden arguments."""
    call = describe_message(connections.app, message)
    arguments = connections.search(None).with_names(call.task, call.args, call.kwargs)
    return PlanRow(call.id, call.name, shortened(arguments), effect)


def rows_of_ids(connections: Connections, ids: Collection[str]) -> dict[str, PlanRow]:
    """Return the rows of those tasks that have a journal, a kept failure, or a message that a `QueueSearch` finds."""
    if not ids:
        return {}

    journals = begun_journals(connections.app, [*ids])
    # The first message of a wait is the one with which the task will go on, so it has the task's own arguments.
    messages = {task_id: each.wait.messages[0] for task_id, each in journals.items() if each.wait is not None}
    letters = connections.letters([each for each in ids if each not in messages])
    messages |= {task_id: letter.message for task_id, letter in letters.items()}

    missing_ids = set(ids) - messages.keys()
    for message in QueueSearch(connections).messages() if missing_ids else ():
        if message.id in missing_ids:
            messages[message.id] = message
            missing_ids.remove(message.id)
            if not missing_ids:
                break

    rows = {task_id: PlanRow(task_id, journal.task) for task_id, journal in journals.items()}
    return rows | {task_id: row_of_message(connections, message) for task_id, message in messages.items()}


class QueueSearch:
    """One reading of the front of every queue, whose cost does not grow with the length of the queues."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self.is_complete = connections.broker().backlog is not None
        """Whether `messages` has left nothing out so far."""

    def messages(self) -> Iterator[Message]:
        """Yield the delayed, the ready and the claimed messages. There are none if the broker cannot be searched."""
        backlog = self._connections.broker().backlog
        if backlog is None:
            return

        admin = self._connections.admin()
        for depth in admin.depth_up_to((), CountLimits.each(1)):
            for state in ("delayed", "ready"):
                cursor = None
                for _ in range(READ_MAX // PAGE_SIZE):
                    page = backlog.scan(depth.queue, state, cursor, PAGE_SIZE)
                    yield from (view.message for view in page.messages)
                    if (cursor := page.cursor) is None:
                        break
                self.is_complete &= cursor is None

            # These come last, because a worker may claim a message before the scan has reached it.
            yield from (view.message for view in admin.peek(depth.queue, READ_MAX, "claimed"))

"""The rows of a plan for messages and for bare ids, and the bounded search of the queues that finds their calls."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import chain, product

from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.marks.cancel_scope import revocable_ids, revoked_among
from celeriac._core.model.message import CountLimits, Message, WaitingState
from celeriac._features.durable.journals.messages import DurableMessages, is_continuation
from celeriac.operations.bulk import PAGE_SIZE, PlanRow
from celeriac.operations.connections import Connections
from celeriac.operations.messages import describe_message
from celeriac.operations.task_state import begun_journals
from celeriac.operations.undos import begun_tasks

READ_MAX = 10_000
"""How many delayed messages of one queue a `QueueSearch` reads, and how many ready ones."""
_SOUGHT_MAX = 50
"""As many tasks as an operator can check on one page of the console."""
_STATES: tuple[WaitingState, ...] = ("delayed", "ready")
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

    rows = {task_id: PlanRow(task_id, each.task) for task_id, each in begun_journals(connections.app, [*ids]).items()}
    return rows | {
        task_id: row_of_message(connections, each) for task_id, each in find_messages(connections, ids).items()
    }


def find_messages(connections: Connections, ids: Collection[str]) -> dict[str, Message]:
    """Return the messages of those tasks that wait, run or have a kept failure, as far as a bounded search finds them."""
    messages = {}
    for stored in begun_tasks(connections.app, [*ids]):
        if stored.journal.continuation is not None:
            messages[stored.task_id] = stored.journal.continuation

    letters = connections.letters([each for each in ids if each not in messages])
    messages |= {task_id: letter.message for task_id, letter in letters.items()}
    return messages | QueueSearch(connections).find(set(ids) - messages.keys())


def unspent(connections: Connections, messages: Sequence[Message]) -> Sequence[Message]:
    """Return the messages that are not spent timers."""
    with suppress(CeleriacError):  # an action goes on without the state store
        continuations = DurableMessages(connections.app, [*filter(is_continuation, messages)])
        return [message for message in messages if not continuations.is_spent(message)]
    return messages


def cancelled_among(connections: Connections, messages: Sequence[Message]) -> frozenset[str]:
    """Return the task ids of the messages that a worker will discard, because they or their workflows are cancelled."""
    admin = connections.admin()
    with suppress(CeleriacError):  # without a state store, some brokers cannot tell
        times = {each: at for each in set(revocable_ids(*messages)) if (at := admin.revoked_at(each)) is not None}
        return revoked_among(messages, times)
    return frozenset()


class QueueSearch:
    """One reading of the front of every queue, whose cost does not grow with the length of the queues."""

    def __init__(self, connections: Connections) -> None:
        self._connections = connections
        self._long_parts: list[tuple[str, WaitingState]] = []
        """The queues and the states that `messages` has not read to their end."""

    @property
    def is_complete(self) -> bool:
        """Whether `messages` has left nothing out so far."""
        return self._connections.broker().backlog is not None and not self._long_parts

    def find(self, ids: Collection[str]) -> dict[str, Message]:
        """Return the messages of some tasks. A few are also sought behind the front of a long queue."""
        missing_ids = set(ids)
        found = {}
        for message in chain(self.messages(), self._seek(missing_ids)) if missing_ids else ():
            if message.id in missing_ids:
                found[message.id] = message
                missing_ids.remove(message.id)
                if not missing_ids:
                    break
        return found

    def _seek(self, missing_ids: set[str]) -> Iterator[Message]:
        """Yield the parts of the long queues where some tasks probably are, for as long as those are missing."""
        for (queue, state), task_id in product(self._long_parts, sorted(missing_ids)[:_SOUGHT_MAX]):
            backlog = self._connections.backlog()
            if task_id in missing_ids and (cursor := backlog.seek(queue, state, task_id)):
                yield from (view.message for view in backlog.scan(queue, state, cursor, PAGE_SIZE).messages)

    def messages(self) -> Iterator[Message]:
        """Yield the delayed, the ready and the claimed messages. There are none if the broker cannot be searched."""
        backlog = self._connections.broker().backlog
        if backlog is None:
            return

        admin = self._connections.admin()
        for depth in admin.depth_up_to((), CountLimits.each(1)):
            for state in _STATES:
                cursor = None
                for _ in range(READ_MAX // PAGE_SIZE):
                    page = backlog.scan(depth.queue, state, cursor, PAGE_SIZE)
                    yield from (view.message for view in page.messages)
                    if (cursor := page.cursor) is None:
                        break
                if cursor is not None:
                    self._long_parts.append((depth.queue, state))

            # These come last, because a worker may claim a message before the scan has reached it.
            yield from (view.message for view in admin.peek(depth.queue, READ_MAX, "claimed"))

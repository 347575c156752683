"""Reading and changing the messages that wait in a queue, however long it is.

A queue may be too long to read in one request. A scan therefore goes through its ready and delayed messages in short
pages, and leaves out the claimed ones.

A delayed message at the front of an ordered lane holds up all those behind it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Literal, NamedTuple

from celeriac._core.model.message import Message, PeekedMessage, WaitingState

DELETING_QUEUE = "celeriac.deleting"
"""Holds deleted tasks until their states are stored. No worker consumes it."""
SEEK_RANGE = 500
"""How many messages the caller has to scan from a cursor of `Backlog.seek` or `Backlog.seek_delayed`."""
DELAYED_SEARCH_MAX = 5000
"""How many delayed messages of a queue are searched by a store that has no index of ids."""


class ScannedMessage(PeekedMessage, frozen=True, gc=False):
    """A waiting message and its position."""

    stored_at: float | None = None
    """When the broker accepted the message, if it records that."""
    cursor: str = ""
    """Continues a scan after this message."""
    is_in_list: bool = False
    """On Redis, whether it waits in a list of its queue, where Celery's workers see it."""
    history: int = 0
    """Its earlier starts, as in `Delivery.history`."""


class ScanPage(NamedTuple):
    """One page of a scan through a queue. It may have no messages although the scan is not over."""

    messages: Sequence[ScannedMessage]
    cursor: str | None
    """Continues the scan, or None at the end of the queue."""
    passed: int = 0
    """The number of messages that were read and left out, because they are not in the requested state."""


class Change(NamedTuple):
    """What `Backlog.change` does with each message."""

    rewrite: Callable[[ScannedMessage], Message | Literal["keep", "delete"]]
    """Returns the message that replaces this one, in the queue that it names. It may be called twice for a message."""
    makes_ready: bool = False
    """Whether the replacement is due now. Otherwise it keeps the due time, and must name another queue.
    On Redis, it may stay in its queue if it leaves its lane."""
    moves_to_list: bool = False
    """On Redis, whether a delayed replacement without a lane goes to its queue's list, as if it had just been sent."""


class QueueMeasure(NamedTuple):
    """The state of a queue at one moment."""

    waiting: int
    """The number of ready and delayed messages."""
    arrived: int | None
    """How many of them were published since the earlier measure. None if no ready message of that measure is left,
    because new ones may then have come and gone."""
    mark: object
    """A value to pass to the next call of `Backlog.measure`, which then counts the arrivals since this measure."""


class Backlog(ABC):
    """The part `Broker.backlog`: all waiting messages of a queue, in pages that are too short to delay workers."""

    @abstractmethod
    def scan(self, queue: str, state: WaitingState | None, cursor: str | None, limit: int) -> ScanPage:
        """Read up to about `limit` messages. A whole scan returns each message that no worker touches meanwhile.

        Ready messages come in delivery order, except that those that have just become due come first.

        Args:
            queue: The queue to read.
            state: If given, return only messages in this state.
            cursor: The cursor of an earlier page or message, or None to start.
            limit: The number of messages to examine. A page of large messages may end earlier, after a few MB.

        Raises:
            InvalidArgument: `cursor` is not a cursor of this broker.
        """

    @abstractmethod
    def change(
        self, queue: str, state: WaitingState | None, cursor: str | None, limit: int, change: Change
    ) -> ScanPage:
        """Examine `limit` messages as `scan` does, and change them. Return those that were changed, as they were before.

        Each message is changed atomically, and not at all if a worker has claimed it. It keeps its counters.
        Large messages take several requests.
        """

    @abstractmethod
    def seek(self, queue: str, state: WaitingState, task_id: str) -> str | None:
        """Return a cursor from which the task is probably among the next 500 messages, or None."""

    @abstractmethod
    def seek_delayed(self, ids: Sequence[str]) -> Sequence[tuple[str, str]]:
        """Return queues with cursors, such that the delayed messages of these tasks are within `SEEK_RANGE` of them.

        The cost is bounded however long the queues are, so a store without an index of ids may miss a message.
        """

    @abstractmethod
    def queues_held_up_by(self, ids: Sequence[str]) -> Sequence[str]:
        """Return the queues in which one of these tasks may be a delayed message of an ordered lane."""

    @abstractmethod
    def sample(self, queue: str, state: WaitingState, size: int, total: int) -> Sequence[ScannedMessage]:
        """Return about `size` messages from all parts of a queue that has about `total` in this state."""

    @abstractmethod
    def fronts(self, queue: str) -> Sequence[ScannedMessage]:
        """Return the first ready message of each priority, and the delayed one that has been due for the longest."""

    @abstractmethod
    def next_tasks(self, queues: Sequence[str], limit: int) -> set[str]:
        """Return the names of the tasks that come next in these queues. Busy workers call it about once a second.

        It reads the first `limit` ready messages without a lane, as many delayed ones that have become due, and an
        equal share of `limit` from the front of each lane, also of one that `Lanes.skip_lanes` has excluded from
        claims. It may read fewer if the messages are large or in many queues. A built-in task that works for another
        task adds the name of that one too, and a message that does not show its task adds "".
        """

    @abstractmethod
    def measure(self, queue: str, mark: object = None) -> QueueMeasure:
        """Count the waiting messages, and those that have arrived since the measure that returned `mark`."""


def has_deleted_tasks(backlog: Backlog | None) -> bool:
    """Return whether `DELETING_QUEUE` has a task, because a deletion is under way or was killed."""
    if backlog is None:
        return False

    # A page may be empty without being the last one.
    page = backlog.scan(DELETING_QUEUE, None, None, 1)
    while not page.messages and page.cursor is not None:
        page = backlog.scan(DELETING_QUEUE, None, page.cursor, 1)
    return bool(page.messages)

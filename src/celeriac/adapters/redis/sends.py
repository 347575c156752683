"""The queue in which threads wait to publish through one Redis connection, so that they can share requests.

A connection carries one request at a time. If each of many threads made its own, each would wait for the round trips of
all before it. Instead, `RedisPublisher.store` describes the messages of each call as one send, and puts that into a
`SendQueue`. The sends that arrive while one request is in progress are stored together by the next.
`celeriac.adapters.redis.writer` makes the requests.

There is no background thread. One of the waiting callers leads: it makes the request for all, and wakes the callers
whose sends are done. When its own send is done, it leaves and wakes the next caller, which leads from then on.

A caller can be interrupted at any point, for example by ``gevent.Timeout``. Its send then leaves the queue. If it was
leading, another caller takes over, and first finds out what has become of the request that was in progress.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress

from msgspec import Struct

from celeriac.adapters.redis.client.errors import connection_error
from celeriac.adapters.redis.client.transport import Command

REQUEST_BYTES_MAX = 256 * 1024
"""Sends share a request up to this size, which every server accepts and which delays no caller noticeably."""
_RECHECK_S = 1.0
"""How often a caller looks for itself, in case the leader was interrupted just before waking it."""


class PendingSend(Struct, eq=False):
    """The encoded messages of one call of `RedisPublisher.store`, while its thread waits for them to be stored.

    The leader, which may be another thread, records the outcome in `is_done` and `error`.
    """

    rows: Sequence[tuple[str, str, bytes]]
    """For each message, its queue, its list or "" if it has a lane, and its envelope."""
    number: int
    """Unique among the sends of this process."""
    size_bytes: int
    has_lanes: bool
    """Whether a message needs ``publish.lua`` for its lane."""
    called_at: float
    thread: int
    is_essential: bool = False
    """Whether a server at ``maxmemory`` is to accept it, which also needs ``publish.lua``."""
    needs_script: bool = False
    """Whether it `has_lanes` or `is_essential`."""
    request: StoreRequest | None = None
    """The request that may have carried it to the server."""
    is_done: bool = False
    error: Exception | None = None
    wakeup: threading.Lock | None = None
    """Locked while its caller has to wait."""

    def pushes(self) -> list[Command]:
        """Return one LPUSH for each list. Consumers pop at the other end, so they get the messages in order."""
        if len(self.rows) == 1:
            _, list_key, envelope = self.rows[0]
            return [("LPUSH", list_key, envelope)]
        by_list: dict[str, list[str | bytes]] = {}
        for _, list_key, envelope in self.rows:
            by_list.setdefault(list_key, ["LPUSH", list_key]).append(envelope)
        return list(by_list.values())

    def wake(self) -> None:
        """End the wait of its caller."""
        if self.wakeup is not None:
            with suppress(RuntimeError):  # it has been woken already
                self.wakeup.release()


class StoreRequest(Struct):
    """One attempt to store one or more sends together, which `MessageWriter` creates.

    Each of the sends refers to it, so that a new leader can resume the request if the previous one was interrupted.
    """

    sends: Sequence[PendingSend]
    number: int
    """The value that the request writes to the writer's marker key, by which it can be recognized as stored."""
    deadline: float
    """The monotonic time by which their outcome has to be known."""
    first_attempt_s: float
    """The timeout of its first attempt. The rest of its time is for recovering from a lost reply."""
    is_in_doubt: bool = False
    """Whether its messages may be stored in spite of an error."""
    is_refused: bool = False
    """Whether the server has stored nothing of it. Each send is then repeated alone, to find whose error that is."""


class SendQueue:
    """The unfinished sends of one connection, in the order of their calls. Thread-safe.

    Each `MessageWriter` has one. A publishing thread calls `complete`, in which it either waits or acts as the leader.

    Args:
        store: Tries to store sends, and marks those as done whose outcome it has found. One caller runs it at a time.
    """

    def __init__(self, store: Callable[[Sequence[PendingSend]], None]) -> None:
        self._store = store
        # Both dictionaries change only by single operations, so there is no lock that an interrupt could leave locked.
        self._sends: dict[PendingSend, None] = {}
        """The sends in the order of their calls. The dictionary serves as an ordered set."""
        self._roles: dict[str, PendingSend] = {}
        """Empty, or the send of the leader under the key "leader". `setdefault` elects it atomically."""

    def is_led_by(self, thread: int) -> bool:
        """Return whether this thread is the leader. A signal handler or a finalizer may publish while its thread is."""
        leader = self._roles.get("leader")
        return leader is not None and leader.thread == thread

    def complete(self, send: PendingSend) -> None:
        """Return once `send` is stored, or raise its own error."""
        try:
            self._sends[send] = None
            self._lead_or_wait(send)
            self._leave(send)
        except BaseException:  # not `finally`, because the interrupt can also come while it is leaving
            self._leave(send)
            raise
        if send.error is not None:
            raise send.error

    def _lead_or_wait(self, send: PendingSend) -> None:
        while not send.is_done:
            leader = self._roles.setdefault("leader", send)
            if leader is send and len(self._sends) == 1:
                self._store((send,))
            elif leader is send:
                self._lead()
            elif leader.thread == send.thread:
                text = "the connection to Redis is in use by this thread (in a signal handler?); try again"
                raise connection_error(text, maybe_done=False)
            elif send.wakeup is None:
                wakeup = threading.Lock()
                wakeup.acquire()
                send.wakeup = wakeup  # and look again, because the leader may have left meanwhile
            else:
                send.wakeup.acquire(timeout=_RECHECK_S)

    def _lead(self) -> None:
        sends = _next_request([send for send in list(self._sends) if not send.is_done])
        if sends:
            self._store(sends)
        for send in sends:
            if send.is_done:
                send.wake()

    def _leave(self, send: PendingSend) -> None:
        if self._roles.get("leader") is send:
            del self._roles["leader"]
        self._sends.pop(send, None)
        send.request = None  # breaks a reference cycle, which would keep the envelopes until the next collection
        if self._sends and not self._roles:
            for other in list(self._sends):
                if not other.is_done:
                    other.wake()
                    break


def _next_request(waiting: list[PendingSend]) -> list[PendingSend]:
    """Return the sends for the next request, which are normally the oldest that fit into `REQUEST_BYTES_MAX`.

    If the oldest send already has a request, then either the server has refused that request, and the send is repeated
    alone, or its leader was interrupted, and all its sends are returned so that it can be resumed.
    """
    if len(waiting) <= 1:
        return waiting
    if (request := waiting[0].request) is not None:
        return waiting[:1] if request.is_refused else [send for send in waiting if send.request is request]
    size_bytes = 0
    for at, send in enumerate(waiting):
        size_bytes += send.size_bytes
        if at and size_bytes > REQUEST_BYTES_MAX:
            return waiting[:at]
    return waiting

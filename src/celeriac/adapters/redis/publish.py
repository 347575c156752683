"""Publishing to Redis in one round trip, with recovery from lost replies that avoids duplicates."""

from __future__ import annotations

import secrets
import threading
import time
import uuid
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, cast

from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreUnavailable
from celeriac.adapters.redis.client.errors import ServerError, check_replies, connection_error, translate_error
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import Command, pack
from celeriac.adapters.redis.exchanges import RedisExchanges
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.lanes import has_entry, with_entry
from celeriac.model.message import Message
from celeriac.system.fork import after_fork_each
from celeriac.wire.envelope import encode_envelope, priority_step

_MARKER_EXTRA_S = 10
"""Seconds that the marker of a publisher's last batch outlives the publish timeout. It is never read later."""
_ONE_PACKET_BYTES = 1300
"""Two small commands arrive in one packet or not at all. Larger ones may be split, so they need a transaction."""
_FIRST_SHARE = 0.6
"""The share of the publish timeout for the first attempt. The rest is for recovering from a lost reply."""
_SLOWEST_BYTES_PER_S = 10_000_000
"""The timeout of a large message or batch grows by its transfer time at this speed."""
_SLOWEST_IN_LANES_PER_S = 2000
"""And by the time to store its messages in lanes at this rate."""
_PAUSE_S = 0.05
_POLLED_REFRESH_S = 1.0
"""Interval at which a producer refreshes the set of polled lists, which need wakeups."""


class RedisPublisher:
    """Publishes batches of messages. Thread-safe; batches are sent one at a time.

    Args:
        exchanges: Knows which queues belong to a single worker.
        replicas: The number of replicas that must confirm a batch before it counts as stored.
    """

    def __init__(
        self, shared: SharedRedisConnection, keys: RedisKeys, exchanges: RedisExchanges, replicas: int = 0
    ) -> None:
        self._shared = shared
        self._keys = keys
        self.exchanges = exchanges
        self._replicas = replicas
        self._lock = threading.RLock()
        self._marker_s = int(shared.address.timeout_s) + _MARKER_EXTRA_S
        self._client = ""
        self._marker = ""
        self._reply_to = ""
        self._number = 0
        self._declared: set[str] = set()
        self._generation = -1
        self._polled_lists: frozenset[bytes] = frozenset()
        self._polled_lists_at = 0.0
        self._unanswered_at = 0.0
        self._can_kill = True
        self.due_times: dict[str, float] = {}
        """By queue, the earliest known due time (wall clock)."""
        self._begin()
        _publishers.add(self)

    def store(self, messages: Sequence[Message]) -> None:
        """Push each message onto the list of its queue or add it to its lane, or raise and store none.

        If the reply is lost, the batch is looked up on a new connection and resent only if it was not stored.

        Raises:
            StoreUnavailable: The server is unreachable. `maybe_sent` is set if the outcome is unknown.
            StoreRejected: The server refused the batch.
            BrokerRejected: A message cannot be encoded.
        """
        if not messages:
            return
        called_at = time.monotonic()
        with self._lock:
            number = self._next_number()
            tag = f"{self._client}-{number:x}"
            timeout_s = self._shared.address.timeout_s
            if self._unanswered_at > called_at:  # the wait behind a thread that got no reply counts
                timeout_s -= time.monotonic() - called_at
                if timeout_s < _PAUSE_S:
                    raise StoreUnavailable(f"{self._shared.conn.where or 'Redis'} did not answer in time; try again")
            send: Callable[[Sequence[Command], int, float], None] = self._send
            if len(messages) == 1 and not has_entry(messages[0]):
                pushes: list[Command] = [("LPUSH", *self._encode(messages[0], tag))]
                size_bytes = len(messages[0].body)
            else:
                if any(map(has_entry, messages)):
                    send = self._send_with_lanes
                    pushes = [self._row(each, f"{tag}-{at:x}") for at, each in enumerate(messages)]
                    timeout_s += len(messages) / _SLOWEST_IN_LANES_PER_S
                else:
                    pushes = self._pushes(messages, tag)
                size_bytes = sum(len(message.body) for message in messages)
            timeout_s += size_bytes / _SLOWEST_BYTES_PER_S
            if timeout_s > self._marker_s - _MARKER_EXTRA_S + 1:
                self._marker_s = int(timeout_s) + _MARKER_EXTRA_S
            deadline = time.monotonic() + timeout_s
            try:
                send(pushes, number, _FIRST_SHARE * timeout_s)
            except StoreUnavailable as exc:
                self._unanswered_at = deadline
                if not exc.maybe_done:
                    raise
                self._confirm_or_resend(partial(send, pushes, number), number, deadline, exc)

    def encode(self, message: Message) -> tuple[str, bytes]:
        """Return a message's list key and envelope. Raises `BrokerRejected`."""
        with self._lock:
            return self._encode(message, f"{self._client}-{self._next_number():x}")

    def declare(self, queues: Collection[str]) -> list[Command]:
        """Return the commands that declare those of `queues` not yet declared on this connection.

        Raises:
            StoreRejected: A queue name is reserved. Messages stored under it would disrupt all clients.
        """
        if self._generation != self._shared.generation:
            self._generation = self._shared.generation
            self._declared = set()
        fresh = [queue for queue in queues if queue not in self._declared and not self.exchanges.is_transient(queue)]
        if not fresh:
            return []
        keys = self._keys
        for queue in fresh:
            keys.check(queue)
        self._declared.update(fresh)
        return [command for queue in fresh for command in keys.declaration(queue)]

    # ---------------------------------------------------------------- due times

    def note_due(self, queue: str, due_at: float) -> None:
        """Record that a message in this queue becomes due at `due_at` (wall clock)."""
        known = self.due_times.get(queue)
        if known is None or due_at < known or known <= time.time():
            self.due_times[queue] = due_at

    def forget_due(self, now: float) -> None:
        """Discard the due times up to `now`, after a poll has covered them."""
        for queue in [queue for queue, due_at in self.due_times.items() if due_at <= now]:
            self.due_times.pop(queue, None)

    # ---------------------------------------------------------------- internals

    def _begin(self) -> None:
        """Create a publisher identity for this process. A forked child needs its own."""
        self._client = secrets.token_hex(8)
        self._marker = self._keys.sent(self._client)
        self._reply_to = str(uuid.uuid4())
        self._declared = set()

    def _next_number(self) -> int:
        """Return the number of a batch. It is the time in microseconds, so that a delivery tag tells a message's age."""
        self._number = max(self._number + 1, time.time_ns() // 1000)
        return self._number

    def _encode(self, message: Message, tag: str) -> tuple[str, bytes]:
        envelope = encode_envelope(message, tag=tag, reply_to=self._reply_to)
        if message.eta_at is not None:
            self.note_due(message.queue, message.eta_at)
        step = priority_step(message.priority, self._keys.steps)
        if has_entry(message):
            envelope = with_entry(envelope, message, self._keys.steps)
        return self._keys.list_of(message.queue, step), envelope

    def _row(self, message: Message, tag: str) -> Command:
        """Return the arguments of ``publish.lua`` for one message."""
        list_key, envelope = self._encode(message, tag)
        return message.queue, "" if message.lane else list_key, envelope

    def _pushes(self, messages: Sequence[Message], tag: str) -> list[Command]:
        by_list: dict[str, list[str | bytes]] = {}
        for at, message in enumerate(messages):
            list_key, envelope = self._encode(message, f"{tag}-{at:x}")
            pushed = by_list.get(list_key)
            if pushed is None:
                by_list[list_key] = ["LPUSH", list_key, envelope]
            else:
                pushed.append(envelope)
        return list(by_list.values())

    def _send(self, pushes: Sequence[Command], number: int, timeout_s: float) -> None:
        """Store a batch without lanes and its marker, in one write."""
        shared = self._shared
        commands, push_at, data = self._storing_commands(pushes, number)
        storing_count = len(commands)
        polled = self._polled_lists
        if polled:
            commands += self._wakeups(pushes, polled)  # best effort: a consumer that misses one polls soon
        refresh_at = None
        if time.monotonic() - self._polled_lists_at > _POLLED_REFRESH_S:
            refresh_at = len(commands)
            commands.append(("SMEMBERS", self._keys.polled_lists))
        if self._replicas:
            commands.append(("WAIT", self._replicas, int(timeout_s * 800)))
        if data and len(commands) > storing_count:
            data += pack(commands[storing_count:])
        errors = shared.conn.errors_seen
        replies = shared.run(commands, timeout_s, data)
        try:
            if shared.conn.errors_seen != errors:
                self._check(replies, push_at)
        except STORE_ERRORS:
            self._generation = -1  # the declarations in this request may have failed too
            self._roll_back(pushes, replies[push_at])
            raise
        if refresh_at is not None:
            self._refresh_polled_lists(replies[refresh_at], pushes)
        if self._replicas:
            self._check_replicas(replies[-1])

    def _storing_commands(self, pushes: Sequence[Command], number: int) -> tuple[list[Command], int, bytes]:
        """Return the commands that declare the queues and store the batch with its marker.

        Also return the index of the push or of the EXEC, and the commands in RESP if there is a fast way to encode them.
        """
        first = cast("Sequence[Any]", pushes[0])
        list_key = first[1]
        envelope = first[2]
        is_single = len(pushes) == 1 and len(first) == 3
        is_transaction = not is_single or len(envelope) > _ONE_PACKET_BYTES
        mark = ("SET", self._marker, number, "EX", self._marker_s)
        commands: list[Command] = [("MULTI",), *pushes, mark, ("EXEC",)] if is_transaction else [first, mark]
        push_at = len(commands) - 1 if is_transaction else 0
        if is_single and self._shared.generation == self._generation and list_key in self._declared:
            return commands, push_at, self._pack_single(list_key, envelope, number, is_transaction)
        declarations = self._undeclared(pushes)
        return [*declarations, *commands], len(declarations) + push_at, b""

    def _refresh_polled_lists(self, reply: Any, pushes: Sequence[Command]) -> None:
        """Remember which lists are polled, and send the wakeups that a batch has missed because they were unknown."""
        known = self._polled_lists
        self._polled_lists = frozenset(reply if isinstance(reply, list) else ())
        self._polled_lists_at = time.monotonic()
        late = self._wakeups(pushes, self._polled_lists - known)
        if late:
            with suppress(*STORE_ERRORS):
                self._shared.run(late)

    def _send_with_lanes(self, rows: Sequence[Command], number: int, timeout_s: float) -> None:
        """Store a batch with one script."""
        shared = self._shared
        deadline = time.monotonic() + timeout_s
        arguments = [number, self._marker_s, *(each for row in rows for each in row)]
        store = script("publish").command([self._keys.own_prefix, self._marker], arguments)
        try:
            # Apart from the script, because its messages would be stored although a declaration has failed.
            if fresh := self.declare({str(row[0]) for row in rows}):
                check_replies(shared.run(fresh, timeout_s), shared.conn.where)
            shared.call(*store, timeout_s=max(deadline - time.monotonic(), 0.001))
        except STORE_ERRORS:
            self._generation = -1
            raise
        if self._replicas:  # in a later request, because a script that the server must load first runs last
            self._await_replicas(number, max(deadline - time.monotonic(), 0.001))

    def _await_replicas(self, number: int, left_s: float) -> None:
        # A replica that confirms this write also has all earlier writes.
        mark = ("SET", self._marker, number, "EX", self._marker_s)
        try:
            replies = self._shared.run((mark, ("WAIT", self._replicas, max(1, int(left_s * 800)))), left_s)
        except StoreUnavailable as exc:
            exc.maybe_done = True  # the batch is stored
            raise
        self._check_replicas(replies[-1])

    def _pack_single(self, list_key: str, envelope: bytes, number: int, is_transaction: bool) -> bytes:
        """Return the RESP encoding of one push and its marker, in a fifth of the time that `pack` takes."""
        before, between, after = _single_frame(list_key, self._marker, self._marker_s, is_transaction)
        return b"%b%d\r\n%b%b%d\r\n%d%b" % (before, len(envelope), envelope, between, len(str(number)), number, after)

    def _check_replicas(self, response: Any) -> None:
        check_replies([response], self._shared.conn.where)
        if response < self._replicas:
            raise connection_error(
                f"{self._shared.conn.where} stored the messages, but only {response} of {self._replicas} replicas "
                "(publish_replicas) confirmed them in time",
                maybe_done=True,
            )

    def _undeclared(self, pushes: Sequence[Command]) -> list[Command]:
        """Return the commands that declare the queues of a batch, or none if all its lists are declared."""
        declared = self._declared
        generation = self._shared.generation
        if generation == self._generation and all(push[1] in declared for push in pushes):
            return []
        commands: list[Command] = []
        for push in pushes:
            list_key = str(push[1])
            queue = list_key[len(self._keys.prefix) :].split(self._keys.sep, maxsplit=1)[0]
            commands += self.declare((queue,))
            self._declared.add(list_key)
        return commands

    def _check(self, replies: Sequence[Any], at: int) -> None:
        """Raise the first error among the replies up to `at`, which is that of the push or of the transaction."""
        response = replies[at]
        check_replies(
            [*replies[:at], *(response if isinstance(response, list) else [response])], self._shared.conn.where
        )

    def _roll_back(self, pushes: Sequence[Command], response: Any) -> None:
        """Remove the stored part of a failed batch. Redis continues after a failed command, even in a transaction."""
        replies = response if isinstance(response, list) else [response]
        stored = [push for push, reply in zip(pushes, replies, strict=False) if type(reply) is not ServerError]
        back = [("LREM", list_key, 1, envelope) for _, list_key, *envelopes in stored for envelope in envelopes]
        if back:
            with suppress(*STORE_ERRORS):  # the caller gets the original error
                self._shared.run(back)

    def _confirm_or_resend(
        self, send: Callable[[float], None], number: int, deadline: float, cause: StoreUnavailable
    ) -> None:
        """After a lost reply, check whether the batch was stored and resend it if not."""
        old_id = self._shared.conn.client_id
        while (left_s := deadline - time.monotonic()) > 0:
            try:
                # A request still in transit on the abandoned connection must not arrive after the check.
                self._kill_connection(old_id, left_s)
                left_s = max(deadline - time.monotonic(), 0.001)
                marker = self._shared.call("GET", self._marker, timeout_s=left_s)
                if marker is not None and int(marker) == number:
                    if self._replicas:
                        self._await_replicas(number, left_s)
                    return
                send(max(deadline - time.monotonic(), 0.001))
                return
            except StoreUnavailable as exc:
                cause = exc
                if exc.maybe_done:
                    old_id = self._shared.conn.client_id  # this attempt may be in transit too
                time.sleep(min(_PAUSE_S, max(0.0, deadline - time.monotonic())))
        cause.maybe_sent = True
        raise cause

    def _kill_connection(self, client_id: int, timeout_s: float) -> None:
        """Kill an earlier connection of this publisher. Its name is checked, because a restarted server reuses ids."""
        if not self._can_kill:
            return
        (response,) = self._shared.run((("CLIENT", "LIST", "ID", client_id),), timeout_s)
        if isinstance(response, bytes) and f" name={self._shared.conn.name} ".encode() in response:
            (response,) = self._shared.run((("CLIENT", "KILL", "ID", client_id),), timeout_s)
        # If the server does not allow listing or killing clients, a task may be stored twice.
        if type(response) is ServerError and isinstance(translate_error(response), StoreMisconfigured):
            self._can_kill = False

    def _wakeups(self, pushes: Sequence[Command], polled: Collection[bytes]) -> list[Command]:
        """Return the commands that wake the consumers of those lists of a batch that are in `polled`."""
        list_keys = [str(push[1]).encode() for push in pushes]
        return [("PUBLISH", self._keys.wakeup_channel, list_key) for list_key in list_keys if list_key in polled]


@lru_cache(maxsize=256)
def _single_frame(list_key: str, marker: str, marker_s: int, is_transaction: bool) -> tuple[bytes, bytes, bytes]:
    """Return the RESP before the length of a pushed envelope, before that of the marker's value, and after that value."""
    empty = b"0\r\n\r\n"
    before = pack([("LPUSH", list_key, "")]).removesuffix(empty)
    between, _, after = pack([("SET", marker, "", "EX", marker_s)]).rpartition(empty)
    if is_transaction:
        before = pack([("MULTI",)]) + before
        after = after + pack([("EXEC",)])
    return before, b"\r\n" + between, b"\r\n" + after


_publishers = after_fork_each(RedisPublisher._begin)  # noqa: SLF001 - our own class

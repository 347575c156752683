"""Storing new messages in Redis in one round trip, without storing them twice if the reply is lost.

This is the last part of a publish on Redis. The thread that leads a `SendQueue` (see `celeriac.adapters.redis.sends`)
passes the waiting sends to a `MessageWriter`. The writer stores them in one request: with LPUSH commands, or with the
script ``publish.lua`` if a message belongs in a lane or has to be accepted by a full server.

If the connection fails before the reply arrives, the messages may or may not be stored, and sending them again could
run the tasks twice. Each request therefore also writes its number to the *writer's marker*, a key that soon expires.
After a lost reply, the writer connects again and has the server close the old connection, so that the request cannot
still arrive. It then reads the marker, and repeats the request only if the number is not there. On a server that
forbids closing connections, a message may still be stored twice. A request that too few replicas have confirmed is
treated like one whose reply was lost.

A request has two further duties:

- It *declares* the queues that this connection has not used before, by registering them in the keys from which Celery
  and Celeriac learn of queues.
- Some consumers poll a list instead of blocking on it. For these *polled lists*, the request also publishes a wakeup.

If the server refuses a request that several sends share, only the sends that caused the error fail.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from copy import copy
from functools import lru_cache
from itertools import islice
from typing import Any, cast

from msgspec import Struct

from celeriac._core.system.fork import after_fork_each
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreUnavailable
from celeriac.adapters.base.green import step_timeout_s
from celeriac.adapters.redis.client.errors import ServerError, check_replies, connection_error, translate_error
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import Command, pack
from celeriac.adapters.redis.exchanges import RedisExchanges
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.sends import PendingSend, SendQueue, StoreRequest

_MARKER_EXTRA_S = 10
"""Seconds that the marker of a publisher's last batch outlives the publish timeout. It is never read later."""
_ONE_PACKET_BYTES = 1300
"""Two small commands arrive in one packet or not at all. Larger ones may be split, so they need a transaction."""
_FIRST_SHARE = 0.6
"""The share of the publish timeout for the first attempt."""
_SLOWEST_BYTES_PER_S = 10_000_000
"""The timeout of a large message or batch grows by its transfer time at this speed."""
_SLOWEST_IN_LANES_PER_S = 2000
"""And by the time to store its messages in lanes at this rate."""
_PAUSE_S = 0.05
_POLLED_REFRESH_S = 1.0
"""Interval at which a producer refreshes the set of polled lists, which need wakeups."""


class RequestPlan(Struct, gc=False):
    """The commands of one attempt at a request, and what is needed to judge their replies."""

    commands: Sequence[Command]
    data: bytes
    """The commands in Redis's wire format (RESP) if there is a fast way to encode them, or else empty."""
    errors_seen: int
    """The connection's count of error replies. The replies need to be searched only if it has changed."""
    pushes: Sequence[Command] = ()
    push_at: int = 0
    """The index of the reply to the push, the transaction or the script."""
    refresh_at: int | None = None
    """The index of the reply that has the polled lists, if they were asked for."""


class MessageWriter:
    """The object that stores new messages through one Redis connection, one request at a time.

    `RedisPublisher` creates one for ordinary sends and one for large ones. Callers do not pass sends to it directly,
    but to its `queue`, which calls back with the sends that share the next request. A further one serves event
    loops, which take the steps of a request one by one (`celeriac.adapters.redis.pending_publish`).

    Args:
        exchanges: Knows which queues belong to a single worker.
    """

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys, exchanges: RedisExchanges) -> None:
        self.shared = shared
        self._keys = keys
        self._exchanges = exchanges
        self._marker_s = int(shared.address.timeout_s) + _MARKER_EXTRA_S
        self._generation = -1
        """The connection's generation in which `_declared` holds. Setting it to -1 has all queues declared again."""
        self._polled_lists: frozenset[bytes] = frozenset()
        self._polled_lists_at = 0.0
        self._unanswered_at = 0.0
        """The deadline of the last request whose first attempt found the server unavailable (monotonic).

        A send that was called before this time may have waited behind that request, which counts against its timeout.
        """
        self._can_kill = True
        self._declared: set[str] = set()
        """The queues that this connection has declared, and the keys of those of their lists that it has pushed to."""
        self._begin()
        _writers.add(self)

    def declare(self, queues: Collection[str]) -> list[Command]:
        """Return the commands that declare those of `queues` not yet declared on this connection.

        Raises:
            StoreRejected: A queue name is reserved. Messages stored under it would disrupt all clients.
        """
        if self._generation != self.shared.generation:
            self._generation = self.shared.generation
            self._declared = set()
        fresh = [queue for queue in queues if queue not in self._declared and not self._exchanges.is_transient(queue)]
        if not fresh:
            return []
        keys = self._keys
        for queue in fresh:
            keys.check(queue)
        self._declared.update(fresh)
        return [command for queue in fresh for command in keys.declaration(queue)]

    def _begin(self) -> None:
        """Create the marker and the queue of this process. A forked child must not send what its parent was sending."""
        self._marker = self._keys.sent(secrets.token_hex(8))
        self._declared = set()
        self.queue = SendQueue(self._store)

    # ---------------------------------------------------------------- outcomes

    def _store(self, sends: Sequence[PendingSend]) -> None:
        """Make or resume the request of these sends, and give each its outcome. Raises only if it is interrupted."""
        request = sends[0].request
        try:
            if request is not None and not request.is_refused:
                # The previous leader was interrupted during this request, so it is treated as if its reply were lost.
                sends = request.sends
                text = f"{self.shared.conn.where} did not answer in time"
                self._confirm_or_resend(request, connection_error(text, maybe_done=True))
            elif timeout_s := self._timeout_s(sends):
                request = self._new_request(sends, timeout_s)
                self._make_request(request)
            else:
                # The oldest send has used up its time while it waited behind a request that got no reply.
                sends = sends[:1]  # the others were called later
                sends[0].error = StoreUnavailable(
                    f"{self.shared.conn.where or 'Redis'} did not answer in time; try again"
                )
        except STORE_ERRORS as exc:
            assert request is not None
            is_shared = len(sends) > 1
            is_refused_as_whole = is_shared and not request.is_in_doubt and not isinstance(exc, StoreUnavailable)
            if is_refused_as_whole:
                # Nothing was stored. The sends stay unfinished and are repeated one by one, so that each gets its own
                # outcome.
                request.is_refused = True
                return
            for send in sends:
                if not send.error:
                    send.error = copy(exc) if is_shared else exc

        for send in sends:
            send.is_done = True

    def _timeout_s(self, sends: Sequence[PendingSend]) -> float:
        """Return the time that is left for a request, or 0 if that is too little."""
        timeout_s = self.shared.address.timeout_s
        called_at = sends[0].called_at
        if self._unanswered_at > called_at:  # the wait behind a request that got no reply counts
            timeout_s -= time.monotonic() - called_at
            if timeout_s < _PAUSE_S:
                return 0.0
        for send in sends:
            timeout_s += _transfer_s(send)
        return timeout_s

    def new_request(self, send: PendingSend) -> StoreRequest:
        """Return the request of a send that has not waited for another."""
        return self._new_request((send,), self.shared.address.timeout_s + _transfer_s(send))

    def _new_request(self, sends: Sequence[PendingSend], timeout_s: float) -> StoreRequest:
        # A large request has a longer timeout, and the marker has to outlive it.
        if timeout_s > self._marker_s - _MARKER_EXTRA_S + 1:
            self._marker_s = int(timeout_s) + _MARKER_EXTRA_S
        return StoreRequest(sends, sends[0].number, time.monotonic() + timeout_s, _FIRST_SHARE * timeout_s)

    def _make_request(self, request: StoreRequest) -> None:
        for send in request.sends:
            send.request = request
        try:
            self._send(request, request.first_attempt_s)
        except StoreUnavailable as exc:
            self.recover(request, exc)

    def recover(self, request: StoreRequest, error: StoreUnavailable, client_id: int = 0) -> None:
        """After a failed first attempt, raise `error` if nothing was stored, or else find out and store what is missing.

        `client_id` is that of the connection that has carried the attempt, if it may not be the latest.
        """
        self._unanswered_at = request.deadline
        if not error.maybe_done:
            raise error
        self._confirm_or_resend(request, error, client_id)

    # ---------------------------------------------------------------- requests

    def _send(self, request: StoreRequest, timeout_s: float) -> None:
        """Store the messages of a request and its marker."""
        sends = request.sends
        if len(sends) > 1 or (sends[0].needs_script and self.needs_declaration(sends[0])):
            deadline = time.monotonic() + timeout_s
            self._declare_apart(sends, timeout_s)
            timeout_s = max(step_timeout_s(deadline), 0.001)
        plan = self.plan(request)
        self.judge(request, plan, self.shared.write(plan.commands, timeout_s, plan.data))

    def needs_declaration(self, send: PendingSend) -> bool:
        """Return whether a send that `needs_script` has queues to declare, which takes a request before that of `plan`."""
        declared = self._declared if self._generation == self.shared.generation else ()
        return any(queue not in declared and not self._exchanges.is_transient(queue) for queue, _, _ in send.rows)

    def plan(self, request: StoreRequest) -> RequestPlan:
        """Return the commands that store a request in one write. They must be sent, as they may declare queues."""
        pushes: list[Command] = []
        for send in request.sends:
            if send.needs_script:
                return self._plan_script(request)
            pushes += send.pushes()

        commands, push_at, data = self._storing_commands(pushes, request.number)
        storing_count = len(commands)

        polled = self._polled_lists
        if polled:
            commands += self._wakeups(pushes, polled)  # best effort: a consumer that misses one polls soon
        refresh_at = None
        if time.monotonic() - self._polled_lists_at > _POLLED_REFRESH_S:
            refresh_at = len(commands)
            commands.append(("SMEMBERS", self._keys.polled_lists))

        if data and len(commands) > storing_count:
            data += pack(commands[storing_count:])
        return RequestPlan(commands, data, self.shared.conn.errors_seen, pushes, push_at, refresh_at)

    def _plan_script(self, request: StoreRequest) -> RequestPlan:
        """Plan one script, which checks the lists before it writes."""
        is_essential = all(send.is_essential for send in request.sends)
        values = [each for send in request.sends for row in send.rows for each in row]
        arguments = [request.number, self._marker_s, int(is_essential), *values]
        store = script("publish").command([self._keys.own_prefix, self._marker], arguments)
        return RequestPlan((store,), b"", self.shared.conn.errors_seen)

    def needs_further_request(self, plan: RequestPlan, replies: Sequence[Any]) -> bool:
        """Return whether `judge` may raise or use the connection, to undo a push or to send a missed wakeup."""
        if self.shared.conn.errors_seen != plan.errors_seen:
            return True
        return plan.refresh_at is not None and not self._polled_lists.issuperset(replies[plan.refresh_at])

    def judge(self, request: StoreRequest, plan: RequestPlan, replies: Sequence[Any]) -> None:
        """Raise the error that the replies to a plan report, after removing what the request has stored."""
        try:
            if self.shared.conn.errors_seen != plan.errors_seen:
                self._check(replies, plan.push_at)
        except STORE_ERRORS:
            self._generation = -1  # the declarations in this request may have failed too
            # A list is the reply of a transaction that has run, and shows which pushes have failed. Only a shared
            # request with such a reply can fail in part.
            response = replies[plan.push_at]
            if not (len(request.sends) > 1 and isinstance(response, list)):
                self._roll_back(plan.pushes, response)
                raise
            self._fail_refused(request.sends, response)

        if plan.refresh_at is not None:
            self._refresh_polled_lists(replies[plan.refresh_at], plan.pushes)

    def _declare_apart(self, sends: Sequence[PendingSend], timeout_s: float) -> None:
        """Declare the queues of sends in a request of their own, so that nothing is stored if that fails."""
        try:
            if any(send.needs_script for send in sends):
                commands = self.declare({queue for send in sends for queue, _, _ in send.rows})
            else:
                commands = self._undeclared([push for send in sends for push in send.pushes()])
            if all(send.is_essential for send in sends):
                commands = [self._keys.even_when_full(*cast("Any", each)) for each in commands]
            if commands:
                check_replies(self.shared.run(commands, timeout_s), self.shared.conn.where)
        except BaseException:
            self._generation = -1
            raise

    def _fail_refused(self, sends: Sequence[PendingSend], replies: Sequence[Any]) -> None:
        """Fail only those sends of a transaction that have an error. Workers may have taken the others already."""
        remaining = iter(replies)
        for send in sends:
            pushes = send.pushes()
            own = list(islice(remaining, len(pushes)))
            try:
                check_replies(own, self.shared.conn.where)
            except STORE_ERRORS as exc:
                send.error = exc
                self._roll_back(pushes, own)

    def _storing_commands(self, pushes: Sequence[Command], number: int) -> tuple[list[Command], int, bytes]:
        """Return the commands that declare the queues and store the batch with its marker.

        Also return the index of the push or of the EXEC, and the same commands in Redis's wire format (RESP). The
        latter is empty unless there is a fast way to encode them, and the connection then encodes them itself.
        """
        first = cast("Sequence[Any]", pushes[0])
        list_key = first[1]
        envelope = first[2]
        is_single = len(pushes) == 1 and len(first) == 3
        is_transaction = not is_single or len(envelope) > _ONE_PACKET_BYTES
        mark = ("SET", self._marker, number, "EX", self._marker_s)
        commands: list[Command] = [("MULTI",), *pushes, mark, ("EXEC",)] if is_transaction else [first, mark]
        push_at = len(commands) - 1 if is_transaction else 0

        is_one_declared_push = is_single and self.shared.generation == self._generation and list_key in self._declared
        if is_one_declared_push:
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
                self.shared.run(late)

    def _pack_single(self, list_key: str, envelope: bytes, number: int, is_transaction: bool) -> bytes:
        """Return the RESP encoding of one push and its marker, in a fifth of the time that `pack` takes."""
        before, between, after = _single_frame(list_key, self._marker, self._marker_s, is_transaction)
        return b"%b%d\r\n%b%b%d\r\n%d%b" % (before, len(envelope), envelope, between, len(str(number)), number, after)

    def _undeclared(self, pushes: Sequence[Command]) -> list[Command]:
        """Return the commands that declare the queues of a batch, or none if all its lists are declared."""
        declared = self._declared
        generation = self.shared.generation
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
        of_pushes = response if isinstance(response, list) else [response]
        check_replies([*replies[:at], *of_pushes], self.shared.conn.where)

    def _roll_back(self, pushes: Sequence[Command], response: Any) -> None:
        """Remove the stored part of a failed batch. Redis continues after a failed command, even in a transaction."""
        replies = response if isinstance(response, list) else [response]
        stored = [push for push, reply in zip(pushes, replies, strict=False) if type(reply) is not ServerError]
        back = [("LREM", list_key, 1, envelope) for _, list_key, *envelopes in stored for envelope in envelopes]
        if back:
            with suppress(*STORE_ERRORS):  # the caller gets the original error
                self.shared.run(back)

    def _confirm_or_resend(self, request: StoreRequest, cause: StoreUnavailable, client_id: int = 0) -> None:
        """After a lost reply, check whether the request was stored and resend it if not."""
        number = request.number
        deadline = request.deadline
        old_id = client_id or self.shared.conn.client_id
        while (left_s := deadline - time.monotonic()) > 0:
            try:
                request.is_in_doubt = True
                # A request still in transit on the abandoned connection must not arrive after the check.
                self._kill_connection(old_id, left_s)
                left_s = max(deadline - time.monotonic(), 0.001)
                marker = self.shared.call_write("GET", self._marker, timeout_s=left_s)  # the replicas may lack it
                if marker is not None and int(marker) == number:
                    return

                request.is_in_doubt = False
                self._send(request, max(deadline - time.monotonic(), 0.001))
                return
            except StoreUnavailable as exc:
                cause = exc
                if exc.maybe_done:
                    old_id = self.shared.conn.client_id  # this attempt may be in transit too
                time.sleep(min(_PAUSE_S, max(0.0, deadline - time.monotonic())))

        cause.maybe_sent = True
        raise cause

    def _kill_connection(self, client_id: int, timeout_s: float) -> None:
        """Kill an earlier connection of this publisher. Its name is checked, because a restarted server reuses ids."""
        if not self._can_kill:
            return
        (response,) = self.shared.run((("CLIENT", "LIST", "ID", client_id),), timeout_s)
        if isinstance(response, bytes) and f" name={self.shared.conn.name} ".encode() in response:
            (response,) = self.shared.run((("CLIENT", "KILL", "ID", client_id),), timeout_s)
        # If the server does not allow listing or killing clients, a task may be stored twice.
        if type(response) is ServerError and isinstance(translate_error(response), StoreMisconfigured):
            self._can_kill = False

    def _wakeups(self, pushes: Sequence[Command], polled: Collection[bytes]) -> list[Command]:
        """Return the commands that wake the consumers of those lists of a batch that are in `polled`."""
        list_keys = dict.fromkeys(str(push[1]).encode() for push in pushes)
        return [("PUBLISH", self._keys.wakeup_channel, list_key) for list_key in list_keys if list_key in polled]


def _transfer_s(send: PendingSend) -> float:
    """Return the seconds by which a send lengthens the timeout of its request."""
    in_lanes_s = len(send.rows) / _SLOWEST_IN_LANES_PER_S if send.has_lanes else 0.0
    return send.size_bytes / _SLOWEST_BYTES_PER_S + in_lanes_s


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


_writers = after_fork_each(MessageWriter._begin)  # noqa: SLF001 - our own class

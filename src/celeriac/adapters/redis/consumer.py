"""Waiting for messages without polling, using one blocked connection per list.

A queue consists of several Redis lists, one for each level, and a connection blocks on only one of them.

To begin a wait, a connection sends two commands in one write. The first is a BLMOVE, which blocks until the list has a
message, and moves that message into the connection's inbox. The second is ``settle_and_claim.lua``, which claims the
inbox along with other ready messages. The reply that wakes a node therefore already contains the claimed message. A
connection is armed while these two replies are outstanding.

The caller polls when this module asks it to, because some messages cannot be received by a blocked connection:

- Lists beyond the limit on blocking connections use wakeups. Celeriac producers publish a list's name when they push to
  it. Celery producers do not, so these lists are also polled at regular intervals. On a server that refuses CLIENT
  UNBLOCK, a wait cannot be ended when the node has enough work, so all lists are treated this way.
- Lanes always use wakeups, on one channel per queue, because no connection can block on them.
- Messages that wait for a rate or concurrency limit are kept in a lane, where tools that read only the length of a list
  do not see them. If the limit has no key, ``list_limited.lua`` therefore moves the oldest of them to the queue's empty
  list. A BLMOVE would return that message at once, every time, so this list also uses wakeups and regular polls.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from celeriac._core.model.message import Delivery
from celeriac._core.system.sockets import READABLE, Wakeup, new_poller
from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable
from celeriac.adapters.base.priorities import QueueOrder
from celeriac.adapters.redis.claims import RedisClaims, Unblocking, UnconfirmedClaim
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.errors import ServerError, translate_error
from celeriac.adapters.redis.client.replicas import ReplicaWait
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import NOTHING
from celeriac.adapters.redis.client.url import RedisAddress
from celeriac.adapters.redis.diagnostics import log
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.lease_scripts import (
    AWAIT_WAKEUPS,
    EMPTY,
    LOST,
    NO_DEMAND,
    POLL_LATER,
    ClaimDemand,
    IdleNotice,
    Inbox,
    RedisLeaseOwner,
    parse_settle_reply,
)
from celeriac.adapters.redis.wakeups import RedisWakeupSubscriber

_NO_UNBLOCK = "%s does not allow CLIENT UNBLOCK, so this process waits for wakeups and polls its queues every %g s"
_BLOCK_S = 90
_OVERRUN_S = 3.0
"""A BLMOVE that overruns its timeout by this much indicates a dead connection."""
_STOP_S = 2.0
_UNBLOCK_REPLY_S = 0.02
"""An unblocked BLMOVE returns within a round trip. If it takes longer, it had not started yet."""
_SENT_REPLY_S = 0.05
"""The timeout for a reply that the server is known to have sent to a blocked connection. If the reply takes longer, its
messages are still delivered, but after newer ones."""
_POLL_S = 1.0
"""Polling interval for paused queues and for lists without a blocked connection."""
_POLL_ALL_S = 0.25
"""Polling interval if no list has a blocked connection."""
_LANE_BACKOFF_S = 0.1
"""A poll after a wakeup for a lane finds nothing if another consumer was faster. For this long afterwards, further such
wakeups request no poll, and are answered only when the caller next asks `needs_poll`. Otherwise every idle consumer
would make a request for each message."""
_MAY_UNBLOCK = Unblocking.ALLOWED  # a global is found faster than a member of an enum
_REPLIES = 2
"""A wait has the reply of its BLMOVE and that of ``settle_and_claim.lua``."""


class _ListWaiter:
    """One list and the connection that blocks on it."""

    def __init__(self, address: RedisAddress, slot: int, level: int, queue: str) -> None:
        self.conn = RedisConnection(address, "celeriac-blocking")
        self.slot = slot
        """The number under which the server records this connection's last claim. It is not a slot of a pool."""
        self.inbox = Inbox(level, queue)

        self.is_armed = False
        """Whether a BLMOVE and ``settle_and_claim.lua`` have been sent, and their replies are outstanding."""
        self.owner: RedisLeaseOwner | None = None
        """The lease owner in whose name the latest wait claims. It is outdated if the lease has been lost since."""
        self.queues: Sequence[str] = ()
        """The queues from which the latest wait claims. The reply refers to them by their positions here."""
        self.number = 0
        """The request number of the latest wait. If the reply is lost, this and `slot` identify what it has claimed."""
        self.is_unconfirmed = False
        """Whether the reply to its last claim is still unread."""
        self.is_paused = False
        """Whether it must not block before the next regular poll, because the script said so or BLMOVE was refused."""
        self.armed_at = 0.0
        self.replies: list[Any] = []
        self.waits = 0
        """The number of waits started."""


class RedisQueueListener:
    """Waits for messages on a set of queues. Not thread-safe, except where noted.

    `celeriac.adapters.redis.listening` and `RedisBroker` use it in this order:

    1. `arm` begins the waits.
    2. The caller sleeps until `fileno` is readable, in its own loop or with `wait`.
    3. `drain` returns the messages that the waits have claimed.
    4. If `consume_poll_request` or `needs_poll` returns True, the caller polls, and then calls `note_poll`. For a
       node's listener, the broker also calls `begin_claim` and `idle_notice` before each claim of its own, `end_claim`
       and `read_claims` after that claim, and `repeat_wakeups` before `take` returns.
    5. The caller begins again with `arm`, or ends the waits with `stop` and finally calls `close`.

    A blocked connection may die unnoticed. All users of `claims` therefore increment `RedisClaims.error_epoch` after a
    server error or a reconnect. When that counter has changed, the listener asks for a poll, and `arm` reconnects.

    Args:
        shared: The connection that sends CLIENT UNBLOCK to end waits early.
        blocking_max: The maximum number of lists with a blocked connection. Further lists are polled.
        order: The order in which the broker claims from the queues.
    """

    def __init__(
        self,
        claims: RedisClaims,
        shared: SharedRedisConnection,
        keys: RedisKeys,
        queues: Sequence[str],
        *,
        blocking_max: int,
        order: QueueOrder,
    ) -> None:
        self._claims = claims
        self._shared = shared
        self._keys = keys

        self.queues = tuple(queues)
        """The queues exactly as the caller has given them, by which it finds a listener that it can use again."""
        self._queues = tuple(dict.fromkeys(queues))
        """The same queues without duplicates, and in the order of claims if that order is fixed."""
        if order.is_fixed and len(self._queues) > 1:
            # A blocked connection claims by itself, so its messages and the others would arrive in any order. To keep
            # the fixed order, no connection blocks. For such an order, `arrange` ignores its `limit`.
            self._queues = order.arrange(self._queues, limit=1)
            blocking_max = 0

        # The first list of every queue comes first, then the second list of every queue, and so on. The first
        # `blocking_max` lists get a blocked connection, and the others are polled.
        lists = [(level, queue) for level in keys.levels for queue in self._queues]
        if claims.unblocking is Unblocking.REFUSED:
            blocking_max = 0
        self._waiters = {
            at: _ListWaiter(shared.address, claims.new_slot(), level, queue)
            for at, (level, queue) in enumerate(lists[:blocking_max])
        }

        self._blocked_queues = self._queues[:blocking_max]
        """The queues that have a blocked connection. In the order of `lists`, these are the first `blocking_max`."""
        polled = {keys.list_of(queue, level): queue for level, queue in lists[blocking_max:]}
        self._wakeup = RedisWakeupSubscriber(shared, keys, polled, self._queues)

        self._poll = new_poller()
        self._pipe = Wakeup()
        self._wake_fd = self._pipe.fileno()
        self._poll.register(self._wake_fd, READABLE)
        self._by_fd: dict[int, _ListWaiter] = {}

        self._seen_error_epoch = claims.error_epoch
        self._limit = 1
        """The most messages that one wait may claim, as last given to `arm`."""
        self._last_awaited = 0
        """The last value of `RedisLeaseOwner.last_wait` that `read_claims` has handled."""
        self._order = order
        self._lane_backoff_until = 0.0
        self._polled_at = time.monotonic()
        self._checked_at = self._polled_at
        """When `needs_poll` last looked for connections that have failed."""
        self._is_polling = False
        """Whether the caller's next claim is the regular poll that `needs_poll` has asked for."""
        self.is_listening = False
        """True from `arm` until `stop`."""
        self._is_poll_requested = False
        """Set by `request_poll` and by wakeups, and reset by `consume_poll_request`."""

    def fileno(self) -> int:
        """Return a descriptor that becomes readable on a reply or a wakeup."""
        return self._poll.fileno()

    def request_poll(self) -> None:
        """Wake the waiting thread and make it poll the queues. Thread-safe."""
        self.woken.update(self._queues)
        self._is_poll_requested = True
        self.wake()

    def consume_poll_request(self) -> bool:
        """Return whether a poll has been requested since the last call."""
        if not self._is_poll_requested:
            return False
        self._is_poll_requested = False
        return True

    @property
    def woken(self) -> set[str]:
        """The queues that have had a wakeup or are due for a poll."""
        return self._wakeup.woken

    def begin_claim(self, queues: Sequence[str]) -> bool:
        """Record that the caller claims from `queues` now. Return False if that leaves out queues that it listens on."""
        self.woken.difference_update(queues)
        return not self.is_listening or len(queues) >= len(self.queues)

    def idle_notice(self) -> IdleNotice | None:
        """Return what the claim has to tell the server, so that a wakeup for a lane can go to this consumer alone."""
        return self._wakeup.idle_notice()

    def end_claim(self, count: int, limit: int) -> None:
        """Record how many messages the claim has returned, which decides who receives the next wakeups."""
        if self.is_listening and self._wakeup.note_claim(count, limit, is_poll=self._is_polling):
            # Idle consumers take turns to receive wakeups, and this one has to join, advance or leave that rotation.
            # That takes a request, so it is left to `drain`, which runs after the messages have been dispatched.
            self.wake()
        self._is_polling = False

    def repeat_wakeups(self) -> None:
        """Wake the waiting thread again if its claim has left out a queue that had a wakeup."""
        if self.woken:
            self._is_poll_requested = True
            self.wake()

    def note_poll(self, *, was_futile: bool) -> None:
        """Record that the caller has polled, which answers the wakeups for lanes. A futile poll found no message."""
        if self._wakeup.is_lane_ready:
            self._wakeup.is_lane_ready = False
            self._lane_backoff_until = time.monotonic() + _LANE_BACKOFF_S if was_futile else 0.0

    def wake(self) -> None:
        """Wake the waiting thread without requesting a poll. Thread-safe."""
        with suppress(OSError):
            self._pipe.notify()

    def wait(self, seconds: float) -> bool:
        """Wait up to `seconds` for a reply or a wakeup, and return whether one arrived."""
        return bool(self._poll.poll(max(0.0, seconds), 1))

    # ---------------------------------------------------------------- waiting

    @property
    def is_armed(self) -> bool:
        """Whether every list that is not paused has a blocked connection or wakeups, with no server error since."""
        if not self._wakeup.is_current:
            return False
        for waiter in self._waiters.values():
            if not (waiter.is_armed or waiter.is_paused):
                return False
        return self._seen_error_epoch == self._claims.error_epoch

    @property
    def blocks_on_all(self) -> bool:
        """Whether every list has a blocked connection, and no wakeup for a lane is unanswered."""
        if not self.is_armed or self._wakeup.needs_polls or self._wakeup.is_lane_ready:
            return False
        return all(waiter.is_armed for waiter in self._waiters.values())

    def arm(self, limit: int) -> None:
        """Block on every list, each claiming at most `limit` messages. Raises a store error."""
        self.is_listening = True
        self._limit = max(1, limit)
        claims = self._claims
        if self._seen_error_epoch != claims.error_epoch:
            self._reset_connections()

        try:
            self._shared.check_enabled()
            if self._waiters and claims.unblocking is not _MAY_UNBLOCK:
                self._check_unblock()
            for waiter in self._waiters.values():
                if waiter.is_armed and waiter.owner is not claims.owner:
                    self._drop(waiter)
                if not waiter.is_armed and not waiter.is_paused:
                    self._arm(waiter)

            if self._wakeup.subscribe():
                self._poll.register(self._wakeup.conn.fileno(), READABLE)
                if self._wakeup.confirm(claims.settle_timeout_s):
                    self.request_poll()
        except STORE_ERRORS:
            # After any failure the caller must poll, or it would never notice that the server has recovered.
            claims.error_epoch += 1
            raise

    def _check_unblock(self) -> None:
        """Ask the server once whether waits can be ended, and use wakeups for all lists if they cannot."""
        if self._claims.unblocking is Unblocking.NOT_ASKED:
            # No connection has the id 0.
            self._note_unblock(self._shared.run((("CLIENT", "UNBLOCK", 0),), self._claims.settle_timeout_s)[0])
        if self._claims.unblocking is Unblocking.REFUSED:
            self._reset_connections()
            self._waiters = {}
            lists = {name: queue for queue in self._queues for name in self._keys.lists_of(queue)}
            self._wakeup = RedisWakeupSubscriber(self._shared, self._keys, lists, self._queues)

    def _note_unblock(self, reply: Any) -> None:
        """Record whether the server accepted CLIENT UNBLOCK. Raises `StoreUnavailable` for a temporary error."""
        is_refused = isinstance(reply, ServerError)
        if is_refused:
            error = translate_error(reply, self._shared.conn.where)
            if isinstance(error, StoreUnavailable):
                raise error
            log.info(_NO_UNBLOCK, self._shared.conn.where, _POLL_ALL_S, extra={"action": "no_unblock"})
        self._claims.unblocking = Unblocking.REFUSED if is_refused else _MAY_UNBLOCK

    def _arm(self, waiter: _ListWaiter) -> None:
        claims = self._claims
        conn = waiter.conn
        if not conn.is_open or waiter.owner is not claims.owner:
            self._prepare(waiter)

        owner = claims.owner
        queues = self._order.arrange(self._blocked_queues, self._limit)
        waiter.owner = owner
        waiter.queues = queues
        waiter.number = claims.new_number()

        level, queue = waiter.inbox
        keys = self._keys
        demand = ClaimDemand(queues, self._limit, waiter.inbox)
        wait = ("BLMOVE", keys.list_of(queue, level), keys.inbox(owner.name, level, queue), "RIGHT", "LEFT", _BLOCK_S)

        waiter.replies = []
        waiter.is_unconfirmed = True
        # Both commands are sent together, so the server claims the message as soon as the wait ends.
        conn.send((wait, claims.scripts.settle_and_claim_command(owner, EMPTY, demand, waiter.slot, waiter.number)))
        waiter.is_armed = True
        waiter.waits += 1
        waiter.armed_at = time.monotonic()

    def _prepare(self, waiter: _ListWaiter) -> None:
        """Connect and register the inbox for the current owner, after returning the unread claims of earlier waits."""
        claims = self._claims
        if not claims.owner.is_registered or claims.has_pending_work:
            claims.settle_and_claim((), NO_DEMAND)

        conn = waiter.conn
        if not conn.is_open:
            conn.connect(claims.settle_timeout_s)
            self._by_fd[conn.fileno()] = waiter
            self._poll.register(conn.fileno(), READABLE)

        owner = claims.owner
        level, queue = waiter.inbox
        replies = conn.run(
            (
                ("SCRIPT", "LOAD", claims.scripts.settle_and_claim.text),
                ("SCRIPT", "LOAD", script("run_at_maxmemory").text),
                self._keys.even_when_full("HSET", self._keys.owner(owner.name), f"inbox:{level}:{queue}", 1),
            ),
            claims.settle_timeout_s,
        )
        for reply in replies:
            conn.check(reply)

    # ---------------------------------------------------------------- reading

    def drain(self) -> list[Delivery]:
        """Return the claimed messages that have arrived, without blocking."""
        got: list[Delivery] = []
        self._wakeup.rotate()  # makes the request that `end_claim` has put off, if any

        for fd, _ in self._poll.poll(0, len(self._by_fd) + 2):
            if fd == self._wake_fd:
                self._pipe.drain()
            elif fd not in self._by_fd:
                self._read_wakeup()
            else:
                waiter = self._by_fd[fd]
                got += self._read(waiter, 0.0)
                can_wait_again = not waiter.is_armed and waiter.conn.is_open and not waiter.is_paused
                if can_wait_again and not got:
                    # The BLMOVE timed out, or the message that it fetched is not due yet.
                    try:
                        self._arm(waiter)
                    except STORE_ERRORS:
                        self._claims.error_epoch += 1
        return got

    def read_claims(self) -> list[Delivery]:
        """Return the messages that the waits have claimed, including those that precede the caller's latest claim.

        If the reply with such an earlier message is still on its way, this blocks briefly (`_SENT_REPLY_S`). Unlike
        `drain`, it reads no wakeup and begins no new wait.
        """
        got: list[Delivery] = []

        # Replies on different connections arrive in any order, so the reply to a claim names the last wait that has
        # ended before it. Each is awaited only once, or a dead connection would slow every claim.
        last_wait = self._claims.owner.last_wait
        if last_wait != self._last_awaited:
            self._last_awaited = last_wait
            for waiter in self._waiters.values():
                if waiter.is_armed and waiter.number == last_wait:
                    got += self._read(waiter, _SENT_REPLY_S)

        for fd, _ in self._poll.poll(0, len(self._by_fd) + 2):
            if fd in self._by_fd:
                got += self._read(self._by_fd[fd], 0.0)
        return got

    def _read_wakeup(self) -> None:
        try:
            self._is_poll_requested = self._wakeup.was_notified() or self._is_poll_requested
            if self._wakeup.is_lane_ready and time.monotonic() >= self._lane_backoff_until:
                self._is_poll_requested = True
        except StoreUnavailable:
            # No need to unregister: the poller drops a closed descriptor.
            self._claims.error_epoch += 1

    def _read(self, waiter: _ListWaiter, timeout_s: float) -> list[Delivery]:
        """Read the replies to a wait and return its deliveries, or none if the replies are incomplete."""
        conn = waiter.conn
        if not waiter.is_armed:
            # No request is outstanding, so a readable socket means that the connection has closed.
            self._claims.error_epoch += 1
            self._drop(waiter)
            return []

        try:
            while len(waiter.replies) < _REPLIES:
                reply = conn.receive(timeout_s)
                if reply is NOTHING:
                    return []
                waiter.replies.append(reply)
        except StoreUnavailable:
            self._claims.error_epoch += 1
            self._drop(waiter)
            return []

        moved, response = waiter.replies
        waiter.replies = []
        waiter.is_armed = False
        owner = waiter.owner
        assert owner is not None
        cannot_wait = type(moved) is ServerError and moved.code != "UNBLOCKED"

        if type(response) is ServerError:
            self._claims.error_epoch += 1
            self._drop(waiter)
            return []
        if response == LOST:
            waiter.is_unconfirmed = False
            self._claims.replace_owner(owner)
            return []

        answer = parse_settle_reply(response)
        if conn.address.replicas and answer.envelopes:
            try:
                ReplicaWait(conn).wait(conn.run, self._claims.settle_timeout_s)
            except STORE_ERRORS:
                self._claims.error_epoch += 1
                self._drop(waiter)
                return []

        waiter.is_unconfirmed = False
        # `answer.due` is normally a flat list of pairs: a queue's position, and the time at which to claim from that
        # queue again. If it begins with `POLL_LATER` instead, the script tells this connection not to block again yet,
        # for example because the queue is paused. The list is then polled. The same applies if the BLMOVE has failed,
        # because the key is not a list or ACL rules forbid the command.
        waiter.is_paused = cannot_wait or (bool(answer.due) and answer.due[0] == POLL_LATER)
        # With `AWAIT_WAKEUPS` in place of the time, the BLMOVE has fetched a message that waits for a limit. The script
        # has put it back and asked the producers to send wakeups for this list, so listen for those.
        if list(answer.due) == [POLL_LATER, AWAIT_WAKEUPS]:
            level, queue = waiter.inbox
            self._wakeup.watch(self._keys.list_of(queue, level), queue)

        got = self._claims.register_claims(owner, waiter.queues, answer)
        self._order.end_turns(got)
        if answer.due:
            self._claims.note_due(waiter.queues, answer)
        return got

    def needs_poll(self) -> bool:
        """Return whether to poll without a wakeup: after connection failures, for paused queues or for excess lists.

        The caller must poll if the result is True. When the regular poll is due, this method already records it as
        made, and allows the paused connections to block again.
        """
        if not self.is_listening:
            return False

        now = time.monotonic()
        self._checked_at = now
        if self._seen_error_epoch != self._claims.error_epoch or self._wakeup.is_lane_ready:
            return True

        for waiter in self._waiters.values():
            if waiter.is_armed:
                if now - waiter.armed_at > _BLOCK_S + _OVERRUN_S:
                    self._claims.error_epoch += 1
                    return True
                if waiter.owner is not self._claims.owner:
                    return True

        poll_each_s = _POLL_S if self._waiters else _POLL_ALL_S
        if self._has_polled_lists() and now - self._polled_at > poll_each_s:
            self._polled_at = now
            self._is_polling = True
            self.woken.update(self._queues)
            for waiter in self._waiters.values():
                waiter.is_paused = False
            return True
        return False

    @property
    def is_waiting(self) -> bool:
        """Whether it listens, with no unanswered wakeup for a lane and no server error."""
        has_failed = self._seen_error_epoch != self._claims.error_epoch
        return self.is_listening and not (self._wakeup.is_lane_ready or has_failed)

    def idle_s(self) -> float:
        """Return for how many seconds the caller need not call `needs_poll`."""
        if not self.is_waiting:
            return 0.0
        interval_s = _POLL_S if self._waiters else _POLL_ALL_S
        checked_at = self._polled_at if self._has_polled_lists() else self._checked_at
        left_s = checked_at + interval_s - time.monotonic()
        return left_s if left_s > 0 else 0.0

    def _has_polled_lists(self) -> bool:
        for waiter in self._waiters.values():
            if waiter.is_paused:
                return True
        return self._wakeup.needs_polls

    # ---------------------------------------------------------------- stopping

    def stop(self) -> list[Delivery]:
        """End all waits and return the messages that arrived. Never raises; unread claims are requeued later."""
        self.is_listening = False
        self._wakeup.unsubscribe()

        armed = [waiter for waiter in self._waiters.values() if waiter.is_armed]
        got: list[Delivery] = []
        if not armed:
            return got

        deadline = time.monotonic() + _STOP_S
        try:
            while armed and self._claims.unblocking is _MAY_UNBLOCK and time.monotonic() < deadline:
                # CLIENT UNBLOCK has no effect on a BLMOVE that has not started yet, so it is repeated.
                unblocks = [("CLIENT", "UNBLOCK", waiter.conn.client_id) for waiter in armed]
                self._note_unblock(self._shared.run(unblocks, _STOP_S)[0])
                read_timeout_s = _UNBLOCK_REPLY_S
                for waiter in armed:
                    got += self._read(waiter, read_timeout_s)
                    if waiter.is_armed:
                        read_timeout_s = 0.0
                armed = [waiter for waiter in armed if waiter.is_armed]
        except STORE_ERRORS:
            self._claims.error_epoch += 1

        for waiter in armed:
            self._drop(waiter)
        return got

    def close(self) -> None:
        """Close all connections. Idempotent. Call `stop` first."""
        for waiter in self._waiters.values():
            self._drop(waiter)
        self._wakeup.close()
        if not self._poll.closed:
            self._poll.close()
            self._pipe.close()

    def _reset_connections(self) -> None:
        """Drop all connections after a server error, because blocked ones may have died unnoticed."""
        self._seen_error_epoch = self._claims.error_epoch
        self._wakeup.close()
        for waiter in self._waiters.values():
            self._drop(waiter)

    def _drop(self, waiter: _ListWaiter) -> None:
        """Close a waiter's connection. If a reply is unread, the next `RedisClaims.settle_and_claim` requeues what it claimed."""
        waiter.is_armed = False
        if waiter.is_unconfirmed and waiter.owner is not None:
            self._claims.abandon_claim(UnconfirmedClaim(waiter.owner, waiter.slot, waiter.number, waiter.inbox))
        waiter.is_unconfirmed = False

        conn = waiter.conn
        if conn.is_open:
            fd = conn.fileno()
            self._by_fd.pop(fd, None)
            with suppress(OSError):
                self._poll.unregister(fd)
        else:
            # The descriptor is already closed, so the poller has dropped it.
            for fd in [fd for fd, other in self._by_fd.items() if other is waiter]:
                del self._by_fd[fd]
        conn.close()

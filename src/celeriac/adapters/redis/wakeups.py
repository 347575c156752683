"""Wakeups by pub/sub, for lanes and for the lists on which no connection blocks.

A consumer registers its lists in the set ``polled-lists``, and a producer that pushes to one of them publishes the
list's name on a common channel. There is also a channel for each queue, for its lanes, and each consumer has a channel
of its own.

If every idle consumer answered every wakeup, each message would cost many claims. Consumers of the same lists therefore
form a rotation, in which they take turns. The member whose turn it is receives the wakeups for the lists. The other
members *stand by*: they unsubscribe from the common channel, and only poll at regular intervals. A consumer joins the
rotation after a wakeup for which another consumer was faster. A member's turn ends when it receives a message, and the
next member begins its turn with a claim. The rotation only spares requests: no message depends on it.

For a lane, the sender's script chooses one idle consumer (``idle_consumers.lua``), and wakes all if it knows of none.
In both cases, the consumer sends an `IdleNotice` with its next claim, so that the server counts it as idle again.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Any, Literal

from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import STORE_ERRORS, StoreUnavailable
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac.adapters.redis.client.errors import ServerError
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import NOTHING
from celeriac.adapters.redis.diagnostics import log, log_refused_write
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.lease_scripts import IdleNotice

_Action = Literal["join", "pass", "skip", "leave"]

_JOIN_EACH_S = 1.0
"""How often a consumer tries again to stand by, after the rotation had too few members or it was its own turn."""
_MEMBERS_MIN = 3
_QUEUES_PER_MEMBER = 10
"""A turn begins with a claim from all queues, so consumers with more queues need a larger rotation to gain from it."""
_ROTATION_TIMEOUT_S = 2.0
_REGISTRATION_TTL_S = 30
"""Seconds for which producers keep sending wakeups after the last registration."""
_REGISTER_EACH_S = 10.0
_LISTS_PER_COMMAND = 500
_LANE_WAKEUP = b"lane:"
"""Precedes the queue in a wakeup on a consumer's own channel."""
_NO_WAKEUPS = "cannot subscribe to wakeups, so keyed tasks and queues without a blocking connection are only polled: %s"


class RedisWakeupSubscriber:
    """A subscription to the wakeups for a set of lists, and for the lanes of some queues. Not thread-safe.

    Args:
        lists: The queue of each list.
    """

    def __init__(
        self, shared: SharedRedisConnection, keys: RedisKeys, lists: Mapping[str, str], queues: Sequence[str]
    ) -> None:
        self._shared = shared
        self._keys = keys
        self._lists = {name.encode(): queue for name, queue in lists.items()}
        self._watched: dict[bytes, str] = {}
        """The queue of each list that was passed to `watch`, because its connection cannot block for a while."""
        self._queues = queues

        self._own_channel = f"{keys.wakeup_channel}:{keys.own_prefix}{secrets.token_hex(8)}".encode()
        self._channels = [self._own_channel.decode(), *(f"{keys.wakeup_channel}:{queue}" for queue in queues)]
        if lists:
            self._channels.append(keys.wakeup_channel)

        self._rotation = f"{keys.own_prefix}rotation:{sha256(repr(sorted(lists)).encode()).hexdigest()[:16]}"
        self._is_member = False
        """Whether this consumer has joined the rotation."""
        self._is_standing_by = False
        """Whether it has unsubscribed from the wakeups for lists, because another member has the turn."""
        self._was_list_named = False
        """Whether a wakeup for one of its lists, or a call for help, has arrived since the last claim."""
        self._join_at = 0.0
        self._action: _Action | None = None
        """What the last claim means for the rotation."""

        self._register_at = 0.0 if lists else inf
        self.woken: set[str] = set()
        """The queues that have had a wakeup. The caller removes those from which it claims."""
        self._lane_queues: set[str] = set()
        """The queues that have ever had a wakeup for a lane."""
        self._unreported_queues: set[str] = set()
        """The queues among `_lane_queues` for which the server may not know that this consumer is idle."""

        self.has_seen_lanes = False
        """Whether the queues have had lanes or a watched list at any time, so that wakeups for those may arrive."""
        self.is_lane_ready = False
        """Set by a wakeup for a lane, and reset by the caller."""

        self._is_subscribed = False
        self._is_refused = False
        """Whether the server refused the subscription, so that the lists are only polled."""
        self.conn = RedisConnection(shared.address, "celeriac-wakeups")

    @property
    def is_current(self) -> bool:
        """Whether `subscribe` has nothing to do."""
        return self._is_refused or (self._is_subscribed and time.monotonic() < self._register_at)

    @property
    def needs_polls(self) -> bool:
        """Whether messages can arrive without a wakeup."""
        return self._is_refused or bool(self._lists)

    def subscribe(self) -> bool:
        """Register the lists for wakeups and subscribe. Return True if a new connection was opened.

        Raises a store error.
        """
        if self.is_current:
            return False
        is_new = not self.conn.is_open
        if self._lists and (is_new or time.monotonic() >= self._register_at):
            self._register()
        if is_new:
            self.conn.connect()
        if is_new or not self._is_subscribed:
            self.conn.send((("SUBSCRIBE", *self._channels),))
            self._is_subscribed = True
            self._is_standing_by = False
        return is_new

    def watch(self, name: str, queue: str) -> None:
        """Treat the wakeups for a further list like those for a lane of its queue. The list must be registered."""
        self._watched[name.encode()] = queue
        self.has_seen_lanes = True
        if self._keys.wakeup_channel not in self._channels:
            self._channels.append(self._keys.wakeup_channel)
            if self._is_subscribed and not self._is_refused:
                with suppress(StoreUnavailable):  # `subscribe` reconnects
                    self.conn.send((("SUBSCRIBE", self._keys.wakeup_channel),))

    def confirm(self, timeout_s: float) -> bool:
        """Wait for a new connection's subscription, and return whether a wakeup for a lane may have been missed.

        Wakeups that were sent before the subscription began are lost, so `was_notified` treats the server's
        confirmation as a wakeup, which causes a poll. A consumer without `lists` can only have missed wakeups for
        lanes. It reads the confirmation here instead, and needs no poll unless its queues have lanes. For a consumer
        with `lists`, this method does nothing. Raises a store error.
        """
        if self._lists:
            return False

        for _ in self._channels:
            reply = self.conn.receive(timeout_s)
            if reply is NOTHING:
                self.close()
                raise StoreUnavailable(f"{self.conn.where} did not confirm a subscription in time")
            self._is_wakeup(reply)
            if self._is_refused:
                return True

        self.woken.clear()
        missed = self.was_notified()
        keys = [self._keys.lanes(queue).entries for queue in self._queues]
        self.has_seen_lanes |= bool(self._shared.call("EXISTS", *keys, timeout_s=timeout_s))
        return missed or self.has_seen_lanes

    def _register(self) -> None:
        keys = self._keys
        lists = list(self._lists)
        adds = [keys.even_when_full("SADD", keys.polled_lists, *some) for some in batched(lists, _LISTS_PER_COMMAND)]
        # The lifetime is set in a script too, because a script that the server must load first runs after other commands.
        for reply in self._shared.run((*adds, keys.even_when_full("EXPIRE", keys.polled_lists, _REGISTRATION_TTL_S))):
            log_refused_write(self._shared.conn, keys.polled_lists, reply)
        self._register_at = time.monotonic() + _REGISTER_EACH_S
        if self._is_member:
            self._action = self._action or "join"  # renews the rotation, or restores it on a server that has lost it

    def idle_notice(self) -> IdleNotice | None:
        """Return the notice for the next claim, if one is needed."""
        if not (self._unreported_queues and self._is_subscribed):
            return None
        return IdleNotice(self._own_channel.decode(), tuple(self._unreported_queues))

    def note_claim(self, count: int, limit: int, *, is_poll: bool) -> bool:
        """Record how many messages a claim has returned, and return whether `rotate` has something to do.

        `is_poll` marks the regular claim, which no wakeup has caused.

        - A consumer that stands by, and finds messages in a regular poll, removes the member whose turn it is ("skip").
        - A member that has received messages goes last ("pass"). If it got all `limit`, it leaves instead ("leave").
        - A consumer that was woken for a list and got nothing, because another was faster, joins ("join").
        """
        if count < limit and self._is_subscribed:
            self._unreported_queues.clear()
        was_named = self._was_list_named
        self._was_list_named = False
        if self._is_standing_by:
            if count and is_poll:  # the consumer whose turn it is may be dead or frozen
                self._action = "skip"
        elif count and self._is_member:
            self._action = "pass" if count < limit else "leave"
        elif was_named and not count and time.monotonic() >= self._join_at:
            self._action = self._action or "join"
        return self._action is not None

    def rotate(self) -> None:
        """Join, advance or leave the rotation if the last claim calls for that. Never raises."""
        action = self._action
        self._action = None
        if action is None or not self._is_subscribed:
            return

        self._is_member = action != "leave"
        if not self._run_rotation(action):
            self._join_at = time.monotonic() + _JOIN_EACH_S
            if action == "pass":  # too few consumers are left
                self._leave()
        elif self._is_member and not self._is_standing_by:
            self._is_standing_by = True
            with suppress(StoreUnavailable):  # `subscribe` reconnects
                self.conn.send((("UNSUBSCRIBE", self._keys.wakeup_channel),))

    def _leave(self) -> None:
        if self._is_member:
            self._is_member = False
            self._run_rotation("leave")

    def _run_rotation(self, action: _Action) -> bool:
        """Run ``rotate_consumers.lua``, and return whether this consumer may leave the wakeups to others."""
        members_min = _MEMBERS_MIN + len(self._queues) // _QUEUES_PER_MEMBER
        arguments = (self._own_channel, action, _REGISTRATION_TTL_S, members_min, secrets.randbits(16))
        command = script("rotate_consumers").command([self._keys.own_prefix, self._rotation], arguments)
        try:
            return bool(self._shared.run((command,), _ROTATION_TIMEOUT_S)[0] == 1)
        except STORE_ERRORS:
            return False  # those that stand by also poll

    def unsubscribe(self) -> None:
        """Stop the wakeups, but keep the connection for the next `subscribe`.

        A consumer that has no `lists` and has seen no lanes receives no wakeups anyway, so it stays subscribed.
        """
        if self._is_subscribed and (self._lists or self.has_seen_lanes):
            self._is_subscribed = False
            with suppress(StoreUnavailable):  # `subscribe` reconnects
                self.conn.send((("UNSUBSCRIBE",),))
            self._leave_idle()
        self._is_standing_by = False
        self._action = None
        self._leave()

    def _leave_idle(self) -> None:
        """Tell the server that this consumer is no longer idle, and pass on any wakeup for a lane that went to it."""
        if not self._lane_queues:
            return
        self._unreported_queues.update(self._lane_queues)
        levels = self._keys.levels
        arguments: list[bytes | int | str] = [self._own_channel, len(levels), *levels, *self._lane_queues]
        with suppress(*STORE_ERRORS):  # the janitor repeats a wakeup that nobody has answered
            self._shared.run((script("leave_idle").command([self._keys.own_prefix], arguments),), _ROTATION_TIMEOUT_S)

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._is_subscribed = False
        self._is_standing_by = False
        self.conn.close()

    def was_notified(self) -> bool:
        """Return whether one of the lists may have a new message, without blocking. Raises `StoreUnavailable`."""
        notified = False
        while not self._is_refused and (reply := self.conn.receive(0.0)) is not NOTHING:
            notified = self._is_wakeup(reply) or notified
        return notified

    def _is_wakeup(self, reply: Any) -> bool:
        """Handle one reply of the subscription, and return whether it calls for a claim at once.

        A wakeup that only sets `is_lane_ready` does not count, because the caller may put that claim off.
        """
        if isinstance(reply, ServerError):
            self.close()
            error = self.conn.translate_error(reply)
            if isinstance(error, StoreUnavailable):
                raise error
            self._is_refused = True
            log.warning(_NO_WAKEUPS, error, extra={"action": "no_wakeups"})
            self.woken.update(self._queues)
            return True

        kind, channel, data = reply
        if kind == b"subscribe" and channel == self._channels[-1].encode():
            # The wakeups that were sent before the subscription began are lost, so its confirmation counts as one.
            self.woken.update(self._queues)
            return True
        if kind != b"message":
            return False

        if not data:
            # This wakeup for a lane goes to all consumers, on the channel of its queue.
            self.is_lane_ready = True
            self._note_lane(channel.decode().removeprefix(f"{self._keys.wakeup_channel}:"))
        elif channel == self._own_channel and data.startswith(_LANE_WAKEUP):
            # The sender has chosen this consumer for a lane.
            self._note_lane(data.removeprefix(_LANE_WAKEUP).decode())
            return True
        elif channel == self._own_channel:
            # The rotation sends "turn" to the member whose turn begins, and "help" to a further one if a member leaves.
            if self._is_standing_by:  # otherwise it has received every wakeup
                self._is_standing_by = False
                self._was_list_named = data == b"help"
                self.conn.send((("SUBSCRIBE", self._keys.wakeup_channel),))
        elif data in self._watched:
            self.is_lane_ready = True
            self.woken.add(self._watched[data])
        elif data in self._lists:
            self._was_list_named = True
            self.woken.add(self._lists[data])
            return True
        return False

    def _note_lane(self, queue: str) -> None:
        self.has_seen_lanes = True
        self.woken.add(queue)
        self._lane_queues.add(queue)
        self._unreported_queues.add(queue)

"""Waiting for messages without asking: one blocked connection for each list, which brings what it was woken for.

A connection says two things in one write: move the next message of a list into an inbox of ours, waiting for one; and
claim what is in the inbox, with what else there is. So a waiting node is woken by the claimed message itself.
"""

from __future__ import annotations

import select
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from celeriac.model.message import Delivery
from celeriac.stores.faults import StoreFault, StoreUnavailable
from celeriac.stores.memory_bells import MemoryBell
from celeriac.stores.redis_address import Address
from celeriac.stores.redis_bell import Bell
from celeriac.stores.redis_claims import Claims, Lost
from celeriac.stores.redis_errors import ServerError
from celeriac.stores.redis_keys import Keys
from celeriac.stores.redis_line import Line
from celeriac.stores.redis_link import NOTHING, Link
from celeriac.stores.redis_step import EMPTY, LOST, Holder, Inbox, Wish, answer_of

LISTS_MAX = 32
"""So many lists are waited for, each by a connection; those beyond are looked at now and then."""
_BLOCK_S = 90
_LATE_S = 3.0
"""A wait that has not ended so long after it should have is waiting at a dead connection."""
_STOP_S = 2.0
_ENDS_S = 0.02
"""A wait that was told to end ends within a round trip, or had not begun."""
_LOOK_S = 1.0
"""How often is looked for what rings no bell: queues that are paused, lists beyond the limit."""
_REPLIES = 2


class _Watch:
    """One list and the connection that waits for it."""

    def __init__(self, address: Address, slot: int, step: int, queue: str) -> None:
        self.link = Link(address, "celeriac-waits")
        self.slot = slot
        self.inbox = Inbox(step, queue)
        self.is_armed = False
        self.holder: Holder | None = None
        self.queues: Sequence[str] = ()
        self.number = 0
        self.is_unsure = False
        """What its last claim brought was not read."""
        self.is_paused = False
        self.armed_at = 0.0
        self.replies: list[Any] = []
        self.waits = 0
        """How often it began to wait."""


class Listener:
    """Waits for some queues. One thread at a time.

    :param line: ends waits before their time
    """

    def __init__(self, claims: Claims, line: Line, keys: Keys, queues: Sequence[str]) -> None:
        self._claims = claims
        self._line = line
        self._keys = keys
        self.queues = tuple(queues)
        self._queues = tuple(dict.fromkeys(queues))
        lists = [(step, queue) for step in keys.steps for queue in self._queues]
        self._watches = {
            at: _Watch(line.address, claims.new_slot(), step, queue)
            for at, (step, queue) in enumerate(lists[:LISTS_MAX])
        }
        beyond = [keys.list_of(queue, step) for step, queue in lists[LISTS_MAX:]]
        self._bell = Bell(line, keys, beyond) if beyond else None
        self._poll = select.epoll()
        self._wakeup = MemoryBell(())
        self._wake_fd = self._wakeup.fileno()
        self._poll.register(self._wake_fd, select.EPOLLIN)
        self._by_fd: dict[int, _Watch] = {}
        self._troubles = claims.troubles
        self._limit = 1
        self._turn = 0
        self._looked_at = time.monotonic()
        self.is_on = False
        self.was_called = False
        """Whether `call` woke it since this was last set to False."""

    def fileno(self) -> int:
        """Readable when something came."""
        return self._poll.fileno()

    def call(self) -> None:
        """Have whoever waits here look; any thread."""
        self.was_called = True
        self.wake()

    def wake(self) -> None:
        """Have whoever waits here come by; any thread."""
        with suppress(OSError):
            self._wakeup.ring()

    def wait(self, seconds: float) -> bool:
        """Wait until something came."""
        return bool(self._poll.poll(max(0.0, seconds), 1))

    # ---------------------------------------------------------------- waiting

    @property
    def is_armed(self) -> bool:
        """Whether it waits at every list that is not paused, and trusts its connections."""
        return self._troubles == self._claims.troubles and all(
            watch.is_armed or watch.is_paused for watch in self._watches.values()
        )

    def arm(self, limit: int) -> None:
        """Wait at every list, for so many messages at most. Raises StoreFault."""
        self.is_on = True
        self._limit = max(1, limit)
        claims = self._claims
        if self._troubles != claims.troubles:
            self._mistrust()
        try:
            for watch in self._watches.values():
                if watch.is_armed and watch.holder is not claims.holder:
                    self._drop(watch)
                if not watch.is_armed and not watch.is_paused:
                    self._arm(watch)
            if self._bell is not None and self._bell.hang():
                self._poll.register(self._bell.link.fileno(), select.EPOLLIN)
        except StoreFault:
            # Whatever it is: who does not wait must look, or nobody would see that it is over.
            claims.troubles += 1
            raise

    def _arm(self, watch: _Watch) -> None:
        claims = self._claims
        link = watch.link
        if not link.is_open or watch.holder is not claims.holder:
            self._prepare(watch)
        holder = claims.holder
        queues = self._queues
        if len(queues) > 1:
            # Each claim begins with another queue, so that none starves.
            self._turn = turn = (self._turn + 1) % len(queues)
            queues = queues[turn:] + queues[:turn]
        watch.holder, watch.queues = holder, queues
        watch.number = claims.new_number()
        step, queue = watch.inbox
        keys = self._keys
        wish = Wish(queues, self._limit, watch.inbox)
        wait = ("BLMOVE", keys.list_of(queue, step), keys.inbox(holder.name, step, queue), "RIGHT", "LEFT", _BLOCK_S)
        watch.replies = []
        watch.is_unsure = True
        link.send((wait, claims.scripts.step_command(holder, EMPTY, wish, watch.slot, watch.number)))
        watch.is_armed = True
        watch.waits += 1
        watch.armed_at = time.monotonic()

    def _prepare(self, watch: _Watch) -> None:
        """Connect, for the present holder; what an earlier wait brought and nobody read is put back before."""
        claims = self._claims
        if not claims.holder.is_joined or claims.is_in_debt:
            claims.step((), Wish((), 0))
        link = watch.link
        if not link.is_open:
            link.connect(claims.bound_s)
            self._by_fd[link.fileno()] = watch
            self._poll.register(link.fileno(), select.EPOLLIN)
        holder = claims.holder
        step, queue = watch.inbox
        replies = link.run(
            (
                ("SCRIPT", "LOAD", claims.scripts.step.text),
                ("HSET", self._keys.node(holder.name), f"i{step}:{queue}", 1),
            ),
            claims.bound_s,
        )
        for reply in replies:
            if isinstance(reply, ServerError):
                raise link.fault(reply)

    # ---------------------------------------------------------------- what comes

    def drain(self) -> list[Delivery]:
        """What came, claimed; without waiting."""
        got: list[Delivery] = []
        for fd, _ in self._poll.poll(0):
            if fd == self._wake_fd:
                self._wakeup.heard()
            elif fd not in self._by_fd:
                self._hear_bell()
            else:
                watch = self._by_fd[fd]
                got += self._read(watch, 0.0)
                if not watch.is_armed and watch.link.is_open and not watch.is_paused and not got:
                    # Its time was over, or what it brought must wait.
                    try:
                        self._arm(watch)
                    except StoreFault:
                        self._claims.troubles += 1
        return got

    def _hear_bell(self) -> None:
        assert self._bell is not None
        try:
            self.was_called = self._bell.heard() or self.was_called
        except StoreUnavailable:
            # The kernel forgets a descriptor that was closed.
            self._claims.troubles += 1

    def _read(self, watch: _Watch, timeout_s: float) -> list[Delivery]:
        """The replies of a wait, if they are there."""
        link = watch.link
        if not watch.is_armed:
            # Nothing was asked, so all there can be is its end.
            self._claims.troubles += 1
            self._drop(watch)
            return []
        try:
            while len(watch.replies) < _REPLIES:
                reply = link.receive(timeout_s)
                if reply is NOTHING:
                    return []
                watch.replies.append(reply)
        except StoreUnavailable:
            self._claims.troubles += 1
            self._drop(watch)
            return []
        moved, told = watch.replies
        watch.replies = []
        watch.is_armed = False
        holder = watch.holder
        assert holder is not None
        cannot_wait = type(moved) is ServerError and moved.code != "UNBLOCKED"
        if type(told) is ServerError:
            self._claims.troubles += 1
            self._drop(watch)
            return []
        watch.is_unsure = False
        if told == LOST:
            self._claims.lose(holder)
            return []
        answer = answer_of(told)
        # Something that is no list has its name, or this user may not wait: it is looked at as seldom as one that is paused.
        watch.is_paused = cannot_wait or (bool(answer.due) and answer.due[0] == -1)
        got = self._claims.absorb(holder, watch.queues, answer)
        self._claims.note_due(watch.queues, answer)
        return got

    def must_look(self) -> bool:
        """Whether a look is due that nobody will ring for: connections failed, queues are paused, lists are too many."""
        if not self.is_on:
            return False
        now = time.monotonic()
        if self._troubles != self._claims.troubles:
            return True
        for watch in self._watches.values():
            if watch.is_armed:
                if now - watch.armed_at > _BLOCK_S + _LATE_S:
                    self._claims.troubles += 1
                    return True
                if watch.holder is not self._claims.holder:
                    return True
        looks = self._bell is not None or any(watch.is_paused for watch in self._watches.values())
        if looks and now - self._looked_at > _LOOK_S:
            self._looked_at = now
            for watch in self._watches.values():
                watch.is_paused = False
            return True
        return False

    # ---------------------------------------------------------------- ending

    def stop(self) -> list[Delivery]:
        """End the waits; what had come meanwhile. Never raises: what cannot be read now is put back later."""
        self.is_on = False
        if self._bell is not None:
            self._bell.link.close()
        armed = [watch for watch in self._watches.values() if watch.is_armed]
        got: list[Delivery] = []
        if not armed:
            return got
        deadline = time.monotonic() + _STOP_S
        try:
            while armed and time.monotonic() < deadline:
                # One whose wait had not begun when it was to end waits on: it is told again.
                self._line.run([("CLIENT", "UNBLOCK", watch.link.client_id) for watch in armed], _STOP_S)
                patience_s = _ENDS_S
                for watch in armed:
                    got += self._read(watch, patience_s)
                    if watch.is_armed:
                        patience_s = 0.0
                armed = [watch for watch in armed if watch.is_armed]
        except StoreFault:
            self._claims.troubles += 1
        for watch in armed:
            self._drop(watch)
        return got

    def close(self) -> None:
        """Close all connections. Idempotent; call `stop` before."""
        for watch in self._watches.values():
            self._drop(watch)
        if self._bell is not None:
            self._bell.link.close()
        if not self._poll.closed:
            self._poll.close()
            self._wakeup.close()

    def _mistrust(self) -> None:
        """Something went wrong with the server: connections that wait may be dead without knowing it."""
        self._troubles = self._claims.troubles
        if self._bell is not None:
            self._bell.link.close()
        for watch in self._watches.values():
            self._drop(watch)

    def _drop(self, watch: _Watch) -> None:
        watch.is_armed = False
        if watch.is_unsure and watch.holder is not None:
            self._claims.give_up(Lost(watch.holder, watch.slot, watch.number, watch.inbox))
        watch.is_unsure = False
        link = watch.link
        if link.is_open:
            fd = link.fileno()
            self._by_fd.pop(fd, None)
            with suppress(OSError):
                self._poll.unregister(fd)
        else:
            # Its descriptor is closed already, and the kernel has forgotten it.
            for fd in [fd for fd, other in self._by_fd.items() if other is watch]:
                del self._by_fd[fd]
        link.close()

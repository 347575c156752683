"""Queues on a Redis server: what the broker is made of, put together."""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from celeriac.model.entities import Entities
from celeriac.model.errors import BrokerUnavailable
from celeriac.model.message import Claim, Delivery, Message, Receipt, Settled, Settlement
from celeriac.stores.faults import StoreFault
from celeriac.stores.redis_address import Address, options_of
from celeriac.stores.redis_admin import Admin
from celeriac.stores.redis_bus import RedisBus
from celeriac.stores.redis_claims import STEP_S, Claims
from celeriac.stores.redis_dead import FailureKeys
from celeriac.stores.redis_exchanges import Exchanges
from celeriac.stores.redis_janitor import Janitor
from celeriac.stores.redis_leases import Leases
from celeriac.stores.redis_line import Line
from celeriac.stores.redis_listen import Listener
from celeriac.stores.redis_options import keys_of, layout_of, replicas_of, visibility_of
from celeriac.stores.redis_publish import Publisher
from celeriac.stores.redis_server import notices_of
from celeriac.stores.redis_step import NO_WISH, Scripts, Wish

DEFAULT_LEASE_S = 6.0
_DAY_S = 86400.0
_SWEEP_S = 0.5
"""How often a taker that waits looks after the others, in programs without a node."""
_LOOK_S = 1.0
_WISH_FIRST = 16
"""How many a wait may bring while nobody has said how many are wanted."""
_SPARE_MAX = 4
"""So many sets of connections are kept for the next takes that wait."""


class RedisQueues:
    """One opened broker: lines, holder, publisher, and what waits."""

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        options = options_of(url, options)
        self.address = address = Address.parse(url, options)
        self.keys = keys = keys_of(address, options)
        layout = layout_of(url, address, options)
        self.keeps_results = layout is not None or options.get("result_backend", 0) is None
        self.store_id = address.store_id if layout is None else layout.store_id
        self._lease_s = float(options.get("lease_s", DEFAULT_LEASE_S))
        self._line = line = Line(address, f"celeriac-{secrets.token_hex(6)}")
        # Who renews a lease sweeps, too: no answer is waited for so long that the lease ends.
        patient = replace(address, timeout_s=min(STEP_S, address.timeout_s))
        self._beat = beat = Line(patient, "celeriac-beat")
        self._replicas = replicas_of(options)
        # Never in the way of a step: what nobody waits for goes over the other connection.
        self._bus = RedisBus(address, beat, keys, options)
        unnamed = Entities()
        self.exchanges = Exchanges(beat, keys, self._bus, options.get("entities") or (lambda: unnamed))
        self._publisher = Publisher(line, keys, self.exchanges, self._replicas)
        scripts = Scripts(keys, address.db, address.db if layout is None else layout.db)
        self._claims = claims = Claims(line, keys, scripts, self._publisher, layout)
        self._leases = Leases(claims, beat, keys)
        failures = None if layout is None else FailureKeys(layout.task_prefix, layout.db, layout.formats)
        self._admin = Admin(line, keys, failures)
        self._janitor = Janitor(
            beat,
            keys,
            claims.watcher,
            lease_s=self._lease_s,
            dead_expires_s=float(options.get("dead_expires_s") or 30 * _DAY_S),
            visibility_s=visibility_of(options),
        )
        self._lock = threading.Lock()
        self._listener: Listener | None = None
        self._spare: dict[tuple[str, ...], list[Listener]] = {}
        self._waiting: set[Listener] = set()
        self._kept: list[Delivery] = []
        self._wish = _WISH_FIRST
        self._looked_at = 0.0
        self._is_open = False

    # ---------------------------------------------------------------- life

    def open(self) -> None:
        """Connect. Raises StoreUnavailable, StoreMisconfigured. Idempotent."""
        if self._is_open:
            return
        self._line.open()
        self._claims.begin(self._lease_s)
        self._is_open = True

    def close(self) -> None:
        """Give back what nobody has looked at, and close everything. Idempotent."""
        if not self._is_open:
            return
        self._is_open = False
        self.call_waiters()
        # A server that is away takes back by itself what is left there.
        with suppress(*StoreFault):
            self._stop_listening()
        with self._lock:
            spare = [one for found in self._spare.values() for one in found]
            self._spare.clear()
        for listener in (*spare, *([self._listener] if self._listener is not None else [])):
            listener.close()
        self._listener = None
        with suppress(*StoreFault):
            self._claims.leave()
        with suppress(*StoreFault):
            self._janitor.leave()
        self._bus.close()
        self._line.close()
        self._beat.close()

    def _check_open(self) -> None:
        if not self._is_open:
            raise BrokerUnavailable("the Redis broker is closed; call open() first")

    @property
    def admin(self) -> Admin:
        """What tools do to queues. Raises BrokerUnavailable if this is closed."""
        self._check_open()
        return self._admin

    @property
    def bus(self) -> RedisBus:
        """Broadcasts. Raises BrokerUnavailable if this is closed."""
        self._check_open()
        return self._bus

    # ---------------------------------------------------------------- Broker

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages`, or raise and store none."""
        if not self._is_open:
            self._check_open()
        self._publisher.publish(messages)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit`; return as soon as there is one, or empty after about `wait_s`."""
        if not self._is_open:
            self._check_open()
        listener = self._listener
        listens = listener is not None and listener.is_on
        if listens and not self._kept:
            self._fetch()
        got: Sequence[Delivery] = self._take_kept(queues, limit)
        if not got:
            got = self._step((), queues, limit).deliveries
        if not got and self._claims.holder.held:
            # Whose lease is over gets nothing before what it had is taken back.
            self._janitor.sweep_sometimes()
        if not got and wait_s > 0 and not listens:
            return self._take_waiting(tuple(queues), limit, wait_s)
        self._rearm(limit - len(got))
        return got

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None) -> Settled:
        """Verdicts, records, follow-ups and the next claim as one step."""
        if not self._is_open:
            self._check_open()
        if then_take is None:
            return self._claims.step(settlements, NO_WISH) if settlements else Settled()
        kept = self._take_kept(then_take.queues, then_take.limit)
        try:
            settled = self._step(settlements, then_take.queues, then_take.limit - len(kept))
        except BaseException:
            with self._lock:
                self._kept = [*kept, *self._kept]
            raise
        if kept:
            # The step may have found out that others have taken back what came before it; it may have brought the same again.
            held = self._claims.holder.held
            kept = [one for one in kept if one.receipt.key in held]
        self._rearm(then_take.limit - len(kept) - len(settled.deliveries))
        return Settled(settled.stale, (*kept, *settled.deliveries)) if kept else settled

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on everything held here; return what is no longer held."""
        self._check_open()
        return self._leases.extend(receipts, lease_s)

    def _step(self, settlements: Sequence[Settlement], queues: Sequence[str], limit: int) -> Settled:
        claims = self._claims
        now = time.time()
        if len(queues) > 1:
            self._turn = turn = (self._turn + 1) % len(queues)
            queues = (*queues[turn:], *queues[:turn])
        settled = claims.step(settlements, Wish(queues, limit))
        if limit > len(settled.deliveries):
            # All that was due is here; what is still known to become due stays known.
            self._publisher.forget_due(now)
        self._pay_debts()
        return settled

    def _pay_debts(self) -> None:
        """Now, or with the next step: what has come is to be given in any case."""
        if self._claims.is_in_debt:
            with suppress(*StoreFault):
                self._claims.step((), NO_WISH)

    _turn = 0

    # ---------------------------------------------------------------- waiting in take

    def _take_waiting(self, queues: tuple[str, ...], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Wait with connections of our own: no node listens here."""
        deadline = time.monotonic() + wait_s
        listener = self._spare_listener(queues)
        got: list[Delivery] = []
        try:
            while not got and self._is_open:
                listener.arm(limit)
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    break
                listener.wait(self._patience(queues, left_s))
                got = listener.drain()
                if not got and self._is_worth_a_look(listener, queues):
                    got = list(self._step((), queues, limit).deliveries)
            got += listener.stop()
        except BaseException:
            got += listener.stop()
            listener.close()
            with self._lock:
                self._waiting.discard(listener)
            if not got:
                raise
            # These are ours; the next call tells what is wrong.
            self._claims.hand_back(got[limit:])
            return got[:limit]
        self._put_away(queues, listener)
        self._pay_debts()
        if len(got) > limit:
            self._claims.hand_back(got[limit:])
        return got[:limit]

    def _patience(self, queues: Sequence[str], left_s: float) -> float:
        due_at = self._publisher.next_due_at(queues)
        if due_at is not None:
            left_s = min(left_s, max(0.0, due_at - time.time()))
        return min(left_s, _SWEEP_S)

    def _is_worth_a_look(self, listener: Listener, queues: Sequence[str]) -> bool:
        if not self._is_open:
            return False
        self._janitor.sweep_sometimes()
        called, listener.was_called = listener.was_called, False
        due_at = self._publisher.next_due_at(queues)
        return (
            called or listener.must_look() or self._claims.is_in_debt or (due_at is not None and due_at <= time.time())
        )

    def _spare_listener(self, queues: tuple[str, ...]) -> Listener:
        with self._lock:
            spare = self._spare.get(queues)
            listener = spare.pop() if spare else Listener(self._claims, self._line, self.keys, queues)
            self._waiting.add(listener)
            return listener

    def _put_away(self, queues: tuple[str, ...], listener: Listener) -> None:
        with self._lock:
            self._waiting.discard(listener)
            if self._is_open and sum(map(len, self._spare.values())) < _SPARE_MAX:
                self._spare.setdefault(queues, []).append(listener)
                return
        listener.close()

    def call_waiters(self) -> None:
        """Have everybody who waits here look."""
        with self._lock:
            waiting = list(self._waiting)
        for listener in waiting:
            listener.call()
        if self._listener is not None:
            self._listener.call()

    # ---------------------------------------------------------------- Pollable

    def listen(self, queues: Sequence[str]) -> int | None:
        """Begin to wait for these queues; a descriptor. No queues: stop, and give back what nobody took."""
        if not queues:
            self._stop_listening()
            return None
        listener = self._listener
        if listener is None or listener.queues != tuple(queues):
            if listener is not None:
                self._stop_listening()
                listener.close()
            listener = self._listener = Listener(self._claims, self._line, self.keys, queues)
        # Who cannot wait now looks, and is told then what is wrong.
        with suppress(*StoreFault):
            listener.arm(self._wish)
        return listener.fileno()

    def heard(self) -> bool:
        """Fetch what came."""
        listener = self._listener
        if listener is None:
            return False
        before = len(self._kept)
        self._fetch()
        called, listener.was_called = listener.was_called, False
        left = self._wish - len(self._kept)
        if len(self._kept) > before:
            # To wait again takes a moment, and what came is to be on its way first: so at the next call.
            listener.wake()
        elif listener.is_on and left > 0:
            with suppress(*StoreFault):
                listener.arm(left)
        return called or bool(self._kept)

    def _fetch(self) -> None:
        listener = self._listener
        if listener is not None and (got := listener.drain()):
            with self._lock:
                self._kept += got

    def changed(self) -> bool:
        """Whether it is time to look."""
        if self._listener is not None and self._listener.is_on:
            return self._listener.must_look() or self._claims.is_in_debt
        now = time.monotonic()
        if now - self._looked_at < _LOOK_S:
            return False
        self._looked_at = now
        return True

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """When the next delayed message that is known here becomes due."""
        return self._publisher.next_due_at(queues)

    def ring(self, queue: str) -> None:
        """Give what came of this queue to others, and wake who listens here."""
        self._check_open()
        with self._lock:
            mine = [one for one in self._kept if one.message.queue == queue]
            self._kept = [one for one in self._kept if one.message.queue != queue]
        self._claims.hand_back(mine)
        self.call_waiters()

    def _stop_listening(self) -> None:
        listener = self._listener
        if listener is not None and listener.is_on:
            got = listener.stop()
            with self._lock:
                self._kept += got
        with self._lock:
            mine, self._kept = self._kept, []
        self._claims.hand_back(mine)

    def _take_kept(self, queues: Sequence[str], limit: int) -> list[Delivery]:
        """What came while we listened and nobody has looked at."""
        if not self._kept:
            return []
        with self._lock:
            fitting = [one for one in self._kept if one.message.queue in queues][:limit]
            taken = {one.receipt for one in fitting}
            self._kept = [one for one in self._kept if one.receipt not in taken]
        return fitting

    def _rearm(self, limit: int) -> None:
        """Whoever is still hungry goes on waiting, also at the lists that have just given something."""
        if limit > 0:
            self._wish = limit
            listener = self._listener
            if listener is not None and listener.is_on and not listener.is_armed:
                # Not here: what was just taken is to be on its way first.
                listener.wake()

    # ---------------------------------------------------------------- Swept, Running, Noticed

    def sweep(self) -> int:
        """Look after the store, if nobody else does."""
        self._check_open()
        self.exchanges.renew()
        return self._janitor.sweep()

    def may_have_parked(self) -> bool:
        """False if nothing was parked at the last look."""
        return self._janitor.saw_parked

    def note_running(self, keys: Sequence[int]) -> None:
        """These messages are being run."""
        self._check_open()
        self._leases.note_running(keys)

    def notices(self) -> Sequence[str]:
        """What somebody who starts a worker should know of this server."""
        self._check_open()
        return notices_of(self._beat, self._replicas)

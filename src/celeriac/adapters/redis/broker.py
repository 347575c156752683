"""The Redis broker, compatible with Celery's key layout.

It handles ``redis://``, ``rediss://``, ``redis+socket://``, ``sentinel://`` and related URLs, and ties together
publishing, claims, leases, listening and maintenance.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

from msgspec.structs import replace

from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreRejected
from celeriac.adapters.base.options import DEFAULT_DEAD_EXPIRES_S, DEFAULT_LEASE_S
from celeriac.adapters.base.priorities import rotated
from celeriac.adapters.redis.admin import RedisAdmin
from celeriac.adapters.redis.backlog import RedisBacklog
from celeriac.adapters.redis.bus import RedisBus
from celeriac.adapters.redis.claims import STEP_S, RedisClaims
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.url import RedisAddress, merge_url_options
from celeriac.adapters.redis.consumer import RedisQueueListener
from celeriac.adapters.redis.dead_letters import FailureKeys
from celeriac.adapters.redis.diagnostics import check_layout, fetch_notices
from celeriac.adapters.redis.exchanges import RedisExchanges
from celeriac.adapters.redis.failures import RedisFailures
from celeriac.adapters.redis.leases import RedisLeases
from celeriac.adapters.redis.options import (
    build_keys,
    colocated_result_layout,
    parse_blocking_connections,
    parse_publish_replicas,
    parse_visibility_timeout,
)
from celeriac.adapters.redis.publish import RedisPublisher
from celeriac.adapters.redis.step import NO_DEMAND, ClaimDemand, LeaseScripts
from celeriac.adapters.redis.sweep import RedisJanitor
from celeriac.model.entities import Entities, Exchange, Queue
from celeriac.model.errors import BrokerUnavailable
from celeriac.model.facts import BrokerFacts
from celeriac.model.message import (
    Claim,
    DeadLetter,
    Delivery,
    Depth,
    Message,
    MessageState,
    PeekedMessage,
    Receipt,
    Settlement,
    SettleResult,
)
from celeriac.model.ports import FailureStore, Subscription
from celeriac.model.ports._facade import _FacadeBroker
from celeriac.model.ports.lanes import Lane

_DAY_S = 86400.0
_SWEEP_S = 0.5
"""Interval between sweeps while `take` blocks, for programs that run no node."""
_POLL_S = 1.0
_INITIAL_DEMAND = 16
"""The maximum number of messages that a wait claims before any caller has given a limit."""
_IDLE_LISTENERS_MAX = 4
"""The maximum number of idle listeners kept for later blocking calls of `take`."""


class RedisBroker(_FacadeBroker):
    """A broker on one Redis server.

    The guide "Write a broker" lists the ports that it implements.

    Args:
        url: The broker URL.
        options: Celery's transport options, plus ``lease_s``, ``connect_timeout_s``, ``timeout_s``,
            ``publish_replicas``, ``blocking_connections``, ``dead_expires_s``, ``result_backend`` (a mapping with the
            result backend's ``url`` and ``options``) and ``entities`` (a function that returns the app's queues and
            exchanges).

    Raises:
        BrokerMisconfigured: The URL or an option is invalid.
    """

    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        options = merge_url_options(url, options)
        address = RedisAddress.parse(url, options)
        self._keys = keys = build_keys(address, options)
        layout = colocated_result_layout(url, address, options)
        self._lease_s = float(options.get("lease_s", DEFAULT_LEASE_S))
        self._shared = shared = SharedRedisConnection(address, f"celeriac-{secrets.token_hex(6)}")
        # The thread that renews the lease also sweeps, so no reply may be awaited long enough for the lease to expire.
        bounded = replace(address, timeout_s=min(STEP_S, address.timeout_s))
        self._maintenance = maintenance = SharedRedisConnection(bounded, "celeriac-maintenance")
        self._replicas = parse_publish_replicas(options)
        self._blocking_max = parse_blocking_connections(options)
        # Background traffic uses the maintenance connection, so that it never delays a step.
        self._bus = RedisBus(address, maintenance, keys, options)
        unnamed = Entities()
        self._exchanges = RedisExchanges(maintenance, keys, self._bus, options.get("entities") or (lambda: unnamed))
        self._publisher = RedisPublisher(shared, keys, self._exchanges, self._replicas)
        scripts = LeaseScripts(keys, address.db, address.db if layout is None else layout.db)
        self._claims = claims = RedisClaims(shared, keys, scripts, self._publisher, layout)
        self._leases = RedisLeases(claims, maintenance, keys)
        failures = None if layout is None else FailureKeys(layout.task_prefix, layout.db, layout.formats)
        self._admin = RedisAdmin(shared, keys, failures)
        self._failures = RedisFailures(shared, keys, self._check_open)
        self._janitor = RedisJanitor(
            maintenance,
            keys,
            claims.janitor_id,
            lease_s=self._lease_s,
            dead_expires_s=float(options.get("dead_expires_s") or DEFAULT_DEAD_EXPIRES_S),
            visibility_s=parse_visibility_timeout(options),
        )
        self._lock = threading.Lock()
        self._listener: RedisQueueListener | None = None
        self._idle_listeners: dict[tuple[str, ...], list[RedisQueueListener]] = {}
        self._waiting: set[RedisQueueListener] = set()
        self._buffered: list[Delivery] = []
        self._demand = _INITIAL_DEMAND
        self._caller_rearms = False
        self._is_rearm_due = False
        self._turn = 0
        self._polled_at = 0.0
        self._is_open = False
        self._facts = BrokerFacts(
            name="redis",
            run_tracking="reported",
            lease="timed",
            durability="process",
            shared=True,
            ordered=True,
            priorities=len(keys.steps),
            delays=True,
            batch_is_atomic=True,
            atomic_commit=layout is not None or options.get("result_backend", 0) is None,
            atomic_follow_ups=True,
            claims_in_settle=True,
            counts_crashes=True,
            cancels=True,
            lanes="ordered",
            store_id=address.store_id if layout is None else layout.store_id,
        )

    @property
    def facts(self) -> BrokerFacts:
        """The capabilities of this broker."""
        return self._facts

    # ---------------------------------------------------------------- lifecycle

    @property
    def failures(self) -> FailureStore:
        """The failures and dead letters."""
        return self._failures

    def open(self) -> None:
        """Connect. Idempotent. Raises `StoreUnavailable` or `StoreMisconfigured`."""
        if self._is_open:
            return
        self._shared.open()
        self._claims.begin(self._lease_s)
        self._is_open = True

    def close(self) -> None:
        """Return buffered messages to their queues and close all connections. Idempotent.

        Other claims remain until their lease expires.
        """
        if not self._is_open:
            return
        self._is_open = False
        self._wake_waiters()
        # If the server is unavailable, the remaining claims are returned when the lease expires.
        with suppress(*STORE_ERRORS):
            self._stop_listening()
        with self._lock:
            idle = [one for found in self._idle_listeners.values() for one in found]
            self._idle_listeners.clear()
        for listener in (*idle, *([self._listener] if self._listener is not None else [])):
            listener.close()
        self._listener = None
        with suppress(*STORE_ERRORS):
            self._claims.leave()
        with suppress(*STORE_ERRORS):
            self._janitor.leave()
        self._bus.close()
        self._shared.close()
        self._maintenance.close()

    def _check_open(self) -> None:
        if not self._is_open:
            raise BrokerUnavailable("the Redis broker is closed; call open() first")

    # ---------------------------------------------------------------- Broker

    def publish(self, messages: Sequence[Message]) -> None:
        """Store all of `messages`, or raise and store none."""
        self._check_open()
        self._publisher.publish(messages)

    def take(self, queues: Sequence[str], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Claim up to `limit` messages. Return as soon as there is one, or an empty sequence after about `wait_s`."""
        self._check_open()
        listener = self._listener
        listens = listener is not None and listener.is_listening
        if listens and not self._buffered:
            self._fetch()
        got: Sequence[Delivery] = self._take_buffered(queues, limit)
        if not got:
            got = self._step((), queues, limit).deliveries
            if listener is not None:
                listener.note_poll(was_futile=not got)
        if listens and listener is not None:
            listener.repeat_wakeups()
        if not got and self._claims.owner.held:
            # An owner with an expired lease gets nothing until a sweep has reclaimed its messages.
            self._janitor.sweep_if_due()
        if not got and wait_s > 0 and not listens:
            return self._take_waiting(tuple(queues), limit, wait_s)
        self._rearm(limit - len(got))
        return got

    def settle(self, settlements: Sequence[Settlement], then_take: Claim | None = None) -> SettleResult:
        """Commit verdicts, result records and follow-ups, and claim the next messages, in one atomic step."""
        self._check_open()
        if then_take is None:
            return self._claims.step(settlements, NO_DEMAND) if settlements else SettleResult()
        buffered = self._take_buffered(then_take.queues, then_take.limit)
        try:
            settled = self._step(settlements, then_take.queues, then_take.limit - len(buffered))
        except BaseException:
            with self._lock:
                self._buffered = [*buffered, *self._buffered]
            raise
        if buffered:
            # The step may have found the lease lost. The buffered messages were reclaimed then, and may be in its
            # reply.
            held = self._claims.owner.held
            buffered = [one for one in buffered if one.receipt.key in held]
        self._rearm(then_take.limit - len(buffered) - len(settled.deliveries))
        return SettleResult(settled.stale, (*buffered, *settled.deliveries)) if buffered else settled

    def extend(self, receipts: Sequence[Receipt], lease_s: float) -> Sequence[Receipt]:
        """Renew the lease on all claims and return the receipts that are no longer held."""
        self._check_open()
        lost = self._leases.extend(receipts, lease_s)
        # An owner that takes no messages for a long time would otherwise never do its pending work.
        self._claims.flush_pending_work()
        return lost

    def _step(self, settlements: Sequence[Settlement], queues: Sequence[str], limit: int) -> SettleResult:
        now = time.time()
        self._turn += 1
        queues = rotated(queues, self._turn) if len(queues) > 1 else queues
        listener = self._listener if limit > 0 else None
        is_partial = listener is not None and not listener.begin_claim(queues)
        settled = self._claims.step(settlements, ClaimDemand(queues, limit))
        if listener is not None:
            listener.end_claim(len(settled.deliveries), limit)
        if limit > len(settled.deliveries) and not is_partial:
            # Every message that was due has been claimed. Future due times are kept.
            self._publisher.forget_due(now)
        self._claims.flush_pending_work()
        return settled

    # ---------------------------------------------------------------- waiting in take

    def _take_waiting(self, queues: tuple[str, ...], limit: int, wait_s: float) -> Sequence[Delivery]:
        """Block on dedicated connections until a message arrives. Used when no node is listening."""
        deadline = time.monotonic() + wait_s
        listener = self._acquire_listener(queues)
        got: list[Delivery] = []
        try:
            while not got and self._is_open:
                listener.arm(limit)
                left_s = deadline - time.monotonic()
                if left_s <= 0:
                    break
                listener.wait(self._wait_timeout(queues, left_s))
                got = listener.drain()
                if not got and self._should_poll(listener, queues):
                    got = list(self._step((), queues, limit).deliveries)
                    listener.note_poll(was_futile=False)  # nothing else would poll soon
            got += listener.stop()
        except BaseException:
            got += listener.stop()
            listener.close()
            with self._lock:
                self._waiting.discard(listener)
            if not got:
                raise
            # These messages are already claimed, so deliver them. The next call reports the error.
            self._claims.return_unprocessed(got[limit:])
            return got[:limit]
        self._release_listener(queues, listener)
        self._claims.flush_pending_work()
        if len(got) > limit:
            self._claims.return_unprocessed(got[limit:])
        return got[:limit]

    def _wait_timeout(self, queues: Sequence[str], left_s: float) -> float:
        if (due_at := self._publisher.next_due_at(queues)) is not None:
            left_s = min(left_s, max(0.0, due_at - time.time()))
        return min(left_s, _SWEEP_S)

    def _should_poll(self, listener: RedisQueueListener, queues: Sequence[str]) -> bool:
        if not self._is_open:
            return False
        self._janitor.sweep_if_due()
        is_requested, listener.poll_requested = listener.poll_requested, False
        due_at = self._publisher.next_due_at(queues)
        return (
            is_requested
            or listener.needs_poll()
            or self._claims.has_pending_work
            or (due_at is not None and due_at <= time.time())
        )

    def _new_listener(self, queues: Sequence[str]) -> RedisQueueListener:
        return RedisQueueListener(self._claims, self._shared, self._keys, queues, self._blocking_max)

    def _acquire_listener(self, queues: tuple[str, ...]) -> RedisQueueListener:
        with self._lock:
            idle = self._idle_listeners.get(queues)
            listener = idle.pop() if idle else self._new_listener(queues)
            self._waiting.add(listener)
            return listener

    def _release_listener(self, queues: tuple[str, ...], listener: RedisQueueListener) -> None:
        with self._lock:
            self._waiting.discard(listener)
            if self._is_open and sum(map(len, self._idle_listeners.values())) < _IDLE_LISTENERS_MAX:
                self._idle_listeners.setdefault(queues, []).append(listener)
                return
        listener.close()

    def _wake_waiters(self) -> None:
        """Wake every waiter on this broker and make it poll."""
        with self._lock:
            waiting = [*self._waiting, self._listener]
        for listener in filter(None, waiting):
            listener.request_poll()

    # ---------------------------------------------------------------- SupportsWakeup

    def listen(self, queues: Sequence[str]) -> int | None:
        """Start listening on `queues` and return a descriptor. With no queues, stop and return buffered messages."""
        if not queues:
            self._stop_listening()
            return None
        listener = self._listener
        if listener is None or listener.queues != tuple(queues):
            if listener is not None:
                self._stop_listening()
                listener.close()
            listener = self._listener = self._new_listener(queues)
        # If blocking fails now, the caller polls instead and gets the error then.
        with suppress(*STORE_ERRORS):
            listener.arm(self._demand)
        return listener.fileno()

    def drain_wakeups(self) -> bool:
        """Buffer the messages that have arrived, and return whether the caller should call `take`."""
        if (listener := self._listener) is None:
            return False
        before = len(self._buffered)
        self._fetch()
        is_requested, listener.poll_requested = listener.poll_requested, False
        if len(self._buffered) > before:
            self._rearm_later(listener)
        else:
            self._arm(listener)
        return is_requested or bool(self._buffered)

    def woken_queues(self) -> Collection[str]:
        """Return the queues that have had a wakeup, or whose messages are buffered."""
        return {*(self._listener.woken if self._listener else ()), *(one.message.queue for one in self._buffered)}

    def idle_s(self) -> float:
        """Return for how many seconds nothing can change without a wakeup."""
        return 0.0 if self._listener is None else self._listener.idle_s()

    def rearm(self) -> None:
        """Block again on the lists that have delivered. See `celeriac.model.ports.SupportsRearm`."""
        self._caller_rearms = True
        if self._is_rearm_due and self._listener is not None:
            self._is_rearm_due = False
            if self._buffered:
                self._listener.wake()  # the caller takes these messages or hands them back
            else:
                self._arm(self._listener)

    def _rearm_later(self, listener: RedisQueueListener) -> None:
        """Defer re-arming, which takes time, so that new messages are dispatched first."""
        if self._caller_rearms:
            self._is_rearm_due = True
        else:
            listener.wake()

    def _arm(self, listener: RedisQueueListener) -> None:
        if listener.is_listening and (left := self._demand - len(self._buffered)) > 0:
            with suppress(*STORE_ERRORS):  # the caller polls instead, and gets the error then
                listener.arm(left)

    def _fetch(self) -> None:
        if self._listener is not None and (got := self._listener.drain()):
            with self._lock:
                self._buffered += got

    def has_changed(self) -> bool:
        """Return whether it is time to poll even though the descriptor is not readable."""
        if self._listener is not None and self._listener.is_listening:
            return self._listener.needs_poll() or self._claims.has_pending_work
        if (now := time.monotonic()) - self._polled_at < _POLL_S:
            return False
        self._polled_at = now
        return True

    def next_due_at(self, queues: Sequence[str]) -> float | None:
        """Return the earliest known due time of a delayed message (wall clock), or None."""
        return self._publisher.next_due_at(queues)

    def wake_listener(self, queue: str) -> None:
        """Return this queue's buffered messages to the server and wake the local waiters."""
        self._check_open()
        with self._lock:
            mine = [one for one in self._buffered if one.message.queue == queue]
            self._buffered = [one for one in self._buffered if one.message.queue != queue]
        self._claims.return_unprocessed(mine)
        self._wake_waiters()

    def _stop_listening(self) -> None:
        listener = self._listener
        if listener is not None and listener.is_listening:
            got = listener.stop()
            with self._lock:
                self._buffered += got
        with self._lock:
            mine, self._buffered = self._buffered, []
        self._claims.return_unprocessed(mine)

    def _take_buffered(self, queues: Sequence[str], limit: int) -> list[Delivery]:
        """Remove and return up to `limit` messages of these queues that the listener has buffered."""
        if not self._buffered:
            return []
        taken: list[Delivery] = []
        with self._lock:
            buffered, self._buffered = self._buffered, []
            for one in buffered:
                (taken if len(taken) < limit and one.message.queue in queues else self._buffered).append(one)
        return taken

    def _rearm(self, limit: int) -> None:
        """If demand remains, have the listener block again on the lists that have just delivered."""
        if limit > 0:
            self._demand = limit
            listener = self._listener
            if not self._is_rearm_due and listener is not None and listener.is_listening and not listener.is_armed:
                self._rearm_later(listener)

    # ---------------------------------------------------------------- BrokerAdmin

    @property
    def backlog(self) -> RedisBacklog:
        """The waiting messages of all queues."""
        return RedisBacklog(self._shared, self._keys)

    def depth(self, queues: Sequence[str] = ()) -> Sequence[Depth]:
        """Return the message counts per queue, sorted by name."""
        self._check_open()
        return self._admin.depth(queues)

    def list_bindings(self) -> Sequence[tuple[str, str, str]]:
        """Return (queue, exchange, routing key) for each binding of a task queue, sorted."""
        self._check_open()
        return self._admin.list_bindings()

    def peek(self, queue: str, limit: int, state: MessageState | None = None) -> Sequence[PeekedMessage]:
        """Return the next messages in delivery order, optionally only those in `state`."""
        self._check_open()
        return self._admin.peek(queue, limit, state)

    def purge(self, queue: str) -> int:
        """Delete the ready and delayed messages of a queue and return their number."""
        self._check_open()
        return self._admin.purge(queue)

    def dead(self, queue: str | None, limit: int) -> Sequence[DeadLetter]:
        """Return dead and parked letters, newest first."""
        self._check_open()
        return self._admin.dead(queue, limit)

    def revive(
        self, ids: Sequence[str] = (), *, parked_tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Requeue dead letters, clearing their crash counts and failure records. Return their number."""
        self._check_open()
        return self._admin.revive(ids, parked_tasks=parked_tasks, until_at=until_at)

    def drop(self, ids: Sequence[str], *, until_at: float | None = None) -> int:
        """Delete dead letters permanently and return their number."""
        self._check_open()
        return self._admin.drop(ids, until_at=until_at)

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume deliveries from a queue."""
        self._check_open()
        self._admin.pause(queue, paused)
        self._wake_waiters()

    def cancel(self, ids: Sequence[str], keep_s: float = _DAY_S) -> None:
        """Mark tasks as cancelled and requeue their parked letters."""
        self._check_open()
        self._admin.cancel(ids, keep_s)

    def skip_lanes(self, names: frozenset[str]) -> None:
        """Leave these lanes out of later claims."""
        self._claims.skipped = names

    def largest_lanes(self, queue: str, limit: int) -> Sequence[Lane]:
        """Return up to `limit` lanes, the longest first."""
        self._check_open()
        return self._admin.lanes.describe(queue, limit)

    def lane(self, queue: str, name: str) -> Lane | None:
        """Return one lane, or None if it is empty."""
        self._check_open()
        return next(iter(self._admin.lanes.describe(queue, 1, name)), None) if name else None

    # ---------------------------------------------------------------- Bus

    def publish_topic(self, topic: str, data: bytes) -> int | None:
        """Publish to the current subscribers. Return their number, or None on a cluster."""
        self._check_open()
        return self._bus.publish(topic, data)

    def subscribe(self, topics: Sequence[str]) -> Subscription:
        """Subscribe to the messages published to `topics` from now on."""
        self._check_open()
        return self._bus.subscribe(topics)

    # ---------------------------------------------------------------- Crash counting and maintenance

    def sweep(self) -> int:
        """Requeue the claims of dead workers and remove expired data, unless another process is the janitor.

        Returns:
            The number of messages requeued.
        """
        self._check_open()
        self._exchanges.renew()
        return self._janitor.sweep(is_idle=self.idle_s() > 0 and self._claims.is_idle)

    def may_have_parked(self) -> bool:
        """Return False if the last sweep saw no parked messages, so that the caller can skip querying them."""
        return self._janitor.saw_parked

    def report_running(self, keys: Sequence[int]) -> None:
        """Record which claims are running. If this process dies, each of them counts one crash."""
        self._check_open()
        self._leases.report_running(keys)

    def notices(self) -> Sequence[str]:
        """Return warnings about the server's durability and topology, to be logged at worker startup."""
        self._check_open()
        check_layout(self._maintenance, self._keys)
        return fetch_notices(self._maintenance, self._replicas)

    # ---------------------------------------------------------------- SupportsTopology

    def check_queue(self, queue: str) -> None:
        """Validate a queue and bind it to its exchanges.

        Raises:
            BrokerRejected: The queue cannot be consumed from.
        """
        self._check_open()
        try:
            self._admin.check_queue(queue)
            self._exchanges.serve(queue)
        except StoreMisconfigured as exc:
            # A permission error on this queue must not stop the worker from consuming the others.
            raise StoreRejected(str(exc)) from exc

    def queue_declaration(self, queue: str) -> Queue:
        """Return the declaration of a queue."""
        return self._exchanges.queue_declaration(queue)

    def bind_queue(self, queue: str, exchange: Exchange, routing_key: str) -> None:
        """Bind a queue to an exchange with a routing key."""
        self._check_open()
        self._admin.check_queue(queue)
        self._exchanges.bind(queue, exchange, routing_key)

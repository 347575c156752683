"""Cancellations and queue pauses in a key-value store (``state_backend``), for brokers that can store neither.

Several brokers may share the store, so each key contains the identity of its broker
(`celeriac.adapters.base.identity`). A key has the form ``PREFIX:IDENTITY:KIND:NAME``, where the kind is, for example,
"cancelled" with a task id as the name, or "paused" with a queue.

A cancellation (or revocation) has to last until the message of its task is delivered, so it is first stored for a year.
When a worker receives the last message with that id, it shortens the lifetime.

A worker may be told to *tolerate* outages of the store. During an outage, it then goes on with what it knows: the
revocations that it has received as broadcasts, and the pauses as it last read them.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from typing import NamedTuple

from celeriac._core.model.errors import (
    BackendMisconfigured,
    BackendRejected,
    BackendUnavailable,
    BrokerMisconfigured,
    BrokerRejected,
    BrokerUnavailable,
)
from celeriac._core.model.ids import is_derived
from celeriac._core.model.marks.cancel_scope import REVOKED_MAX, revocable_ids, scope_of
from celeriac._core.model.message import Message
from celeriac._core.model.ports import AtomicKvStore, Broker, OptionalState, SortedStore, StateBackend
from celeriac._core.model.ports.markers import ForeignState
from celeriac._core.model.stores.state_keys import SHARED_SCHEDULES_PREFIX, schedule_prefix
from celeriac._core.runtime.recent import RecentDict
from celeriac.adapters.base.circuit_breaker import CircuitBreaker
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreRejected, StoreUnavailable
from celeriac.adapters.base.identity import BrokerIdentity
from celeriac.adapters.base.lasting import LastingState

CANCEL_KEEP_S = 366 * 86400.0
"""How long a cancellation is kept. A message may be delayed that long, and the server cannot be asked about it."""
_SEEN_KEEP_S = 86400.0
"""The minimum time to keep a cancellation after a delivery, since the message returns whenever its consumer crashes."""
_PAUSE_CACHE_S = 1.0
"""Seconds for which the set of paused queues is cached."""
_AMQP_NOTICE = (
    "no state_backend is set: queues cannot be paused; "
    "a task may run twice if its worker dies while its message is being copied, and "
    "the rest of a workflow if it dies between publishing the next step and the acknowledgement. To avoid this, "
    "set state_backend or result_backend to a Redis URL"
)


class _Cancellation(NamedTuple):
    """The stored value of a cancellation."""

    revoked_at: float
    keep_s: float
    """How long to keep it after the last message of its call, or 0 once that time has begun."""

    def encode(self) -> bytes:
        return b"%r %r" % self

    @classmethod
    def decode(cls, value: bytes) -> _Cancellation:
        """Read a value such as ``1767225600.5 86400.0``, which has `revoked_at` and `keep_s`."""
        try:
            revoked_at, keep_s = map(float, value.split())
        except ValueError:  # written by another program
            return cls(time.time(), 0.0)
        return cls(revoked_at, keep_s)


_LASTING_KINDS = {"cancelled": "revocations", "paused": "pauses", "failures": "failures"}
"""The kinds of keys that an operator would miss, with the words for them."""
_LASTING_KEY = re.compile(rf"\w+:(?P<identity>.+?):(?P<kind>{'|'.join(_LASTING_KINDS)}):")


class StateStore:
    """A key-value store that opens on first use, so that producers need not reach it. Thread-safe.

    Its errors are re-raised as broker errors that name the store.

    Args:
        backend: The unopened state backend.
        broker: The broker whose state it keeps.
        prefix: The start of each key.
        namespace: The setting ``state_namespace``.
        default_queue: The setting ``task_default_queue``. Only a broker with markers needs it.
        app_name: The app's name, which such a broker needs too.
    """

    def __init__(
        self,
        backend: StateBackend,
        broker: Broker,
        prefix: str,
        namespace: str | None = None,
        default_queue: str = "",
        app_name: str = "",
    ) -> None:
        self.prefix = prefix
        self._backend = backend
        self.identity = BrokerIdentity(
            self.session,
            backend.facts.store_id,
            lambda: broker.facts.queues_id,
            lambda: nullcontext(broker),
            namespace,
            default_queue,
            app_name,
        )
        # A broker does not know ``beat_namespace``, so the periodic tasks of any such namespace count as the app's.
        self.lasting = LastingState(self.identity, schedule_prefix(None, default_queue), SHARED_SCHEDULES_PREFIX)

        self._opening = threading.Lock()
        self._is_open = False
        self._broker: Broker | None = None
        self.can_keep_failures = backend.make_broker is not None
        self.has_sorted = backend.sorted is not None
        self.breaker = CircuitBreaker(self._probe)

    def close(self) -> None:
        """Close the store; the next use reopens it. Idempotent."""
        self.breaker.close()
        with self._opening:
            if self._is_open:
                self._is_open = False
                self._backend.close()
            if self._broker is not None:
                self._broker.close()
                self._broker = None
            self.identity.forget()

    def key(self, kind: str, name: str) -> str:
        """Return the key for one item. Raises as `session`, unless an earlier call has determined the identity."""
        try:
            identity = self.identity.name()
        except (BrokerUnavailable, BrokerRejected, BrokerMisconfigured):
            identity = self.identity.last_name
            if not identity:
                raise
        return f"{self.prefix}:{identity}:{kind}:{name}"

    def foreign_state(self) -> list[ForeignState]:
        """Return what is kept under other identities. Raises as `session`, or NotImplementedError as `KvStore.scan`."""
        own = self.identity.name()
        contents: dict[str, set[str]] = {}
        with self.session() as kv:
            for match in map(_LASTING_KEY.match, kv.scan(f"{self.prefix}:")):
                if match and match["identity"] != own:
                    contents.setdefault(match["identity"], set()).add(_LASTING_KINDS[match["kind"]])
        return [
            ForeignState(name, f"{self.prefix}:{name}:", tuple(sorted(words)))
            for name, words in sorted(contents.items())
        ]

    @contextmanager
    def session(self) -> Iterator[AtomicKvStore]:
        """Yield the opened store. Raises StoreUnavailable, StoreRejected or StoreMisconfigured."""
        try:
            self.breaker.check()
            yield self._open_kv()
        except STORE_ERRORS as exc:
            raise _wrap_error(exc, type(exc)) from exc
        except BackendUnavailable as exc:
            raise _wrap_error(exc, StoreUnavailable) from exc
        except BackendRejected as exc:
            raise _wrap_error(exc, StoreRejected) from exc
        except BackendMisconfigured as exc:
            raise _wrap_error(exc, StoreMisconfigured) from exc

    @contextmanager
    def sorted_session(self) -> Iterator[SortedStore]:
        """Yield the sorted keys of the opened store. It needs `has_sorted`. Raises as `session`."""
        assert self._backend.sorted is not None
        with self.session():
            yield self._backend.sorted

    def _open_kv(self) -> AtomicKvStore:
        with self._opening:
            if not self._is_open:
                self._backend.open()
                self._is_open = True
        return self._backend.kv

    def _probe(self) -> None:
        self._open_kv().get_many([f"{self.prefix}:probe"])

    @contextmanager
    def as_broker(self) -> Iterator[Broker]:
        """Yield the store, opened as a broker. It needs `can_keep_failures`. Raises as `session`."""
        assert self._backend.make_broker is not None
        with self.session():
            with self._opening:
                broker = self._broker or self._backend.make_broker()
                self._broker = broker
            broker.open()
            yield broker

    def set_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> None:
        """Set each key, in one round trip if the store can. Raises as `session`."""
        with self.session() as kv:
            kv.set_many(entries, ttl_s)

    def add_many(self, entries: Sequence[tuple[str, bytes]], ttl_s: float) -> Sequence[bool]:
        """Set each absent key, in one round trip if the store can. Return which were set. Raises as `session`."""
        with self.session() as kv:
            return kv.add_many(entries, ttl_s)


def _wrap_error(exc: Exception, kind: type[Exception]) -> Exception:
    return kind(f"the state store (state_backend): {exc}")


class BrokerState(OptionalState):
    """Access to cancellations and pauses. Thread-safe.

    Args:
        store: The state store, or None if none is configured.
    """

    def __init__(self, store: StateStore | None) -> None:
        self._store = store
        self._paused: dict[str, tuple[float, bool]] = {}
        """Per queue, the monotonic expiry of the cached pause state, and that state."""
        self._revoked_ids = RecentDict[str, float](REVOKED_MAX)
        self._unstored_ids: set[str] = set()
        """Cancellations that an outage has kept from the store."""

    @property
    def has_store(self) -> bool:
        """Whether a state store is configured."""
        return self._store is not None

    def close(self) -> None:
        """Close the store. Idempotent."""
        self._paused.clear()
        if self._store is not None:
            self._store.close()

    def notices(self) -> list[str]:
        """Return the notices to show when a worker on RabbitMQ starts."""
        return [] if self.has_store else [_AMQP_NOTICE]

    # ---------------------------------------------------------------- outages

    @property
    def is_down(self) -> bool:
        """See `OptionalState.is_down`."""
        return self._store is not None and self._store.breaker.is_down

    def tolerate_outages(self) -> None:
        """See `OptionalState.tolerate_outages`."""
        if self._store is not None:
            self._store.breaker.is_enabled = True

    def confirm_outage(self) -> bool:
        """See `OptionalState.confirm_outage`."""
        return self._store is not None and self._store.breaker.confirm_outage()

    def note_revoked(self, ids: Sequence[str]) -> None:
        """See `OptionalState.note_revoked`."""
        self._revoked_ids.update(dict.fromkeys(ids, time.time()))

    def known_cancelled(self, messages: Sequence[Message]) -> dict[str, float]:
        """Return the time of each cancellation that applies to these delivered messages, by the cancelled id.

        During an outage, only the cancellations that this worker has received as broadcasts are known. Otherwise this
        method also writes: it stores the cancellations that an outage has kept from the store, and shortens the
        lifetime of those whose last message is among `messages`.

        Raises StoreUnavailable if the outage is not tolerated.
        """
        ids = revocable_ids(*messages)
        try:
            if self._unstored_ids and not self.is_down:
                unstored_ids = list(self._unstored_ids)
                self.cancel(unstored_ids, _SEEN_KEEP_S)
                self._unstored_ids.difference_update(unstored_ids)

            values = self._read("cancelled", ids)
            if values:
                self._begin_expiry(values, {message.id for message in messages if is_last_with_id(message)})
        except StoreUnavailable:
            if not self.confirm_outage():
                raise
            return self._revoked_ids.among(ids)

        return {task_id: _Cancellation.decode(value).revoked_at for task_id, value in values.items()}

    def _begin_expiry(self, values: dict[str, bytes], ended_ids: Container[str]) -> None:
        """Shorten the lifetime of the cancellations whose calls have ended. Each is shortened once, and never renewed."""
        assert self._store is not None
        for task_id, value in values.items():
            revoked_at, keep_s = _Cancellation.decode(value)
            if keep_s and task_id in ended_ids:
                name = self._store.key("cancelled", task_id)
                with self._store.session() as kv:
                    kv.compare_and_set(name, value, _Cancellation(revoked_at, 0.0).encode(), keep_s)

    def known_paused(self, queues: Sequence[str]) -> frozenset[str]:
        """Return the paused queues among `queues`.

        During an outage, a queue counts as paused if it was paused when it was last read, or if it has never been read.

        Raises StoreUnavailable if the outage is not tolerated.
        """
        try:
            return self.paused(queues)
        except StoreUnavailable:
            if not self.confirm_outage():
                raise
        active = {queue for queue, (_, is_paused) in self._paused.copy().items() if not is_paused}
        return frozenset(queues) - active

    # ---------------------------------------------------------------- lookups

    def _read(self, kind: str, names: Sequence[str]) -> dict[str, bytes]:
        """Return the values of those items that exist, in one round trip (none without a store). Raises StoreUnavailable."""
        store = self._store
        if store is None or not names:
            return {}
        prefix = store.key(kind, "")
        with store.session() as kv:
            values = kv.get_many([prefix + name for name in names])
        return {name: value for name, value in zip(names, values, strict=True) if value is not None}

    def cancelled(self, ids: Sequence[str]) -> dict[str, float]:
        """Return the cancelled ids among `ids`, each with the POSIX time of its revocation. Raises StoreUnavailable."""
        values = self._read("cancelled", ids)
        return {task_id: _Cancellation.decode(value).revoked_at for task_id, value in values.items()}

    def paused(self, queues: Sequence[str]) -> frozenset[str]:
        """Return the paused queues among `queues`. Raises StoreUnavailable."""
        paused = frozenset(self._read("paused", queues))
        until = time.monotonic() + _PAUSE_CACHE_S
        self._paused.update({queue: (until, queue in paused) for queue in queues})
        return paused

    def is_paused(self, queue: str) -> bool:
        """Return whether a queue is paused, from a cache up to a second old, or older while the store is unavailable.

        Raises as `known_paused` if nothing is cached.
        """
        if self._store is None:
            return False
        until, was = self._paused.get(queue, (0.0, None))  # `was` is None if the queue has never been read
        if was is not None and time.monotonic() < until:
            return was
        try:
            return queue in self.known_paused((queue,))
        except StoreUnavailable:
            if was is None:
                raise
            return was

    def scan_cancelled(self) -> Iterator[str]:
        """Yield the cancelled ids, if there is a store that can list its keys. Raises StoreUnavailable."""
        if self._store is None:
            return
        prefix = self._store.key("cancelled", "")
        with suppress(NotImplementedError), self._store.session() as kv:
            yield from (key.removeprefix(prefix) for key in kv.scan(prefix))

    # ---------------------------------------------------------------- changes

    def cancel(self, ids: Sequence[str], keep_s: float) -> None:
        """Mark tasks as cancelled for a year, or for `keep_s` seconds (at least a day) after their last message.

        Does nothing without a store. After StoreUnavailable, some of the tasks may be marked. A worker that tolerates
        the outage marks them all at its first claim afterwards.
        """
        store = self._store
        if store is None:
            return

        names = [store.key("cancelled", each) for each in ids]
        value = _Cancellation(time.time(), max(keep_s, _SEEN_KEEP_S)).encode()
        try:
            with store.session() as kv:
                for name in names:
                    kv.set(name, value, max(keep_s, CANCEL_KEEP_S))
        except StoreUnavailable:
            if self.confirm_outage():
                self._unstored_ids.update(ids)
            raise

    def pause(self, queue: str, paused: bool) -> None:
        """Pause or resume a queue. Raises StoreUnavailable, or StoreRejected for a pause without a store."""
        store = self._store
        if store is None:
            if paused:
                raise StoreRejected(
                    f"queue {queue!r} cannot be paused, because this broker cannot store pauses; "
                    "set state_backend to a Redis URL"
                )
            return

        name = store.key("paused", queue)
        if paused:
            store.lasting.before_write(name, old=None, new=b"1")
            with store.session() as kv:
                kv.set(name, b"1", None)
        else:
            with store.session() as kv:
                kv.delete_many([name])
            store.lasting.after_write(name, old=b"1", new=None)

        self._paused[queue] = (time.monotonic() + _PAUSE_CACHE_S, paused)


def is_last_with_id(message: Message) -> bool:
    """Return whether no work is left under a message's id once it is discarded.

    Cancelling a workflow or a replaced task applies to several messages. The one that has the cancelled id as its own
    comes after all the others, so normally nothing is left. The exception is an id that the sender has chosen, which
    shows in the `sent_at` of the message's scope. Several calls may have such an id, so this message may belong to one
    call while another still has work.
    """
    return is_derived(message.id) or scope_of(message).sent_at is None

"""The identity of a broker: the name under which a state store keeps all that belongs to it (docs/design/state.md).

Several brokers may share one state store, so its keys have to name their broker. The address of a broker cannot serve
as that name, because one broker may be reached under many addresses.

If the store has recorded an identity for the address, that identity applies, and the broker is not asked. An unknown
address may still lead to a known broker, so the broker is then looked up in the store's *registry*. It is recognized by
its marker, a short token that an earlier process has stored in the broker itself, as a key or a RabbitMQ exchange. A
broker without a marker is recognized by the name that its server reports. The two keys below are written conditionally,
so that concurrent processes agree on one identity. Only `BrokerIdentity.take_over` overwrites the identity of an
address.

| Key | Value |
|---|---|
| ``scope:address:DIGEST`` | The identity for an address. |
| ``scope:brokers`` | The registry: a `BrokerRecord` for each identity. |
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cached_property
from hashlib import blake2b
from typing import Generic, TypeVar

import msgspec
from msgspec.structs import replace

from celeriac._core.model.errors import (
    BackendMisconfigured,
    BackendRejected,
    BackendUnavailable,
    BrokerMisconfigured,
    BrokerRejected,
    BrokerUnavailable,
)
from celeriac._core.model.ports import AtomicKvStore, Broker, Markers
from celeriac._core.model.ports.markers import marker_key
from celeriac._core.model.stores.state_keys import SCOPE_PREFIX
from celeriac._core.runtime.updates import attempts
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable

T = TypeVar("T")
Session = Callable[[], AbstractContextManager[AtomicKvStore]]
"""Yields the keys of an open state store, without a scope."""

log = logging.getLogger("celeriac.broker")

RECHECK_S = 5.0
"""How long a process uses an identity before it reads it again, because the store may have been emptied."""
_OWN_STORE = "state-store"
"""Stands for every address of a broker that is the state store itself, and is its default identity."""
_DIGEST_BYTES = 6
_MARKER_LOST = (
    "The broker %s had no marker, so it keeps the identity that was recorded for its URL, %r, with all its state. "
    "If it is not that broker or its replacement, set state_namespace"
)
_NAME_TAKEN = (
    "The broker %s has the identity %r, because another broker in the state store has reported the same name. "
    "If this one replaces it, set state_namespace to %r"
)
MARKER_REFUSED = (
    "The broker %s has no marker, so it is recognized only by its URL and its server's name. If both differ between "
    "processes, set state_namespace, or grant the right for a marker: %s"
)


class BrokerRecord(msgspec.Struct, frozen=True):
    """One broker in the registry."""

    identity: str
    names: tuple[str, ...] = ()
    """What its servers have reported as `Broker.default_identity`."""
    marker: str = ""
    """Empty until a process could add one."""


class SharedValue(Generic[T]):
    """A JSON value that several processes change. Its methods raise the errors of the store."""

    def __init__(self, session: Session, key: str, kind: type[T], empty: T) -> None:
        self._session = session
        self._key = key
        self._kind = kind
        self._empty = empty

    def read(self) -> T:
        """Return the value."""
        return self._decode(self._read_encoded())

    def update(self, change: Callable[[T], T]) -> None:
        """Replace the value atomically with ``change(value)``, which may be called again."""
        # `change` may ask the broker. It runs outside the session, which would report its errors as the store's.
        for _ in attempts(self._key, StoreUnavailable):
            encoded = self._read_encoded()
            old = self._decode(encoded)
            new = change(old)
            if new == old:
                return
            with self._session() as kv:
                if kv.compare_and_set(self._key, encoded, msgspec.json.encode(new), None):
                    return

    def _read_encoded(self) -> bytes | None:
        with self._session() as kv:
            return kv.get_many([self._key])[0]

    def _decode(self, encoded: bytes | None) -> T:
        try:
            return self._empty if encoded is None else msgspec.json.decode(encoded, type=self._kind)
        except msgspec.DecodeError as exc:
            raise StoreMisconfigured(f"the key {self._key} of the state store is damaged ({exc}); delete it") from exc


class BrokerIdentity:
    """The identity of one broker in one state store, resolved on first use.

    Threads need no lock, because they agree in the same way as processes. The methods raise the errors of the store, and
    those of the broker if it has to be asked.

    Args:
        session: Yields the store.
        store_id: The `BackendFacts.store_id` of the state store, which is compared with the broker's address.
        read_address: Returns the broker's `BrokerFacts.queues_id`.
        open_broker: Yields the open broker.
        namespace: The setting ``state_namespace``. If it is given, it is the identity, and no server is asked.
        default_queue: The setting ``task_default_queue``, by which `celeriac.adapters.base.left_behind` tells apps apart.
        app_name: The app's name, by which that module tells apart the apps that have the same default queue.
    """

    def __init__(
        self,
        session: Session,
        store_id: str,
        read_address: Callable[[], str],
        open_broker: Callable[[], AbstractContextManager[Broker]],
        namespace: str | None = None,
        default_queue: str = "",
        app_name: str = "",
    ) -> None:
        self.app_name = app_name
        self.default_queue = default_queue
        self.session = session
        self.store_id = store_id
        self._read_address = read_address
        self.open_broker = open_broker
        self.namespace = namespace
        self._registry = SharedValue(session, f"{SCOPE_PREFIX}brokers", list[BrokerRecord], [])
        self.last_name = ""
        """The last result of `name`, or ""."""
        self._recheck_at = 0.0
        self._is_unrecorded = False
        """Whether this process was not allowed to record the identity, so that asking the broker again is useless."""

    @cached_property
    def address(self) -> str:
        """The broker's URL, without credentials."""
        return self._read_address()

    @property
    def is_own_store(self) -> bool:
        """Whether the broker has the address of the state store."""
        return self.address == self.store_id

    def name(self) -> str:
        """Return the identity. It is read every `RECHECK_S` seconds, also if the last attempt has raised."""
        if self.namespace:
            return self.namespace
        now = time.monotonic()
        if not self.last_name or now >= self._recheck_at:
            self._recheck_at = now + RECHECK_S
            if known := self.known_name():
                self.last_name = known
            elif not self._is_unrecorded:
                self.last_name = self._register()
        return self.last_name

    def known_name(self) -> str | None:
        """Return the identity that the broker has by its address, or None if it would have to be asked."""
        return self._recorded_name() or (_OWN_STORE if self.is_own_store else None)

    def forget(self) -> None:
        """Resolve the identity anew at the next use."""
        self.last_name = ""
        self._is_unrecorded = False

    def pin(self) -> None:
        """Record the identity of a broker that is the state store itself.

        `name` does not record the identity of such a broker, so that a process that only reads never writes to the
        store.
        """
        if self.is_own_store and not self.namespace and not self._read_addresses([_OWN_STORE]):
            with _unless_read_only():
                self._agree(_OWN_STORE, self.name())

    def record(self) -> BrokerRecord | None:
        """Return the broker's record, or None if it needs no marker."""
        return None if self.namespace else _find(self._registry.read(), self.name())

    def restore_marker(self, markers: Markers, record: BrokerRecord) -> bool:
        """Add the marker of the broker's record if it is missing, as after a flush. Return whether it was."""
        if record.marker and markers.has(record.marker):
            return False
        marked = self._with_marker(markers, record)
        if record.marker:
            log.warning(_MARKER_LOST, self.address, record.identity, extra={"action": "broker_identity"})
        # The record moves to the front of the registry. If the broker has further markers, a process with a new address
        # takes the first record whose marker it finds, which is then this one.
        with _unless_read_only():
            self._registry.update(lambda records: _with_record(records, marked))
        return True

    def marked_identities(self, markers: Markers) -> list[str]:
        """Return the identities whose markers the broker has."""
        return [record.identity for record in _marked(markers, self._registry.read())]

    def take_over(self, identity: str, *, replaces: bool) -> bool:
        """Give this broker the `identity` of another broker, and with it that broker's state, for ``celeriac migrate``.

        If this broker already has a different identity and `replaces` is False, record nothing and return False.
        """
        with self.open_broker() as broker:
            records = self._registry.read()
            found = self._recognize(broker, records)
            is_own_store = self.is_own_store or self._is_in_store(found)
            addresses = [_OWN_STORE, self.address] if is_own_store else [self.address]

            # The broker's identity so far is that of its address, or else that of its record in the registry. A broker
            # with neither has none of its own.
            former = self._read_addresses(addresses) or (found.identity if _find(records, found.identity) else identity)
            if former != identity and not replaces:
                return False

            record = _find(records, identity) or BrokerRecord(identity)
            record = replace(record, names=tuple(dict.fromkeys(record.names + found.names)))
            markers = broker.markers()
            if markers is not None and found.marker:
                record = self._with_marker(markers, record)

        self._registry.update(lambda now: _with_record([each for each in now if each.identity != former], record))
        with self.session() as kv:
            for address in addresses:
                kv.set(_address_key(address), identity.encode(), None)
        return True

    def _recorded_name(self) -> str | None:
        return self._read_addresses([_OWN_STORE, self.address] if self.is_own_store else [self.address])

    def _read_addresses(self, addresses: Sequence[str]) -> str | None:
        """Return the identity of the first of these addresses that the store knows."""
        with self.session() as kv:
            values = kv.get_many([_address_key(address) for address in addresses])
        return next((value.decode(errors="replace") for value in values if value), None)

    def _agree(self, address: str, proposal: str) -> str:
        """Record `proposal` as the identity of an address unless it has one. Return the identity that it has now."""
        with self.session() as kv:
            is_first = kv.add_if_absent(_address_key(address), proposal.encode(), None)
        return proposal if is_first else self._read_addresses([address]) or proposal

    def _register(self) -> str:
        """Find the identity for an address that the store does not know, and record it.

        The broker is recognized inside the update of the registry, so that this is repeated if another process changes
        the registry meanwhile. A process that may not write uses the identity that it has found without recording it.
        """
        identity = ""

        def add_broker(records: list[BrokerRecord]) -> list[BrokerRecord]:
            nonlocal identity
            record = self._recognize(broker, records)
            # A new broker whose marker shows up among the store's keys is the store itself, and gets no record.
            if _find(records, record.identity) is None and self._is_in_store(record):
                identity = self._read_addresses([_OWN_STORE]) or _OWN_STORE
                return records
            identity = record.identity
            return records if record in records else _with_record(records, record)

        with self.open_broker() as broker:
            try:
                self._registry.update(add_broker)
                return self._agree(self.address, identity)
            except BackendUnavailable:
                raise
            except (BackendRejected, BackendMisconfigured):
                if not identity:
                    raise
        self._is_unrecorded = True  # the process may only read the store
        return identity

    def _is_in_store(self, record: BrokerRecord) -> bool:
        """Return whether a marker is in the state store. The settings may spell one server in two ways."""
        with self.session() as kv:
            return bool(record.marker and kv.get_many([marker_key(record.marker)])[0])

    def _recognize(self, broker: Broker, records: Sequence[BrokerRecord]) -> BrokerRecord:
        """Return the record of the broker, which may be new, whatever its address. Add a marker if it has none.

        A *namesake* is a record with the name that the broker's server reports. The cases, in order:

        - The broker has the marker of a record. That is its record, whatever the names say.
        - The namesake has a marker, which the broker lacks. So this is another broker, and it gets a new identity.
        - Otherwise it is the namesake, or a new broker whose identity is its name.

        If the broker cannot have markers, or this user may not use them, the name alone decides.
        """
        name = broker.default_identity()
        namesake = next((record for record in records if name in record.names), None)
        record = namesake or BrokerRecord(name, (name,))

        markers = broker.markers()
        if markers is None:
            return record

        try:
            marked = next(_marked(markers, records), None)
            if marked is None:
                if record.marker:
                    taken = record.identity
                    record = BrokerRecord(f"{short_digest(self.address)}~{name}", (name,))
                    log.warning(_NAME_TAKEN, self.address, record.identity, taken, extra={"action": "broker_identity"})
                record = self._with_marker(markers, record)
                # Look again: a server of a cluster may show the markers of other processes only after `Markers.add`.
                marked = next(_marked(markers, records), record)
        except BrokerUnavailable:
            raise
        except (BrokerRejected, BrokerMisconfigured) as exc:
            if not record.marker:
                log.warning(MARKER_REFUSED, self.address, exc, extra={"action": "broker_identity"})
            return record

        return marked if namesake else replace(marked, names=tuple(dict.fromkeys((*marked.names, name))))

    def _with_marker(self, markers: Markers, record: BrokerRecord) -> BrokerRecord:
        """Add the marker of a record to the broker, and return the record with it."""
        # Not random, so that a store that is often emptied does not fill the broker with markers.
        marker = record.marker or short_digest(f"{self.address} {record.identity}")
        markers.add(marker)
        return replace(record, marker=marker)


@contextmanager
def _unless_read_only() -> Iterator[None]:
    """Skip a write that the store refuses. A process that may write will make it."""
    try:
        yield
    except BackendUnavailable:
        raise
    except (BackendRejected, BackendMisconfigured):
        return


def _marked(markers: Markers, records: Sequence[BrokerRecord]) -> Iterator[BrokerRecord]:
    """Yield the records whose markers a broker has. Each costs a request, so those of other virtual hosts are skipped."""
    for record in records:
        is_possible = record.marker and any(name.endswith(markers.scope) for name in record.names)
        if is_possible and markers.has(record.marker):
            yield record


def _find(records: Sequence[BrokerRecord], identity: str) -> BrokerRecord | None:
    return next((record for record in records if record.identity == identity), None)


def _with_record(records: Sequence[BrokerRecord], record: BrokerRecord) -> list[BrokerRecord]:
    """Return the registry with a record at its front, instead of any other of its identity."""
    return [record, *(other for other in records if other.identity != record.identity)]


def _address_key(address: str) -> str:
    """Return the key of an address's identity, such as ``scope:address:d771e24d9e0c``."""
    return f"{SCOPE_PREFIX}address:{short_digest(address)}"


def short_digest(text: str) -> str:
    """Return twelve hexadecimal digits that stand for a name or an address in a key."""
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()

"""The identity of a broker: the name under which a state store keeps what belongs to it (ADR 80).

The store has a *registry* of the brokers that use it. A process finds its broker there by a marker in the broker, else by
its URL, else by the name that the server reports. The registry changes only by compare-and-set, so processes agree.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from hashlib import blake2b
from typing import NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from celeriac._core.model.errors import BrokerMisconfigured, BrokerRejected, BrokerUnavailable
from celeriac._core.model.ports import AtomicKvStore, Broker, Markers
from celeriac.adapters.base.errors import StoreMisconfigured, StoreUnavailable

log = logging.getLogger("celeriac.broker")

RECHECK_S = 5.0
"""How long a process uses an identity before it reads the registry again, which may have been changed or lost."""
_TRIES_MAX = 16
"""The limit on compare-and-set attempts. Each failure means that another process succeeded."""
_DIGEST_BYTES = 6
_MARKER_LOST = (
    "it has no marker, so it adopts the identity that was last recorded for its URL, with its revocations, pauses and "
    "failures. If it is not that broker or its replacement, set state_namespace"
)
_NAME_TAKEN = (
    "another broker in the state store has reported the same name, and keeps the state under that name. If this one "
    "replaces it, set state_namespace to {name!r}"
)
_MARKER_REFUSED = (
    "it is recognized only by its URL and its server's name. If both differ between processes, set state_namespace, or "
    "grant the right for a marker: {error}"
)


class BrokerRecord(msgspec.Struct, frozen=True):
    """One broker in the registry. No name or address is in two records."""

    names: tuple[str, ...]
    """The identity, and then the other names whose state it has adopted."""
    addresses: tuple[str, ...] = ()
    """The URLs, without credentials, at which this broker was the last to be seen."""
    marker: str = ""
    """Empty until a process could add one."""


class IdentityStore(Protocol):
    """What `BrokerIdentity` uses of a state store. It raises the errors of a broker."""

    prefix: str

    def session(self) -> AbstractContextManager[AtomicKvStore]:
        """Yield the opened store."""
        ...

    def adopt(self, name: str, identity: str) -> None:
        """Copy what is stored under another name of a broker to its identity. Idempotent."""
        ...


class _Resolution(NamedTuple):
    """The names of a broker, with the registry and `Markers.epoch` for which they were found."""

    names: tuple[str, ...]
    registry: bytes | None
    epoch: int
    marker: str = ""


class BrokerIdentity:
    """The identity of one broker in one state store, resolved on first use.

    Threads need no lock, because they agree in the same way as processes.

    Args:
        broker: The broker, which must be open at the first use.
        store: The state store.
        namespace: The setting ``state_namespace``. If it is given, it is the identity, and no server is asked.
    """

    def __init__(self, broker: Broker, store: IdentityStore, namespace: str | None = None) -> None:
        self._broker = broker
        self._store = store
        self._namespace = namespace
        self._resolution: _Resolution | None = None
        self._recheck_at = 0.0
        self._warnings: set[str] = set()

    def names(self) -> tuple[str, ...]:
        """Return the identity, and then the other names under which the broker may have state.

        Raises:
            BrokerUnavailable: The broker or the store cannot be reached. Once a call has succeeded, none raises.
        """
        resolution = self._resolution
        if resolution is not None and time.monotonic() < self._recheck_at:
            return resolution.names
        markers = self._broker.markers()
        if self._namespace or markers is None:
            resolution = _Resolution((self._namespace or self._broker.default_identity(),), registry=None, epoch=0)
            self._recheck_at = math.inf
        else:
            resolution = self._resolve(markers) if resolution is None else self._recheck(markers, resolution)
            self._recheck_at = time.monotonic() + RECHECK_S
        self._resolution = resolution
        return resolution.names

    def marker(self) -> str:
        """Return the token of the marker that the last call of `names` has found, or ""."""
        return "" if self._resolution is None else self._resolution.marker

    def forget(self) -> None:
        """Resolve the identity anew at the next use."""
        self._resolution = None

    def is_orphaned(self, name: str) -> bool:
        """Return whether a name belongs in this broker's registry, but no URL there leads to it."""
        markers = self._broker.markers()
        if markers is None or not name.endswith(markers.scope):
            return False
        _, records = self._read_registry(markers)
        return not any(name in record.names and record.addresses for record in records)

    def _recheck(self, markers: Markers, resolution: _Resolution) -> _Resolution:
        with suppress(BrokerUnavailable, BrokerRejected, BrokerMisconfigured):  # the known identity stays in use
            registry, _ = self._read_registry(markers)
            if registry != resolution.registry or markers.epoch() != resolution.epoch:
                return self._resolve(markers)
        return resolution

    def _resolve(self, markers: Markers) -> _Resolution:
        address = self._broker.facts.queues_id
        name = self._broker.default_identity()
        epoch = markers.epoch()
        for _ in range(_TRIES_MAX):
            registry, records = self._read_registry(markers)
            record, warning = _recognize(markers, records, address, name)
            update = _register(records, record, address, name)
            if set(update.records) != set(records):
                try:
                    if not self._write_registry(markers, registry, update):
                        continue
                    registry = msgspec.json.encode(update.records)
                except BrokerUnavailable:
                    raise
                except (BrokerRejected, BrokerMisconfigured) as exc:  # the process may only read the store
                    warning = f"this process cannot record that in {exc}"
            if warning and warning not in self._warnings:
                self._warnings.add(warning)
                text = "The broker %s has the identity %r: %s"
                log.warning(text, address, update.names[0], warning, extra={"action": "broker_identity"})
            return _Resolution(update.names, registry, epoch, record.marker)
        raise StoreUnavailable(f"other processes keep changing the key {self._key(markers)} of the state store")

    def _key(self, markers: Markers) -> str:
        return f"{self._store.prefix}:brokers:{markers.scope}"

    def _read_registry(self, markers: Markers) -> tuple[bytes | None, list[BrokerRecord]]:
        key = self._key(markers)
        with self._store.session() as kv:
            (registry,) = kv.get_many([key])
        try:
            return registry, msgspec.json.decode(registry or b"[]", type=list[BrokerRecord])
        except msgspec.DecodeError as exc:
            raise StoreMisconfigured(f"the key {key} of the state store is damaged ({exc}); delete it") from exc

    def _write_registry(self, markers: Markers, expected: bytes | None, update: _Update) -> bool:
        if update.adopted_name:  # first, so that the next process repeats an interrupted copy
            self._store.adopt(update.adopted_name, update.names[0])
        with self._store.session() as kv:
            return kv.compare_and_set(self._key(markers), expected, msgspec.json.encode(update.records), None)


def _recognize(markers: Markers, records: Sequence[BrokerRecord], address: str, name: str) -> tuple[BrokerRecord, str]:
    """Return the broker's record, which may be new, and a warning or "". Add a marker if the broker has none."""
    at_address = _first(records, lambda record: address in record.addresses)
    namesake = _first(records, lambda record: name in record.names)
    likely_first = sorted(records, key=lambda record: record is not at_address)

    def find_by_marker() -> BrokerRecord | None:
        return _first(likely_first, lambda record: bool(record.marker) and markers.has(record.marker))

    record = at_address or namesake or BrokerRecord((name,))
    warning = ""
    try:
        if marked_record := find_by_marker():
            return marked_record, ""
        if record.marker and record is at_address:
            warning = _MARKER_LOST
        elif record.marker:
            record = BrokerRecord((f"{short_digest(address)}~{name}",))
            warning = _NAME_TAKEN.format(name=name)
        # Not random, so that a store that is often emptied does not fill the broker with markers.
        marker = record.marker or short_digest(f"{address} {record.names[0]}")
        markers.add(marker)
        # A node may have learned of another process's marker only now.
        return find_by_marker() or replace(record, marker=marker), warning
    except BrokerUnavailable:
        raise
    except (BrokerRejected, BrokerMisconfigured) as exc:
        return record, warning or _MARKER_REFUSED.format(error=exc)


class _Update(NamedTuple):
    records: list[BrokerRecord]
    names: tuple[str, ...]
    adopted_name: str
    """The name whose state has to be copied to the identity, or ""."""


def _register(records: Sequence[BrokerRecord], record: BrokerRecord, address: str, name: str) -> _Update:
    """Return the registry after the broker of `record` was seen at an address and under a name."""
    others = [other for other in records if other.names != record.names]
    names = record.names
    addresses = {*record.addresses, address}
    adopted_name = ""
    namesake = _first(others, lambda other: name in other.names) or BrokerRecord((name,))
    # A namesake with a marker is another broker. One without was recorded by a process that could not tell.
    if name not in names and not namesake.marker:
        adopted_name = namesake.names[0]
        names += namesake.names
        addresses.update(namesake.addresses)
        others = [other for other in others if other is not namesake]
    others = [replace(other, addresses=tuple(sorted(set(other.addresses) - addresses))) for other in others]
    return _Update([*others, BrokerRecord(names, tuple(sorted(addresses)), record.marker)], names, adopted_name)


def _first(records: Sequence[BrokerRecord], matches: Callable[[BrokerRecord], bool]) -> BrokerRecord | None:
    return next(filter(matches, records), None)


def short_digest(text: str) -> str:
    """Return twelve hexadecimal digits that stand for a name or an address in a key."""
    return blake2b(text.encode(), digest_size=_DIGEST_BYTES).hexdigest()

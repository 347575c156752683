"""Bases for adapters that still are their own parts."""
# ruff: noqa: ANN001, ANN204, PLW0108, ARG005
# mypy: ignore-errors

from __future__ import annotations

from abc import ABCMeta
from typing import TYPE_CHECKING, Any

from celeriac.model import ports


class _Part:
    def __init__(self, port, probe):
        self.port = port
        self.probe = probe

    def __set_name__(self, owner, name):
        self.name = name

    def __get__(self, adapter, owner=None):
        if adapter is None:
            return self
        if not hasattr(type(adapter), self.probe) and self.probe not in vars(adapter):
            return None
        port = self.port if hasattr(adapter, "incr") or self.name != "kv" else ports.KvStore
        return vars(adapter).setdefault(self.name, _VIEWS[port](adapter, self.port))


class _View:
    def __init__(self, adapter, port):
        self.__dict__.update(_adapter=adapter, _port=port)

    def __getattr__(self, name):
        adapter = self._adapter
        probe = {
            "counts_in_batches": "add_results",
            "is_resumable": "withdraw_failures",
            "lists_bindings": "list_bindings",
        }
        if name in probe:
            return hasattr(adapter, probe[name])
        if name == "implicit":
            return getattr(adapter, "implicit_transactions", None)
        if name in {"revive", "drop"} and adapter.failures is None:
            return lambda *args, until_at=None, **kwargs: getattr(adapter, name)(*args, **kwargs)
        if hasattr(adapter, name):
            return getattr(adapter, name)
        found = getattr(self._port, name)
        return found.__get__(self) if callable(found) else found


_VIEWS = {
    port: port.register(type(port.__name__, (_View,), {}))
    for port in vars(ports).values()
    if isinstance(port, ABCMeta) and not getattr(port, "_is_protocol", False)
}

if TYPE_CHECKING:

    class _FacadeBroker(ports.Broker):
        def __getattr__(self, name: str) -> Any: ...

    class _FacadeBackend(ports.Backend):
        def __getattr__(self, name: str) -> Any: ...

    class _FacadeStateBackend(_FacadeBackend, ports.StateBackend): ...
else:

    class _FacadeBroker(ports.Broker):
        admin = _Part(ports.BrokerAdmin, "depth")
        bus = _Part(ports.Bus, "publish_topic")
        lanes = _Part(ports.Lanes, "skip_lanes")
        topology = _Part(ports.Topology, "check_queue")
        transactions = _Part(ports.Transactions, "publish_in")
        wakeups = _Part(ports.Wakeups, "listen")

    class _FacadeBackend(ports.Backend):
        chords = _Part(ports.ChordStore, "add_result")
        kv = _Part(ports.AtomicKvStore, "get_many")
        sorted = _Part(ports.SortedStore, "write_sorted")
        waits = _Part(ports.ResultWaits, "watch")

    class _FacadeStateBackend(_FacadeBackend, ports.StateBackend):
        pass

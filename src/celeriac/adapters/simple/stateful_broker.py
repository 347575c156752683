"""The base class of brokers that keep revocations, pauses and broadcasts in a state store."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, cast

from celeriac._core.model.ports import Broker, OptionalState, StateBackend
from celeriac._core.model.ports.markers import ForeignState
from celeriac.adapters.base.adapter import BaseAdapter
from celeriac.adapters.base.options import parse_seconds_option
from celeriac.adapters.base.state import BrokerState, StateStore
from celeriac.adapters.registry import open_backend_class
from celeriac.adapters.simple.kv_bus import KvBus

_NO_STATE = (
    "no state_backend is set, and this broker cannot broadcast or store state: revoke, pause, remote control (inspect, "
    "control, status) and events are unavailable, and failed tasks are not kept. To change that, set state_backend to a "
    "Redis URL or a SQL database"
)


class BaseBroker(BaseAdapter, Broker):
    """A broker with a state store. It has a `bus` if it has such a store. Most adapters use `SimpleBroker`.

    Args:
        url: The broker URL.
        options: ``state`` is an unopened `StateBackend`, its URL, or None. ``state_polling_interval`` is the time
            in seconds between polls for remote control messages and events.
        store_id: The identity of the queues, without secrets. It must be equal in all processes that share them.
        state_namespace: The part of the state's keys that identifies the queues. Defaults to `store_id`. The option
            of this name, which is the app's setting, takes precedence.
    """

    needs_state = True

    def __init__(self, url: str, options: Mapping[str, Any], store_id: str, state_namespace: str = "") -> None:
        super().__init__(url, options)
        kv = options.get("state")
        if isinstance(kv, str):
            kv = cast("StateBackend", open_backend_class(kv, {"connect_timeout_s": self.timeout_s}, {}))
        self._namespace = state_namespace or store_id
        self._store = None if kv is None else StateStore(kv, self, "broker", options.get("state_namespace"))
        self.state = BrokerState(self._store)
        self._is_state_optional = bool(options.get("is_state_optional"))
        if self._store is not None:
            self.bus = KvBus(self._store, parse_seconds_option(options, ("state_polling_interval",), 0.1))

    def default_identity(self) -> str:
        """Return the part of the state's keys that identifies the queues. Override it if the server has to be asked."""
        return self._namespace

    def foreign_state(self) -> Sequence[ForeignState]:
        """Return what the state store keeps under other identities."""
        return () if self._store is None else self._store.foreign_state()

    def optional_state(self) -> OptionalState | None:
        """Return the state store, if the result store only stands in for an unset ``state_backend``."""
        return self.state if self._is_state_optional else None

    def close(self) -> None:
        """Disconnect from the broker and the state store. Idempotent."""
        super().close()
        self.state.close()

    def notices(self) -> Sequence[str]:
        """Return the notices to log when a worker starts."""
        return [] if self.state.has_store else [_NO_STATE]

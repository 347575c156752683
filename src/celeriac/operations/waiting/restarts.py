"""Recording that an operator's action makes the wait of calls begin again (`celeriac._core.monitoring.wait_restarts`)."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from celeriac._core.model.errors import BackendError, ImproperlyConfigured
from celeriac._core.monitoring.wait_restarts import record_restarts
from celeriac.operations.connections import Connections


def restart_waits(connections: Connections, subjects: Collection[str]) -> None:
    """Make the age of the calls of these subjects count from now."""
    internals = connections.app._celeriac
    with suppress(ImproperlyConfigured, BackendError):  # the action itself needs no state store
        if subjects:
            record_restarts(internals.state_store.open("the ages of calls"), subjects, internals.times.wall())

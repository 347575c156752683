"""Release of the connections of clients that are built on requests."""

from __future__ import annotations

from typing import Any


def close_pools(session: Any) -> None:
    """Close the connections of a `requests.Session`.

    Its own ``close`` only drops the pools, and one that a traceback refers to stays open until garbage collection.
    """
    for adapter in session.adapters.values():
        pools = adapter.poolmanager.pools
        for key in pools.keys():  # noqa: SIM118 - this container cannot be iterated
            pools[key].close()

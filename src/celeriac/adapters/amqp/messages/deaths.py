"""The header `x-death`, in which the server counts how often a message was dead-lettered, by queue and reason.

A task reads it to end a retry loop. A copy of a message must not have the header: the server drops a message that it
takes to be in a cycle, and RabbitMQ 4 does not continue the counts of a publisher. A copy therefore carries the entries
in `x-celeriac`, and they are added to those of the server on arrival. The entries of transit queues are never shown.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from celeriac.adapters.amqp.messages.headers import DEATHS

TRANSIT_PREFIXES = ("celery_delayed_", "celeriac.")
"""Name prefixes of queues that messages only pass through."""
REJECTED = "rejected"
"""The reason of a message that its consumer has rejected."""

Death = Mapping[str, Any]
"""An entry, with the keys ``queue``, ``reason``, ``count``, ``time``, ``exchange`` and ``routing-keys``."""


def deaths_in(table: Mapping[str, Any]) -> list[Death]:
    """Return the well-formed entries of a header table, latest first, without those of transit queues."""
    entries = table.get(DEATHS)
    if not isinstance(entries, list):
        return []
    return [entry for entry in entries if isinstance(entry, dict) and _is_shown(entry)]


def _is_shown(entry: Death) -> bool:
    queue = entry.get("queue")
    count = entry.get("count")
    is_well_formed = isinstance(queue, str) and type(count) is int and 0 < count < 1 << 31
    return is_well_formed and not entry["queue"].startswith(TRANSIT_PREFIXES)


def add_deaths(later: Sequence[Death], earlier: Sequence[Death]) -> list[Death]:
    """Return one entry for each queue and reason, with the sum of the counts, latest first."""
    found: dict[tuple[str, str], Death] = {}
    for entry in (*later, *earlier):
        key = (entry["queue"], str(entry.get("reason")))
        known = found.get(key)
        found[key] = entry if known is None else {**known, "count": known["count"] + entry["count"]}
    return list(found.values())


def was_rejected(deaths: Sequence[Death], queue: str) -> bool:
    """Return whether a consumer of `queue` has rejected the message before."""
    return any(entry["queue"] == queue and entry.get("reason") == REJECTED for entry in deaths)

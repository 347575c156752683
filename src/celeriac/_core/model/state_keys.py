"""Every family of keys in the state store, with its owner (ADR 84).

`celeriac.adapters.base.scope` applies the table. The sorted keys, which hold the history and the lists of workflows and
durable tasks, all belong to the store.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

SCOPE_PREFIX = "scope:"


class Owner(Enum):
    """Who shares the keys of a family."""

    STORE = auto()
    """All apps that use the store."""
    ID = auto()
    """Whoever has the id of the task or group, which is in the key."""
    BROKER = auto()
    """The apps on one broker."""
    SCHEDULE = auto()
    """The apps with one ``beat_namespace``, or else those on one broker that have one default queue."""
    ADAPTER = auto()
    """As `BROKER`, but the broker's adapter writes them, with its identity in the key."""


KEY_FAMILIES: Mapping[str, Owner] = {
    "amqp:": Owner.ADAPTER,  # revocations, paused queues, failures and claims
    "atomic:": Owner.ID,
    "beat:": Owner.SCHEDULE,
    "beat:started:": Owner.ID,
    "broker:": Owner.ADAPTER,  # as "amqp:", and broadcasts
    "celeriac-blob-": Owner.ID,
    "chord:": Owner.ID,
    "console:": Owner.BROKER,  # unfinished actions on its queues
    "debounce:": Owner.BROKER,
    "debounce-call:": Owner.ID,
    "debounce-last:": Owner.BROKER,
    "debounce-repeat:": Owner.ID,
    "debounce-sent:": Owner.BROKER,
    "debounce-tickets:": Owner.STORE,  # counters that only have to grow
    "digest-secret:": Owner.STORE,  # the keys of limits derive from it
    "django-task:": Owner.ID,
    "durable:": Owner.ID,
    "durable-call:": Owner.ID,
    "durable-of:": Owner.ID,
    "equal:": Owner.BROKER,
    "equal-run:": Owner.ID,
    "exposed:": Owner.ID,
    "history:": Owner.STORE,
    "id-seed": Owner.STORE,
    "idempotency:": Owner.BROKER,
    "identity:": Owner.STORE,  # the markers of a broker in this store
    "limit:": Owner.STORE,  # a limit protects a resource, whichever broker its callers have
    "map-items:": Owner.ID,
    "map-revoked:": Owner.ID,
    "migrate:": Owner.STORE,
    "operations:": Owner.BROKER,  # retries of its failures
    "page:": Owner.ID,  # of a journal
    "paused-tasks": Owner.BROKER,
    SCOPE_PREFIX: Owner.STORE,
    "stats:": Owner.BROKER,
    "stream:": Owner.ID,
    "stream-page:": Owner.ID,
    "unique:": Owner.BROKER,
    "unique-call:": Owner.ID,
    "unique-expiry:": Owner.ID,
    "unique-purge:": Owner.BROKER,
    "unique-skipped:": Owner.ID,
    "warnings:": Owner.BROKER,
    "warnings-probe": Owner.STORE,
    "workers:": Owner.BROKER,
}
"""By the beginning of their keys. The longest match decides."""


def schedule_prefix(namespace: str) -> str:
    """Return the beginning of the keys of the periodic tasks in a namespace."""
    return f"beat:{namespace}:"

"""Entering a debounced call in the stored history of its key, which its sender and workers do in the same way."""

from __future__ import annotations

import math
from datetime import datetime

import msgspec

from celeriac._core.model.calls.policy import Debounce
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.wire.headers import aware
from celeriac._features.equal_calls import rules
from celeriac._features.equal_calls.decoding import decode_history
from celeriac._features.equal_calls.rules import Burst, ComparedCall, KeyHistory, Successor


def expiry_of(expires: datetime | None) -> float:
    """Return the `ComparedCall.expires_at` of a call."""
    return math.inf if expires is None else aware(expires).timestamp()


def join_burst(
    store: AtomicKvStore, key: str, before_data: bytes | None, call: ComparedCall, debounce: Debounce
) -> tuple[KeyHistory, bytes | None, Burst] | None:
    """Enter a call that has been published, and mark the call that it displaces. Idempotent.

    Returns:
        The history, its stored form and the call's burst, or None if the store no longer has `before_data`.
    """
    before = decode_history(key, before_data)
    history, burst = rules.with_debounced(before, call, debounce)
    if history == before:
        return before, before_data, burst

    data = msgspec.msgpack.encode(history)
    keep_s = rules.kept_s(debounce)
    if not store.compare_and_set(rules.HISTORY_KEY + key, before_data, data, keep_s):
        return None

    # In a long backlog, the history has forgotten this burst by the time that the displaced call is delivered.
    displaced = rules.displaced_call(before, burst)
    if displaced and rules.may_take_over_unstarted(burst.last, displaced) and rules.may_be_revoked(history, displaced):
        store_successor(store, displaced, burst.last.id, keep_s)
    return history, data, burst


def store_successor(store: AtomicKvStore, call: ComparedCall, successor_id: str, ttl_s: float) -> None:
    """Record which call has superseded `call`."""
    successor = Successor(successor_id, call.stamp.token)
    # Unlike `set`, this is a single request on PostgreSQL.
    store.set_many([(rules.SUCCESSOR_KEY + call.id, msgspec.msgpack.encode(successor))], ttl_s)

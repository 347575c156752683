"""The ids of the tasks that are not due yet, kept in the state store because the server cannot list delayed messages.

Such a task cannot be running, so a revocation may write its REVOKED result at once. A missing entry only leaves that to
the worker that receives the message when it is due.
"""

from __future__ import annotations

import logging
import math
import time
from collections import defaultdict
from collections.abc import Sequence

from celeriac._core.model.message import Message
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.base.state import CANCEL_KEEP_S, StateStore

log = logging.getLogger("celeriac.amqp")

_MARGIN_S = 1
"""An entry expires this long before its task is due."""
_PAUSE_S = 60.0
"""How long nothing is written after a failure, so that an outage of the store does not slow every send."""
_NOT_STORED = "delayed tasks that are sent in the next minute show as REVOKED only when they are due: %s"


class DelayedIds:
    """The record of delayed tasks. Empty without a state store. Thread-safe."""

    def __init__(self, store: StateStore | None) -> None:
        self._store = store
        self._resumes_at = 0.0

    def add(self, messages: Sequence[Message]) -> None:
        """Record those of the published `messages` that are delayed. Never raises."""
        store = self._store
        if store is None:
            return

        by_lifetime: defaultdict[float, list[str]] = defaultdict(list)
        for message in messages:
            if message.eta_at is not None:
                left_s = min(message.eta_at - time.time(), CANCEL_KEEP_S)
                by_lifetime[math.floor(left_s) - _MARGIN_S].append(message.id)

        try:
            for lifetime_s, ids in by_lifetime.items():
                if lifetime_s > 0 and time.monotonic() >= self._resumes_at:
                    store.set_many([(store.key("delayed", task_id), b"1") for task_id in ids], lifetime_s)
        except STORE_ERRORS as exc:
            self._resumes_at = time.monotonic() + _PAUSE_S
            log.warning(_NOT_STORED, exc, extra={"action": "amqp_delay_not_recorded"})

    def find(self, ids: Sequence[str]) -> list[str]:
        """Return those of `ids` that are known not to be due. Raises a store error."""
        store = self._store
        if store is None or not ids:
            return []
        keys = [store.key("delayed", task_id) for task_id in ids]
        with store.session() as kv:
            return [task_id for task_id, value in zip(ids, kv.get_many(keys), strict=True) if value is not None]

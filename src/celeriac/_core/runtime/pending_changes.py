"""Making the changes that have waited for the commit of the caller's transaction."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Iterable

from celeriac._core.model.ports import PendingChange

log = logging.getLogger("celeriac.client")


def apply_changes(changes: Iterable[PendingChange]) -> None:
    """Make the changes of a transaction that has committed, in order, except those that a later one includes.

    An error is logged and not raised. It would leave the caller's block as if the transaction had been rolled back, and
    the framework would drop the caller's own callbacks.
    """
    latest: dict[Hashable, PendingChange] = {}
    for change in changes:
        key = object() if change.key is None else change.key
        latest.pop(key, None)
        latest[key] = change

    for change in latest.values():
        try:
            change.apply()
        except Exception:
            text = "The transaction has committed, but %s has failed and has to be repeated"
            log.exception(text, change.description, extra={"action": "change_after_commit_failed"})

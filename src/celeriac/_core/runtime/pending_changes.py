"""Making the changes that have waited for the commit of the caller's transaction."""

from __future__ import annotations

import logging
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress

from celeriac._core.model.ports import PendingChange, Revoker
from celeriac._core.runtime.batches import batched

_REVOCATIONS_PER_BATCH = 500
"""Each phase of a revocation is done for the whole batch before the next, so this bounds the time between phases."""

log = logging.getLogger("celeriac.client")


def apply_changes(changes: Iterable[PendingChange]) -> None:
    """Make the changes of a transaction that has committed, except those that a later one includes.

    The revocations come first, because their tasks may start until then. Those with equal options are made together,
    which takes far fewer requests. The other changes follow in their order.

    An error is logged and not raised. It would leave the caller's block as if the transaction had been rolled back, and
    the framework would drop the caller's own callbacks.
    """
    latest: dict[Hashable, PendingChange] = {}
    for change in changes:
        key = object() if change.key is None else change.key
        latest.pop(key, None)
        latest[key] = change

    for revoker, revocations in _by_revoker(latest.values()):
        for batch in batched(revocations, _REVOCATIONS_PER_BATCH):
            _revoke_together(revoker, batch)
    _apply_each(change for change in latest.values() if change.revoker is None)


def _by_revoker(changes: Iterable[PendingChange]) -> list[tuple[Revoker, list[PendingChange]]]:
    """Group the revocations by their options.

    Those that terminate come first. Otherwise a durable task that the transaction both revokes and terminates, perhaps
    through the id of its workflow, would begin its undos, and be stopped halfway.
    """
    groups: list[tuple[Revoker, list[PendingChange]]] = []  # not a dict, because options may be lists
    for change in changes:
        if change.revoker is None:
            continue
        members = next((members for revoker, members in groups if revoker == change.revoker), None)
        if members is None:
            groups.append((change.revoker, [change]))
        else:
            members.append(change)
    return sorted(groups, key=lambda group: not group[0].terminate)


def _revoke_together(revoker: Revoker, revocations: Sequence[PendingChange]) -> None:
    """Make revocations in one go. If that fails, repeat them one by one, so that one bad id does not stop the others."""
    if len(revocations) > 1:
        ids = sorted({task_id for change in revocations for task_id in change.revoked_ids})
        with suppress(Exception):  # an error that lasts is logged below, with the revocations that it concerns
            revoker.revoke_together(ids)
            return
    _apply_each(revocations)


def _apply_each(changes: Iterable[PendingChange]) -> None:
    for change in changes:
        try:
            change.apply()
        except Exception:
            text = "The transaction has committed, but %s has failed and has to be repeated"
            log.exception(text, change.description, extra={"action": "change_after_commit_failed"})

"""The check that the workers of a queue know bundles.

An older worker runs the calls of a bundle without counting or pausing them, so the bundle would never end.
"""

from __future__ import annotations

import time
from collections.abc import Collection

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.monitoring.worker_registry import LOST_S, WorkerRegistry

_NAMED_MAX = 5


def refuse_old_workers(app: AppLike, queues: Collection[str]) -> None:
    """Raise ImproperlyConfigured if a live worker that does not know bundles consumes one of these queues.

    It takes two reads of the state store, and raises the errors of that. Celery's workers are not registered there.
    """
    records = WorkerRegistry(app._celeriac.state_store.open("a bundle")).read()
    since_at = time.time() - LOST_S
    old_workers = [
        f"{record.name} (queue {queue})"
        for record in records
        if record.is_alive(since_at) and not record.knows_bundles
        for queue in record.queues
        if queue in queues
    ]
    if not old_workers:
        return

    names = ", ".join(old_workers[:_NAMED_MAX])
    if len(old_workers) > _NAMED_MAX:
        names += f" and {len(old_workers) - _NAMED_MAX:,} more"
    raise ImproperlyConfigured(
        f"these workers run a version of Celeriac without bundles, and would not count the calls: {names}. "
        f"Upgrade or stop them, or send the calls to another queue. A killed worker is listed for {LOST_S:g} seconds."
    )

"""The names of the package `celeriac`. To add one, import it here and list it in `__all__`.

They are imported together, and not one by one, for two reasons. Threads that use different names at the same moment
then wait for one import lock, and cannot deadlock on two. And a program that has used any name, such as
`maybe_patch_concurrency`, imports none of these modules later: after gevent's patch, after a fork or after a deploy.
"""

from __future__ import annotations

from typing import Any

from celeriac import _state
from celeriac._client.named_limits import Limit
from celeriac._client.named_pools import Pool
from celeriac._core.model.ids import new_id as uuid
from celeriac._core.model.runs.context import detached
from celeriac._core.model.stores.entities import Binding, Broadcast, Exchange, Queue
from celeriac._core.runtime.patching import maybe_patch_concurrency
from celeriac._features.bundles.handle import Bundle
from celeriac._features.bundles.ledger import BundleCounts
from celeriac._features.output import emit
from celeriac.app import Celeriac, Celery
from celeriac.app.decorators import shared_batch_task, shared_task
from celeriac.app.report import bugreport
from celeriac.app.task import CoroutineTask, Task
from celeriac.canvas import Signature, chain, chord, chunks, group, maybe_signature, signature, subtask, xmap, xstarmap
from celeriac.result import AsyncResult, EagerResult, GroupResult, ResultSet

current_app: Celeriac = _state.current_app
"""A proxy for the current app."""

current_task: Task[Any, Any] = _state.current_task
"""A proxy for the running task. It is false outside a task."""

__all__ = [
    "AsyncResult",
    "Binding",
    "Broadcast",
    "Bundle",
    "BundleCounts",
    "Celeriac",
    "Celery",
    "CoroutineTask",
    "EagerResult",
    "Exchange",
    "GroupResult",
    "Limit",
    "Pool",
    "Queue",
    "ResultSet",
    "Signature",
    "Task",
    "bugreport",
    "chain",
    "chord",
    "chunks",
    "current_app",
    "current_task",
    "detached",
    "emit",
    "group",
    "maybe_patch_concurrency",
    "maybe_signature",
    "shared_batch_task",
    "shared_task",
    "signature",
    "subtask",
    "uuid",
    "xmap",
    "xstarmap",
]

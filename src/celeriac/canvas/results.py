"""Construction of result objects from the handles that `celeriac.core.workflow` returns."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celeriac.client.protocols import AppLike
from celeriac.core.workflow.start import Handle
from celeriac.model import states
from celeriac.result import AsyncResult, EagerResult, GroupResult
from celeriac.wire.records import ResultMeta


def build_result(handle: Handle | None, app: AppLike, known: Mapping[str, ResultMeta] | None = None) -> Any:
    """Return the AsyncResult or GroupResult of a workflow, with its parents, or None for an empty chain.

    For a workflow that ran eagerly, `known` holds the outcome of each task by id.
    """
    lineage: list[Handle] = []
    while handle is not None:
        lineage.append(handle)
        handle = handle.parent
    result: Any = None
    for step in reversed(lineage):
        if step.members is None and known is not None:
            meta = known.get(step.id) or ResultMeta(task_id=step.id, status=states.PENDING)
            eager: EagerResult[Any] = EagerResult.of(meta, step.task, app, known)
            eager.parent, result = result, eager
        elif step.members is None:
            result = AsyncResult(
                step.id, task_name=step.task, app=app, parent=result, ignored=_is_ignored(step.task, app)
            )
        else:
            members = [build_result(member, app, known) for member in step.members]
            result = GroupResult(step.id, members, parent=result, app=app)
    return result


def _is_ignored(name: str | None, app: AppLike) -> bool:
    """Return True if the task stores no result, so that callers must not wait for one."""
    task = app.tasks.get(name) if name else None
    return task is not None and task.policy.ignore_result

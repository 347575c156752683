"""Construction of the result objects of a frozen workflow."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celeriac._client.maps import inherited_options
from celeriac._client.protocols import AppLike
from celeriac._core.model import states
from celeriac._core.model.marks.internal_tasks import MAP_TASKS
from celeriac._core.model.workflows.canvas import Chord, Group, Leaf, Node
from celeriac._core.wire.records import ResultMeta
from celeriac.result import AsyncResult, EagerResult, GroupResult, ResultBase


def build_result(
    node: Node, app: AppLike, known: Mapping[str, ResultMeta] | None = None, parent: ResultBase | None = None
) -> ResultBase | None:
    """Return the AsyncResult or GroupResult of a frozen workflow, with its parents, or None for an empty chain.

    For a workflow that ran eagerly, `known` holds the outcome of each task by id.
    """
    if isinstance(node, Leaf):
        task_id = node.options["task_id"]
        if known is None:
            task = app.tasks.get(node.task)
            ignored = task is not None and task._celeriac.policy.ignore_result
            if task is not None and task._celeriac.policy.has_own_backend:
                app = task._celeriac.result_app()
            if node.task in MAP_TASKS:
                ignored = {**inherited_options(app, node.kwargs), **node.options}.get("ignore_result", ignored)
            return AsyncResult(task_id, task_name=node.task, app=app, parent=parent, ignored=ignored)

        meta = known.get(task_id) or ResultMeta(task_id=task_id, status=states.PENDING)
        eager: EagerResult[Any] = EagerResult.of(meta, node.task, app, known)
        eager.parent = parent
        return eager

    if isinstance(node, Group):
        members = [result for member in node.members if (result := build_result(member, app, known)) is not None]
        elsewhere = [member for member in members if member.app is not app]
        app = app._celeriac.with_backends([leaf.app.backend for member in elsewhere for leaf in member.leaves()])
        return GroupResult(node.options["task_id"], members, parent=parent, app=app)

    steps = (node.header, node.body) if isinstance(node, Chord) else node.steps
    for step in steps:
        parent = build_result(step, app, known, parent)
    return parent if steps else None

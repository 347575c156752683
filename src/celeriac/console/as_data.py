"""The JSON form of values that several endpoints return."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from celeriac._core.model.runs.progress import Progress
from celeriac.console.cluster import Cluster
from celeriac.operations import Reason
from celeriac.operations.tasks.listing import ListedTask

LISTED_CHARS_MAX = 300
"""The longest text of arguments or of a result in a list."""


def listed_arguments(cluster: Cluster, task: str, args: str, kwargs: str) -> str:
    """Return the arguments of a call with their names, as a list shows them."""
    return cluster.operations.tasks.named_arguments(task, args, kwargs)[:LISTED_CHARS_MAX]


def task_to_dict(cluster: Cluster, task: ListedTask) -> dict[str, Any]:
    """Return a task as a row of a list."""
    row = asdict(task)
    row["arguments"] = listed_arguments(cluster, task.task, row.pop("args"), row.pop("kwargs"))
    return row | {"detail": task.detail[:LISTED_CHARS_MAX], "progress": progress_to_dict(task.progress)}


def progress_to_dict(progress: Progress | None) -> dict[str, Any] | None:
    """Return progress with its percentage."""
    return None if progress is None else progress.as_meta()


def reason_to_dict(reason: Reason) -> dict[str, Any]:
    """Return why a task waits, with the ids of the tasks that its box links to."""
    # The task that the reason is about: a member of its call, a failed step of the workflow, a task ahead of this one
    # with the same key, or else the task whose message was found, which is this task or an earlier step.
    other_id = reason.member_id or reason.failed_id or reason.first_id or (reason.message and reason.message.id)
    return {
        "kind": reason.kind,
        "text": reason.sentence,
        "task_id": other_id,
        "paused_key": reason.paused_lane,
        "holder_ids": reason.holder_ids,
        "starts_in_s": reason.starts_in_s,
    }

"""The tasks that have the permits of a concurrency limit, for `why` and for the list of limits.

The state store counts permits by node, and has no ids: every short task would have to write them. So the workers are
asked for the running tasks. A durable task can keep its permit between two runs, and the store names that one.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec import Struct

from celeriac._client.protocols import AppLike
from celeriac._core.limits.buckets import free_permits
from celeriac._core.limits.table import StoredBucket
from celeriac._core.model.errors import CeleriacError
from celeriac._core.rules.wording import listed
from celeriac.result.worker_answers import RunningCall, WorkerAnswers

_NAMED_MAX = 3


class LimitHolder(Struct, frozen=True, kw_only=True):
    """A task that has a permit: a running one, or a durable task that keeps it between two runs."""

    task: str
    task_id: str
    warning: str | None = None
    """Set if a durable task has not run for long. It says how to free the permit."""
    worker: str | None = None
    """The worker that runs it, or None for a durable task that no worker is known to run now."""

    @property
    def description(self) -> str:
        """Such as ``shop.sync[7f3a] on celery@web1`` or ``the durable task shop.sync[7f3a]``."""
        name = f"{self.task}[{self.task_id}]"
        return f"the durable task {name}" if self.worker is None else f"{name} on {self.worker}"


def is_full(bucket: StoredBucket) -> bool:
    """Return whether all permits of a bucket are taken."""
    return free_permits(bucket.limit, bucket.record) <= 0


def find_holders(app: AppLike, bucket: StoredBucket, workers: WorkerAnswers | None) -> Sequence[LimitHolder]:
    """Return up to three tasks with a permit: first the durable ones that do not run, and then the longest runs."""
    running = [] if workers is None else _running_in(bucket, workers)
    running_ids = {call.id for call in running}

    holders = [
        LimitHolder(
            task=permits.task,
            task_id=permits.task_id,
            warning=app._celeriac.result_features.describe_overdue(app, permits) or None,
        )
        for permits in bucket.named_holders
        if permits.task_id not in running_ids
    ]
    holders += [LimitHolder(task=call.task, task_id=call.id, worker=call.worker) for call in running]
    return holders[:_NAMED_MAX]


def describe_holders(bucket: StoredBucket, holders: Sequence[LimitHolder]) -> str:
    """Return a clause such as ``, which is in use by shop.sync[7f3a] on celery@web1 and 4 more``, or an empty text."""
    if not holders:
        return ""
    total = sum(bucket.record.running.values())
    return f", which is in use by {listed((holder.description for holder in holders), total=total)}"


def _running_in(bucket: StoredBucket, workers: WorkerAnswers) -> list[RunningCall]:
    """Return the calls that run with a permit of a bucket, beginning with the one that has started first."""
    kept_ids = {permits.task_id for permits in bucket.kept}
    with suppress(CeleriacError):  # the state store may answer while the broker does not
        calls = [call for call in workers.running().calls if bucket.id in call.permits or call.id in kept_ids]
        return sorted(calls, key=lambda call: call.started_at or 0.0)
    return []

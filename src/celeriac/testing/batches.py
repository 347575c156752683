"""The sandbox's batches. The messages wait as coroutines, as in a worker, but the body runs on the caller's thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any

from celeriac.execution.batches import BatchItems, Raised, collector, outcomes_of, value_of
from celeriac.model.context import Run, under_limits
from celeriac.model.run import JobResult
from celeriac.model.task_exit import reported_error
from celeriac.runtime.django_threads import lent_connections
from celeriac.wire.ipc import JobFrame
from celeriac.worker.child.execute import JobSlot


def perform_batch(
    jobs: Sequence[tuple[JobSlot, JobFrame]], call_body: Callable[[Sequence[Run], BatchItems], Any]
) -> list[JobResult]:
    """Run the jobs of one task as a batch, and return their results.

    Raises:
        SandboxKill: The process has died.
    """
    joined: list[tuple[Run, Any, asyncio.Future[Any]]] = []

    async def collect(run: Run, item: Any) -> Any:
        joined.append((run, item, done := loop.create_future()))
        return value_of(await done)

    async def perform(slot: JobSlot, frame: JobFrame) -> JobResult | BaseException:
        try:
            return await slot.perform_async(frame)
        except slot.env.propagates as error:  # it would stop the loop before the other jobs have ended
            return error

    async def begin() -> list[asyncio.Task[JobResult | BaseException]]:
        collector.set(collect)
        tasks = [loop.create_task(perform(*job)) for job in jobs]
        while len(joined) + sum(task.done() for task in tasks) < len(tasks):  # noqa: ASYNC110 - one round without hooks
            await asyncio.sleep(0)
        return tasks

    with lent_connections(), closing(asyncio.new_event_loop()) as loop:
        tasks = loop.run_until_complete(begin())
        if joined:
            runs, items, futures = zip(*joined, strict=True)
            try:
                with under_limits(run.limited_call for run in runs):
                    returned = call_body(runs, BatchItems(items))
            except BaseException as error:  # noqa: BLE001 - each item raises it
                returned = Raised(reported_error(error), error.__traceback__)
            for done, outcome in zip(futures, outcomes_of(runs[0].task.name, len(runs), returned), strict=True):
                done.set_result(outcome)
        loop.run_until_complete(asyncio.wait(tasks))
    results: list[JobResult] = []
    for task in tasks:
        if isinstance(result := task.result(), BaseException):
            raise result
        results.append(result)
    return results

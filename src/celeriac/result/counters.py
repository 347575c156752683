"""The counter of queues for a program that is no worker."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress

from celeriac.client.protocols import AppLike
from celeriac.control.counts import QueueCounter
from celeriac.model.policy import TaskPolicy
from celeriac.model.ports import Broker


def make_counter(
    app: AppLike, broker: Callable[[], Broker], formats: Callable[[AppLike], Collection[str]]
) -> QueueCounter:
    """Return a counter that knows the app's limits. `formats` returns those in which arguments may be decoded."""

    def policies() -> Mapping[str, TaskPolicy]:
        with suppress(Exception):  # queues can be counted although a task module cannot be imported
            app.load_tasks()
        return {name: task.policy for name, task in list(app.tasks.items())}

    return QueueCounter(
        broker,
        store=lambda: app.state_store.open("the counts of queues"),
        policies=policies,
        formats=lambda: formats(app),
        clock=lambda: app.times.wall(),  # noqa: PLW0108 - a sandbox replaces the times
    )

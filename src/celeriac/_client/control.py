"""The channel through which a client sends remote control commands."""

from __future__ import annotations

import time
from functools import partial

from msgspec.structs import replace

from celeriac._client.protocols import AppLike
from celeriac._core.control.client import ControlChannel, request_replies
from celeriac._core.control.messages import CONTROL_NAME, Request
from celeriac._core.model.errors import BackendError, ImproperlyConfigured
from celeriac._core.model.ports import Broker, Bus
from celeriac._settings.serializers import accepted_content


def make_control_channel(app: AppLike, bus: Bus) -> ControlChannel:
    """Return the channel through which the app sends control commands over `bus`."""
    name = app.conf["control_exchange"] or CONTROL_NAME
    return ControlChannel(bus, app.clock, str(name), accepted_content(app.conf))


def ask_for_unacked_ids(app: AppLike, broker: Broker, timeout_s: float, ancestor: str | None = None) -> set[str]:
    """Return the ids for which the workers say that they hold a message. It is empty without remote control.

    Not every broker shows its claims, and a task that is acknowledged before it runs has none.

    Args:
        app: The app.
        broker: The broker of the workers.
        timeout_s: How long to wait for a worker that does not answer.
        ancestor: If given, only the messages that run in the name of this call count.

    Raises:
        BrokerUnavailable: The broker cannot be reached.
    """
    if broker.bus is None or not app.conf["worker_enable_remote_control"]:
        return set()

    channel = replace(make_control_channel(app, broker.bus), list_listeners=partial(_registered_listeners, app))
    request = Request("working_for", {"task_id": ancestor})
    found = request_replies(channel, request, timeout_s)
    return {str(task_id) for reply in found.replies if isinstance(reply.answer, list) for task_id in reply.answer}


def _registered_listeners(app: AppLike) -> list[str]:
    """Return the name of each live worker that takes remote commands, or none if there is no list of workers."""
    from celeriac._core.monitoring.worker_registry import WorkerRegistry  # few programs need it

    try:
        records = WorkerRegistry(app._celeriac.state_store.open("the list of workers")).read()
    except (ImproperlyConfigured, BackendError):
        return []

    now = time.time()
    return [record.name for record in records for _ in record.live_listeners(now)]

"""Client-side revocation: store the cancellation, notify all nodes, and write REVOKED for tasks that no node holds."""

# The import cycle is for type annotations only; runtime imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from celeriac.control.asking import ControlChannel, send_request
from celeriac.control.words import CONTROL_NAME, Request
from celeriac.model import states
from celeriac.model.errors import TaskRevokedError
from celeriac.model.ids import one_or_many
from celeriac.model.ports import Broker, BrokerAdmin, Bus
from celeriac.model.process_signals import signal_number
from celeriac.storing import make_record_head
from celeriac.wire.records import encode_failure
from celeriac.worker.revoking import can_revoke_waiting, unclaimed_unfinished_ids

if TYPE_CHECKING:
    from celeriac.app import Celeriac

_IDS_PER_REQUEST = 5000
"""The most ids in one control request. Broadcast messages are limited in size, and an id may be about 200 long."""


def make_control_channel(app: Celeriac, bus: Bus) -> ControlChannel:
    """Return the channel through which the app sends control commands over `bus`."""
    name = app.conf["control_exchange"] or CONTROL_NAME
    return ControlChannel(bus, app.clock, str(name), frozenset(app.conf["accept_content"]))


def revoke_tasks(app: Celeriac, task_id: str | Sequence[str], terminate: bool, signal: str | None) -> None:
    """Revoke tasks and notify all nodes. See `revoke_and_notify` for details and errors."""
    broker: object = app.sender.broker()
    ids = one_or_many(task_id)

    def notify_workers() -> None:
        if isinstance(broker, Bus):
            for request in revoke_requests(app, ids, terminate, signal):
                send_request(make_control_channel(app, broker), request)

    revoke_and_notify(app, ids, signal, notify_workers)


def revoke_and_notify(
    app: Celeriac, ids: Sequence[str], signal: str | None, notify_workers: Callable[[], object]
) -> None:
    """Store the cancellations, call `notify_workers`, and write REVOKED for the tasks that are still waiting.

    The outcome of a task that a node already holds is written by that node.

    Raises:
        ValueError: `signal` is not a signal.
        BrokerUnavailable: The broker cannot be reached.
        BackendUnavailable: The result backend cannot be reached.
        NotImplementedError: The broker does not support revocation.
    """
    if not ids:
        return
    if signal is not None:
        signal_number(signal)
    broker: Broker = app.sender.broker()
    if not isinstance(broker, BrokerAdmin):
        raise NotImplementedError(f"the {broker.facts.name} broker cannot store cancellations")
    if not (broker.facts.cancels or isinstance(broker, Bus)):
        raise NotImplementedError(f"the {broker.facts.name} broker supports neither cancellations nor broadcast")
    broker.cancel(ids)
    notify_workers()
    if can_revoke_waiting(broker):
        _write_revoked(app, broker, ids)


def revoke_requests(app: Celeriac, ids: Sequence[str], terminate: bool, signal: str | None) -> Iterator[Request]:
    """Yield the revoke requests for the nodes. The cancellations must already be stored, if the broker stores them."""
    stored = app.sender.broker().facts.cancels
    for start in range(0, len(ids), _IDS_PER_REQUEST):
        arguments = {"task_id": list(ids[start : start + _IDS_PER_REQUEST]), "terminate": terminate, "stored": stored}
        yield Request("revoke", arguments if signal is None else {**arguments, "signal": str(signal)})


def _write_revoked(app: Celeriac, broker: BrokerAdmin, ids: Sequence[str]) -> None:
    if not app.watcher.keeps_results():
        return
    backend = app.watcher.backend()
    if backend.facts.addressed:
        return  # the worker that discards the task sends the reply
    error = TaskRevokedError("revoked")
    now = time.time()
    backend.write(
        [
            encode_failure(make_record_head(app, task_id, None), error, None, now, states.REVOKED)
            for task_id in unclaimed_unfinished_ids(broker, backend, ids)
        ]
    )

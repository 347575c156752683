"""Revocation of tasks by a program: marked in the store, told to all nodes, and written where nobody else will."""

# An app and its tasks know each other's types; at run time the imports go one way.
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
from celeriac.storing import head_of
from celeriac.wire.records import encode_failure
from celeriac.worker.revoking import knows_what_waits, to_be_told

if TYPE_CHECKING:
    from celeriac.app import Celeriac

_IDS_PER_WORD = 5000
"""So many ids are told at once: a word has a largest size, and an id is a text of any length up to about 200."""


def voice_of(app: Celeriac, bus: Bus) -> ControlChannel:
    """How this app speaks to nodes over that bus."""
    name = app.conf["control_exchange"] or CONTROL_NAME
    return ControlChannel(bus, app.clock, str(name), frozenset(app.conf["accept_content"]))


def revoke_tasks(app: Celeriac, task_id: str | Sequence[str], terminate: bool, signal: str | None) -> None:
    """Mark tasks as cancelled in the store, tell all nodes, and write REVOKED for those that wait.

    Raises what `revoke_marked` raises.
    """
    broker: object = app.sender.broker()
    ids = one_or_many(task_id)

    def spread() -> None:
        if isinstance(broker, Bus):
            for request in revoke_requests(app, ids, terminate, signal):
                send_request(voice_of(app, broker), request)

    revoke_marked(app, ids, signal, spread)


def revoke_marked(app: Celeriac, ids: Sequence[str], signal: str | None, spread: Callable[[], object]) -> None:
    """Mark tasks as cancelled in the store, have `spread` tell the nodes, and write REVOKED for those that wait. Those
    that a node has end as it says.

    Raises ValueError for no signal, BrokerUnavailable, BackendUnavailable, NotImplementedError if the broker cannot
    keep cancellations.
    """
    if not ids:
        return
    if signal is not None:
        signal_number(signal)
    broker: Broker = app.sender.broker()
    if not isinstance(broker, BrokerAdmin):
        raise NotImplementedError(f"the {broker.facts.name} broker cannot keep cancellations")
    if not (broker.facts.cancels or isinstance(broker, Bus)):
        raise NotImplementedError(f"the {broker.facts.name} broker keeps no cancellations, and carries no broadcast")
    broker.cancel(ids)
    spread()
    if knows_what_waits(broker):
        _write_revoked(app, broker, ids)


def revoke_requests(app: Celeriac, ids: Sequence[str], terminate: bool, signal: str | None) -> Iterator[Request]:
    """What the nodes are told of tasks, which are marked in the store already if there is one for it."""
    stored = app.sender.broker().facts.cancels
    for start in range(0, len(ids), _IDS_PER_WORD):
        arguments = {"task_id": list(ids[start : start + _IDS_PER_WORD]), "terminate": terminate, "stored": stored}
        yield Request("revoke", arguments if signal is None else {**arguments, "signal": str(signal)})


def _write_revoked(app: Celeriac, broker: BrokerAdmin, ids: Sequence[str]) -> None:
    if not app.watcher.keeps_results():
        return
    backend = app.watcher.backend()
    if backend.facts.addressed:
        return  # who waits is told by the worker that drops the task
    error = TaskRevokedError("revoked")
    now = time.time()
    backend.write(
        [
            encode_failure(head_of(app, task_id, None), error, None, now, states.REVOKED)
            for task_id in to_be_told(broker, backend, ids)
        ]
    )

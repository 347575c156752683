"""Waiting for a server that is away while a worker starts.

What a node asks of its broker beside messages: to be known as a holder, to put back what may run now, and what
somebody who starts a worker should know.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection
from typing import Any, TypeVar

from celeriac.model.errors import BrokerRejected, OperationalError
from celeriac.model.ports import Backend, Broker, BrokerAdmin, Naming, Nodes, Noticed
from celeriac.model.server import Parks

T = TypeVar("T")

log = logging.getLogger("celeriac.worker")

_RETRY_FIRST_S = 0.1
_RETRY_MAX_S = 2.0


def patiently(act: Callable[[], T]) -> T:
    """Do it, trying again while a server is away, for as long as that takes: a stop ends the process that waits.

    Raises at once what only a person can mend.
    """
    pause_s, told = _RETRY_FIRST_S, ""
    while True:
        try:
            return act()
        except OperationalError as exc:
            if str(exc) != told:
                told = str(exc)
                log.warning("cannot start yet, trying again: %s", told, extra={"action": "broker_away"})
        time.sleep(pause_s)
        pause_s = min(pause_s * 2, _RETRY_MAX_S)


def open_stores(broker: Broker, backend: Backend | None) -> None:
    """Open both. Raises what opening them raises."""
    broker.open()
    if backend is not None:
        backend.open()


def marks_descriptor(broker: Any, size: int) -> tuple[int, int] | None:
    """(descriptor, offset) of marks that the broker keeps for others to read after our death, or None."""
    if not isinstance(broker, Nodes):
        return None
    fd = broker.join(size)
    if fd is None:
        return None
    return fd, int(getattr(broker, "marks_offset", 0))


def tell_notices(broker: Any, queues: Collection[str]) -> None:
    """Log what the broker has to say about its server, and from which queues nothing can be taken. Raises
    OperationalError."""
    if isinstance(broker, Noticed):
        for notice in broker.notices():
            log.warning("%s", notice, extra={"action": "broker_notice"})
    if isinstance(broker, Naming):
        for queue in queues:
            try:
                broker.check_queue(queue)
            except BrokerRejected as exc:
                log.warning("nothing is taken from this queue. %s", exc, extra={"action": "queue_unusable"})


def revive_known(broker: Any, tasks: Collection[str]) -> None:
    """Messages that were parked because nobody knew their task: now somebody may. Raises OperationalError."""
    if not isinstance(broker, BrokerAdmin) or (isinstance(broker, Parks) and not broker.may_have_parked()):
        return
    revived = broker.revive(parked_tasks=tuple(tasks))
    if revived:
        log.info("%d parked messages can run now", revived, extra={"action": "unparked", "data": {"count": revived}})

"""The remote control service of a node: a listener thread receives requests and a responder thread answers them.

The node's own thread only provides a snapshot of its state.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from celeriac.control.client import ControlChannel
from celeriac.control.messages import control_topic
from celeriac.core.engine.events import Now, TasksCancelled
from celeriac.core.engine.state import EngineState
from celeriac.logs.setup import file_name_of
from celeriac.model.ports import Bus, Clock, Subscription
from celeriac.worker.config import WorkerApp, WorkerConfig
from celeriac.worker.control.handlers import REVOKED_MAX, CommandHandlers, EventControl
from celeriac.worker.control.responder import ControlRequest, ControlResponder, UserCode
from celeriac.worker.control.snapshot import take_snapshot
from celeriac.worker.control.state_file import StateFile
from celeriac.worker.node.consumer import UNAVAILABLE_ERRORS
from celeriac.worker.node.threads import ControlListener, Mailbox

log = logging.getLogger("celeriac.worker")

_JOIN_S = 5.0


class ControlService:
    """The listener and responder threads of one node. Neither runs before `start`."""

    def __init__(
        self,
        node: str,
        channel: ControlChannel,
        commands: CommandHandlers,
        clock: Clock,
        shut_down: Callable[[], object],
    ) -> None:
        self._node = node
        self._channel = channel
        self._clock = clock
        self._commands = commands
        self._responder = ControlResponder(node, commands, channel, shut_down, clock.wall)
        self._listener: ControlListener | None = None
        self._subscription: Subscription | None = None
        self._revoked: tuple[str, ...] = ()

    @property
    def emitter(self) -> EventControl | None:
        """The node's event emitter, if any. Set it before `start`."""
        return self._commands.emitter

    @emitter.setter
    def emitter(self, emitter: EventControl | None) -> None:
        self._commands.emitter = emitter

    def set_user_code(self, user_code: UserCode) -> None:
        """Enable custom commands. Call it before `start`."""
        self._responder.user_code = user_code

    def adopt_revoked(self, revoked: Sequence[str]) -> None:
        """Record task ids that the state file or other nodes report as revoked. Call it before `start`."""
        self._commands.note_revoked(revoked)
        self._revoked += tuple(revoked)

    def listen(self) -> None:
        """Subscribe to the control topic so that no later request is missed. A failure is retried after `start`."""
        with suppress(*UNAVAILABLE_ERRORS, OSError):
            self._subscription = self._channel.bus.subscribe([control_topic(self._channel.name)])

    def start(self, mailbox: Mailbox, on_error: Callable[..., None]) -> None:
        """Start both threads."""
        if self._revoked:
            mailbox.post(TasksCancelled(self._revoked))
        self._listener = ControlListener(self._channel, self._node, mailbox, self._clock, on_error, self._subscription)
        self._listener.start()
        self._responder.start()

    def answer(
        self, asked: Sequence[ControlRequest], state: EngineState, pids: Mapping[int, int], totals: Mapping[str, int]
    ) -> None:
        """Snapshot the node and pass the requests to the responder. Runs on the node's thread and does not block."""
        now = Now(self._clock.monotonic(), self._clock.wall())
        self._responder.submit(asked, take_snapshot(state, pids, totals, now))

    def stop(self) -> None:
        """Ask both threads to stop, without waiting."""
        self._responder.stop()
        if self._listener is not None:
            self._listener.stop()

    def close(self) -> None:
        """Wait for both threads to exit."""
        self._responder.close()
        if self._listener is not None:
            self._listener.join(timeout=_JOIN_S)


def make_control_service(
    config: WorkerConfig,
    home: WorkerApp,
    commands: CommandHandlers,
    broker: Any,
    clock: Clock,
    shut_down: Callable[[], object],
) -> ControlService | None:
    """Create a node's control service and subscribe it.

    `shut_down` must start a warm shutdown of the worker. Return None if remote control is off or the broker cannot
    broadcast.
    """
    name = config.control_name
    if name is None or not isinstance(broker, Bus):
        return None
    channel = ControlChannel(broker, home.clock, name, frozenset(config.results.accept))
    service = ControlService(config.hostname, channel, commands, clock, shut_down)
    if config.state_db:
        state_file = StateFile(
            str(Path(config.workdir, file_name_of(config.state_db, config.hostname, 0))), REVOKED_MAX
        )
        service.adopt_revoked(state_file.ids)
        commands.state_file = state_file
    service.listen()
    return service

"""The control responder: a thread that runs remote commands and publishes the replies, off the node's own thread."""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.control.client import ControlChannel
from celeriac._core.control.commands import BadArguments, checked_arguments, find_command
from celeriac._core.control.messages import Reply, Request, encode_reply
from celeriac._core.engine.events import TasksCancelled
from celeriac._core.model.errors import AccessDenied, CeleriacError
from celeriac._core.runtime.throttle import LogThrottle
from celeriac.worker.control.custom import CUSTOM_COMMANDS, CustomCommand
from celeriac.worker.control.handlers import CommandHandlers
from celeriac.worker.control.revoked import StampsRevoked
from celeriac.worker.control.snapshot import NodeSnapshot

log = logging.getLogger("celeriac.worker")

_REQUESTS_MAX = 256
"""The maximum number of queued requests. It is reached only in a store outage, when the callers have timed out."""
_POLL_S = 5.0
"""How often an idle thread logs the number of suppressed failures."""
_JOIN_S = 2.0
_ERROR_CHARS_MAX = 1000
_NAME_CHARS_MAX = 80
"""The maximum length of a command name in logs and replies, since the sender controls it."""
_FAILURE_LOGS_MAX = 10
_LOG_INTERVAL_S = 10.0
"""At most `_FAILURE_LOGS_MAX` failed commands are logged per interval, since senders control their number."""


class ControlRequest(Struct, frozen=True):
    """A remote control request addressed to this node, as the thread that has received it posts it to the node's loop.

    The loop takes a snapshot of the node's state, and passes both to `ControlResponder.submit`.
    """

    request: Request
    cancelled: TasksCancelled | StampsRevoked | None = None
    """The revocation to pass to the engine along with the request."""
    refused: str = ""
    """If set, the reason why the request is answered with an error instead of being run."""


class UserCode(Protocol):
    """The responder's access to the thread for user code."""

    def run_custom(self, command: CustomCommand, serve: Callable[[Callable[..., Any]], object]) -> None:
        """Call `serve` on that thread, with a function that runs `command` with a mapping of arguments."""
        ...

    def bootstep_info(self) -> Mapping[str, Any]:
        """Return the entries that bootsteps add to the reply to ``stats``."""
        ...


class ControlResponder(threading.Thread):
    """A thread that serves remote control requests one at a time, in order.

    Args:
        name: The node name.
        commands: The command handlers.
        channel: The channel for replies.
        shut_down: Starts a warm shutdown of the worker.
        wall: Returns the POSIX time.
        user_code: Runs custom commands.
    """

    def __init__(
        self,
        name: str,
        commands: CommandHandlers,
        channel: ControlChannel,
        shut_down: Callable[[], object],
        wall: Callable[[], float],
        user_code: UserCode | None = None,
    ) -> None:
        super().__init__(name="control-responder", daemon=True)
        self._node = name
        self._commands = commands
        self._user_code = user_code
        self._channel = channel
        self._shut_down = shut_down
        self._wall = wall

        self._requests: queue.Queue[tuple[ControlRequest, NodeSnapshot] | None] = queue.Queue(_REQUESTS_MAX)
        """A None item wakes the thread so that it can stop."""
        self._stopping = threading.Event()
        self._overflow_logged = False
        self._is_shut = False
        """Whether this thread has begun a shutdown. The snapshot of a queued request may be too old to show that."""
        self._throttle = LogThrottle(_FAILURE_LOGS_MAX, _LOG_INTERVAL_S)

    def submit(self, asked: Sequence[ControlRequest], snapshot: NodeSnapshot) -> None:
        """Queue requests with the snapshot taken when they arrived. Never blocks; drops requests if the queue is full."""
        for one in asked:
            try:
                self._requests.put_nowait((one, snapshot))
            except queue.Full:
                if not self._overflow_logged:
                    self._overflow_logged = True
                    text = "remote commands arrive faster than they can be answered; some are dropped"
                    log.warning(text, extra={"action": "control_flooded"})

    def run(self) -> None:
        """Serve requests until stopped."""
        while not self._stopping.is_set():
            self._log_suppressed()
            try:
                taken = self._requests.get(timeout=_POLL_S)
            except queue.Empty:
                self._overflow_logged = False
                continue
            if taken is None:
                continue

            asked, snapshot = taken
            try:
                self._serve(asked, snapshot)
            except Exception as exc:  # noqa: BLE001 - the next request may fare better
                text = f"the remote command {_name(asked.request)} could not be answered: {_error(exc)}"
                log.warning(text, extra={"action": "control_unanswered"})

        self._log_suppressed()

    def stop(self) -> None:
        """Ask the thread to stop, without waiting."""
        self._stopping.set()
        with suppress(queue.Full):  # with a full queue the thread is already awake
            self._requests.put_nowait(None)

    def close(self) -> None:
        """Stop the thread and wait for it."""
        self.stop()
        if self.is_alive():
            self.join(_JOIN_S)

    def _serve(self, asked: ControlRequest, snapshot: NodeSnapshot) -> None:
        request = asked.request
        if request.is_late(self._wall()):
            # The request expired in the queue during a store outage.
            return

        custom = CUSTOM_COMMANDS.get(request.command)
        if custom is not None and self._user_code is not None and not asked.refused:
            self._user_code.run_custom(custom, partial(self._serve_custom, request))
            return

        ends = False
        unread_queues: tuple[str, ...] = ()
        try:
            if asked.refused:
                raise BadArguments(f"{request.command[:_NAME_CHARS_MAX]}: {asked.refused}")
            command = find_command(request.command)
            if command is None:
                raise KeyError(request.command[:_NAME_CHARS_MAX])
            arguments = checked_arguments(command, request.arguments)
            answer = self._commands.answer(command.name, arguments, snapshot)
            unread_queues = self._commands.unread_queues(command.name)
            if command.name == "stats" and self._user_code is not None:
                answer = {**answer, **self._user_code.bootstep_info()}
            ends = command.name == "shutdown"
        except Exception as exc:  # noqa: BLE001 - the thread goes on
            answer = {"error": _error(exc)}
            self._log_failure(request, exc)

        try:
            self._reply(request, answer, unread_queues)
        finally:
            # The shutdown is requested only once, because a second request would interrupt the running tasks.
            if ends and not snapshot.stopping and not self._is_shut:
                self._is_shut = True
                log.info("Got shutdown from remote", extra={"action": "shutdown_remote"})
                self._shut_down()

    def _serve_custom(self, request: Request, run: Callable[..., Any]) -> None:
        """Run a custom command and reply. This runs on the thread for user code, so that it delays no built-in one."""
        if request.is_late(self._wall()):
            return
        try:
            answer = run(request.arguments)
        except Exception as exc:
            answer = {"error": repr(exc)[:_ERROR_CHARS_MAX]}
            log.exception("the remote command %s failed", _name(request), extra={"action": "control_failed"})
        self._reply(request, answer)

    def _log_failure(self, request: Request, exc: Exception) -> None:
        if not self._throttle.allow(time.monotonic()):
            return
        unexpected = not isinstance(exc, (BadArguments, CeleriacError, ValueError)) and find_command(request.command)
        why = _error(exc) if find_command(request.command) else "there is no such command"
        text = f"the remote command {_name(request)} failed: {why}"
        log.warning(text, exc_info=exc if unexpected else None, extra={"action": "control_failed"})

    def _log_suppressed(self) -> None:
        count = self._throttle.pop_suppressed(time.monotonic())
        if count:
            log.warning("%d more remote commands failed", count, extra={"action": "control_failed_more"})

    def _reply(self, request: Request, answer: Any, unread_queues: tuple[str, ...] = ()) -> None:
        if not request.reply_to:
            return

        reply = Reply(request.ticket, self._node, answer, self._channel.clock.forward(), unread_queues)
        try:
            payload = encode_reply(reply, request.reply_to, self._channel.accept)
        except Exception as exc:  # noqa: BLE001 - the encoder meets values of the user's
            error = {"error": f"the answer cannot be sent: {_error(exc)}"}
            payload = encode_reply(replace(reply, answer=error), request.reply_to, self._channel.accept)

        try:
            self._channel.bus.publish_topic(request.reply_to, payload)
        except CeleriacError as exc:
            # The caller sees a missing reply, and an outage is logged elsewhere.
            if isinstance(exc, AccessDenied) and self._throttle.allow(time.monotonic()):
                log.warning("a remote command cannot be answered: %s", exc, extra={"action": "control_reply_denied"})


def _name(request: Request) -> str:
    name = request.command
    return repr(name) if len(name) <= _NAME_CHARS_MAX else f"{name[:_NAME_CHARS_MAX]!r}..."


def _error(exc: BaseException) -> str:
    text = str(exc) if isinstance(exc, (BadArguments, CeleriacError)) else repr(exc)
    return text[:_ERROR_CHARS_MAX].encode("utf-8", "replace").decode()

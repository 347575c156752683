"""A check of the broker that runs in a subprocess before the worker starts.

Using a subprocess keeps connections, and drivers that may not survive a fork, out of the worker's main process.
"""

from __future__ import annotations

import os
import select
import threading
import traceback
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec import Struct

from celeriac._core.model.errors import BackendUnavailable, BrokerUnavailable, CeleriacError, LoginRefused
from celeriac._core.model.ports import Broker
from celeriac._core.model.stores.facts import Durability
from celeriac._core.runtime.background import run_within
from celeriac._core.system.daemons import unpatched_fork
from celeriac._core.system.processes import CAN_FORK, exit_code, reap, send_signal
from celeriac._core.system.signals import Signals
from celeriac.cli.failure import EXIT_SOFTWARE, EXIT_UNAVAILABLE, CommandError, to_command_error

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_WAIT_MAX_S = 60.0
"""Long enough for any reasonable connect timeout, and for purging a few million messages."""
_SCHEDULES_WAIT_S = 5.0
"""How long the subprocess reads the schedules for the banner. On a store such as S3, that takes hundreds of requests."""
_BLOCK = 65536


class ProbeResult(Struct, frozen=True):
    """The broker's properties, the number of purged messages, and whether periodic tasks have no scheduler."""

    durability: Durability
    shared: bool
    """Whether other processes can reach the broker's queues."""
    purged: int | None = None
    lacks_scheduler: bool = False


class _ProbeError(Struct, frozen=True):
    message: str
    hint: str
    exit_code: int
    details: str = ""


class _Reply(Struct, frozen=True):
    answer: ProbeResult | None = None
    error: _ProbeError | None = None


class Probe:
    """A broker check that starts in the background on construction.

    Call `answer` for the result, and call `end` in any case, so that no subprocess is left. If no subprocess can be
    forked, nothing starts in the background, and `answer` makes the check in this process.

    Args:
        app: The app whose broker is checked.
        purge: Queues to purge first, or None to only read the broker's facts.
        may_fork: False to make the check in this process.
    """

    def __init__(self, app: Celeriac, purge: Sequence[str] | None = None, *, may_fork: bool = CAN_FORK) -> None:
        self._may_fork = may_fork
        self._app = app
        self._purge = purge
        self._pid = 0
        """The id of the subprocess, or 0 if the check is made in this process."""
        self._reader = -1
        """The pipe on which the subprocess replies, or -1 if none is open."""
        self._signal = 0
        """The signal that killed the subprocess, or 0. The probe's own kill does not count."""
        self._begin()

    def _begin(self) -> None:
        self._pid = 0
        if not self._may_fork or threading.active_count() > 1:
            # If importing the app has started threads, a forked child could deadlock on their locks.
            return
        self._reader, writer = os.pipe()
        self._pid = unpatched_fork()
        if self._pid == 0:
            os.close(self._reader)
            _reply_and_exit(self._app, self._purge, writer)
        os.close(writer)

    def answer(self) -> ProbeResult:
        """Wait for the result. Call this only once.

        If a signal kills the subprocess, the broker is not at fault, so the check is retried once. Messages purged by
        the first attempt are not counted.

        Raises:
            CommandError: The check failed or timed out.
        """
        reply = self._reply()
        if reply is None and self._signal:
            self._begin()
            reply = self._reply()

        if reply is None and self._signal:
            hint = "Check whether the machine is out of memory. `celeriac report` checks the broker again."
            raise CommandError(
                f"The process that checks the broker was killed twice, by signal {self._signal}.",
                hint,
                EXIT_UNAVAILABLE,
            )
        if reply is None:
            hint = "Check that the broker is running. `celeriac report` checks it again."
            raise CommandError("The broker did not answer.", hint, EXIT_UNAVAILABLE)
        if reply.answer is None:
            error = reply.error
            assert error is not None
            raise CommandError(error.message, error.hint, error.exit_code, error.details)
        return reply.answer

    def _reply(self) -> _Reply | None:
        """Return the subprocess's reply, or None if it died or timed out first."""
        if not self._pid:
            return _Reply(_probe_in_process(self._app, self._purge))
        data = None
        try:
            data = _read(self._reader)
        finally:
            status = self.end()
        # No data means a timeout, after which `end` has killed the subprocess itself. Otherwise, a negative exit code
        # is the number of the signal that killed it.
        self._signal = 0 if data is None else max(0, -exit_code(status))
        try:
            return msgspec.json.decode(data or b"", type=_Reply)
        except msgspec.DecodeError:
            return None

    def end(self) -> int:
        """Kill and reap the subprocess and return its wait status. Idempotent."""
        if self._reader < 0:
            return 0
        os.close(self._reader)
        self._reader = -1
        send_signal(self._pid, Signals.SIGKILL)
        return reap(self._pid)


def _probe_in_process(app: Celeriac, purge: Sequence[str] | None, *, is_subprocess: bool = False) -> ProbeResult:
    """Open the broker and the backend once, to report configuration errors before the worker starts."""
    broker = app._celeriac.make_broker()
    facts = broker.facts
    purged = None
    lacks_scheduler = False

    try:
        broker.open()
        if purge is not None:
            purged = _purge(app, broker, purge)
        _check_backend(app)
        lacks_scheduler = _lacks_scheduler_in_time(app) if is_subprocess else _lacks_scheduler(app)
    except LoginRefused:
        raise
    except (BrokerUnavailable, BackendUnavailable):
        # The worker waits for unavailable servers, but a purge cannot.
        if purge is not None and purged is None:
            raise
    finally:
        broker.close()
    return ProbeResult(facts.durability, facts.shared, purged, lacks_scheduler)


def _purge(app: Celeriac, broker: Broker, queues: Sequence[str]) -> int:
    if broker.admin is None:
        raise CommandError("This broker does not support purging.", "Start the worker without --purge.")
    with closing(app):
        return sum(app._celeriac.operations.queues.purge(queue) for queue in queues)


def _lacks_scheduler(app: Celeriac) -> bool:
    """Return whether the app has periodic tasks while no scheduler is running. False if that cannot be known.

    This asks the schedules directly, because `app.operations` is slow to import.
    """
    from celeriac.beat.catalog import needing_scheduler  # only the probe's process needs it

    # The answer only adds a line to the banner, so an error here must not keep the worker from starting.
    with suppress(CeleriacError), closing(app._celeriac.state_store):
        schedules = app._celeriac.schedules  # a subclass may use the public name for something else
        return schedules.has_scheduler() is False and bool(needing_scheduler(schedules.list()))
    return False


def _lacks_scheduler_in_time(app: Celeriac) -> bool:
    """Like `_lacks_scheduler`, but False if that takes long. It may leave a thread behind, so the process must exit."""
    answer = run_within(_SCHEDULES_WAIT_S, lambda: _lacks_scheduler(app), "celeriac-probe")
    return answer.done() and answer.result()


def _check_backend(app: Celeriac) -> None:
    backend = app._celeriac.make_backend()
    if backend is not None:
        backend.open()
        backend.close()


def _reply_and_exit(app: Celeriac, purge: Sequence[str] | None, writer: int) -> None:
    """Write the reply in the forked child, then exit without running the parent's cleanup."""
    try:
        try:
            reply = _Reply(_probe_in_process(app, purge, is_subprocess=True))
        except CommandError as exc:
            reply = _Reply(error=_ProbeError(exc.message, exc.hint, exc.exit_code))
        except CeleriacError as exc:
            failure = to_command_error(exc)
            reply = _Reply(error=_ProbeError(failure.message, failure.hint, failure.exit_code))
        except Exception as exc:  # noqa: BLE001 - a driver may raise anything, and only the parent can show it
            message = f"The broker or the result backend could not be opened: {type(exc).__name__}: {exc}"
            hint = "Check the version of the driver, and the options that it gets."
            reply = _Reply(error=_ProbeError(message, hint, EXIT_SOFTWARE, traceback.format_exc()))

        with open(writer, "wb") as pipe:
            pipe.write(msgspec.json.encode(reply))
    finally:
        os._exit(0)


def _read(reader: int) -> bytes | None:
    """Read until end of file. Return None on a timeout."""
    parts: list[bytes] = []
    while True:
        ready, _, _ = select.select([reader], [], [], _WAIT_MAX_S)
        if not ready:
            return None
        part = os.read(reader, _BLOCK)
        if not part:
            return b"".join(parts)
        parts.append(part)

"""The scheduler as a program: in a process of its own (``celeriac beat``), or beside a worker (``worker -B``)."""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any, NoReturn

from celeriac._core.logs.setup import LogOptions, file_pattern_in, report_fatal_error, setup_logs
from celeriac._core.model.advice.tolerance import is_tolerant
from celeriac._core.model.stores.urls import mask_url
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.runtime.restart import restart_process
from celeriac._core.system.processes import (
    CAN_FORK,
    die_with_parent,
    exit_status,
    fork,
    has_terminal,
    ignore_signal,
    name_process,
    reap,
    run_and_exit,
    send_signal,
    try_reap,
)
from celeriac._core.system.signals import Signals, set_alarm, set_handler, unblock
from celeriac._settings.addresses import broker_url
from celeriac._settings.logs import log_options
from celeriac.beat.scheduler import logger
from celeriac.beat.service import Service, check_declared_entries, scheduler_class

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_INTERRUPT_AFTER_S = 3
"""Seconds after a stop signal at which a scheduler that is still blocked, for example on a lock, is interrupted."""
_KILL_AFTER_S = 10.0
_REAP_S = 0.02
_RESTART_FIRST_S = 0.5
_RESTART_MAX_S = 30.0


class Beat:
    """The program behind ``celeriac beat``, also started by ``app.Beat(loglevel="INFO").run()``.

    Args:
        app: The app.
        **options: `loglevel`, `logfile`, `quiet`, `hostname`, `remote_control` (answer ``inspect ping``), and the
            arguments of `Service`, for which `schedule` and `scheduler` are accepted as names too.
    """

    def __init__(self, app: Celeriac, **options: Any) -> None:
        self.app = app
        self._options = options
        get = options.get
        filename = get("schedule_filename") or get("schedule")
        cls = get("scheduler_cls") or get("scheduler")
        self.service = Service(app, get("max_interval"), filename, cls)

    @report_fatal_error()
    def run(self) -> None:
        """Set up logging and run the scheduler until SIGTERM or SIGINT. Call it on the main thread.

        After SIGHUP this does not return: the process runs its command line again, unless its terminal was closed.
        """
        get = self._options.get
        node = get("hostname") or f"celerybeat@{socket.gethostname()}"
        had_terminal = has_terminal()
        received = stop_on_signals(self.service, Signals.SIGTERM, Signals.SIGINT, Signals.SIGHUP)
        unblock(Signals.SIGHUP)  # a restart blocks it

        self.app._celeriac.prepare_program()  # first, because task modules connect to the logging signals
        logfile = file_pattern_in(self.app.conf.resolve_path(), get("logfile"))
        setup_logs(log_options(self.app.conf, level=get("loglevel"), file=logfile, hostname=node))
        name_process("celeriac-beat")

        banner = self.banner()
        if not get("quiet") and sys.__stderr__ is not None:
            print(banner, file=sys.__stderr__, flush=True)

        answers_pings = get("remote_control")
        if answers_pings is None:
            answers_pings = self.app.conf["beat_enable_remote_control"]
        if answers_pings:
            from celeriac.beat.ping import PingResponder  # imported lazily: rarely needed

            PingResponder(self.service, node).start()

        try:
            self.service.start()
        except SystemExit:
            if not received:
                raise
        finally:
            set_alarm(0)

        # SIGHUP asks for a restart, but is also sent when the terminal is closed. A lost terminal therefore means stop.
        if set(received) == {Signals.SIGHUP} and CAN_FORK and (not had_terminal or has_terminal()):
            logger.warning("The scheduler restarts after SIGHUP", extra={"action": "restart"})
            restart_process(runs_exit_handlers=True)

    def banner(self) -> str:
        """Create the scheduler and return the text that is shown at startup."""
        scheduler = self.service.scheduler
        now = self.app.now()
        lines = (
            f"celeriac beat {sys.modules['celeriac'].__version__}",
            f"  time       {now:%Y-%m-%d %H:%M:%S} {self.app.timezone or now.tzname()}",
            f"  broker     {mask_url(broker_url(self.app.conf, for_writing=True))}",
            f"  scheduler  {type(scheduler).__module__}.{type(scheduler).__qualname__}",
            scheduler.info,
        )
        return "\n".join(line for line in lines if line)


def stop_on_signals(service: Service, *signums: int) -> list[int]:
    """Install handlers that stop the service when one of these signals arrives.

    The first signal lets the service finish its current scheduler tick. A second signal raises SystemExit in the main
    thread, and so does an alarm `_INTERRUPT_AFTER_S` after the first.

    Returns:
        A list to which the signals are added as they arrive.
    """
    received: list[int] = []

    def stop(signum: int, frame: FrameType | None) -> None:
        received.append(signum)
        if len(received) > 1:
            _exit(signum, frame)

        set_handler(Signals.SIGALRM, _exit)
        set_alarm(_INTERRUPT_AFTER_S)
        service.stop()

    for signum in signums:
        set_handler(signum, stop)
    return received


def _exit(_signum: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(0)


class EmbeddedBeat:
    """A scheduler beside a worker. It has a process of its own, which is restarted if it dies.

    With a broker that exists only in this process, or in a worker that forks nothing, it runs on a thread. The
    arguments are those of `Service`.

    Raises:
        ImproperlyConfigured: The scheduler's class cannot be imported, the app's time zone is unknown, or the times of
            an entry are unclear.
    """

    def __init__(self, app: Celeriac, schedule_filename: str | None = None, scheduler_cls: Any = None) -> None:
        app.now()  # raises for an unknown time zone, for which the scheduler's process would be restarted without end
        scheduler_class(scheduler_cls or app.conf["beat_scheduler"])  # raises now, for the same reason
        if not is_tolerant():  # for such a program nothing is refused, so its entries are not loaded early
            check_declared_entries(app)
        self._new_service = partial(Service, app, None, schedule_filename, scheduler_cls)
        self.service = self._new_service()
        self._stopping = threading.Event()
        self._hold: tuple[int, int] | None = None
        """Between `hold` and `release`, the pipe on which the scheduler's process or thread waits."""

    def hold(self) -> None:
        """Keep the scheduler from starting until `release`. Call this before `running`."""
        self._hold = os.pipe()

    def release(self) -> None:
        """Let the scheduler start. Call this once after `hold`, in the process that enters `running`."""
        assert self._hold is not None
        os.write(self._hold[1], b"!")
        self._hold = None

    def _await_release(self) -> None:
        if (pipe := self._hold) is not None:
            os.read(pipe[0], 1)

    @contextmanager
    def running(self, logs: LogOptions, *, on_thread: bool = False) -> Iterator[None]:
        """Run the scheduler during the block. Enter it in the worker's main process, before that has connections."""
        if CAN_FORK and not on_thread and self.service.app._celeriac.make_broker().facts.shared:
            worker_pid = os.getpid()
            pid = fork()
            if pid == 0:
                run_and_exit(lambda: _supervise(self.service, logs, worker_pid, self._await_release))
            stop: Callable[[], None] = partial(_terminate, pid)
        else:
            threading.Thread(target=self._run_on_thread, name="beat", daemon=True).start()
            stop = self._stop_thread

        try:
            yield
        finally:
            stop()

    def _run_on_thread(self) -> None:
        """Run the scheduler, and a new one whenever it fails."""
        self._await_release()
        backoff = Backoff(_RESTART_FIRST_S, _RESTART_MAX_S)
        while not self._stopping.is_set():
            try:
                self.service.start(embedded_process=True)
                return
            except Exception:  # noqa: BLE001 - logged, and the scheduler restarts
                logger.exception("The scheduler failed; restarting it", extra={"action": "beat.died"})
            if not self._stopping.wait(backoff.next_delay()):
                self.service = self._new_service()

    def _stop_thread(self) -> None:
        self._stopping.set()
        self.service.stop(wait=self._hold is None)


def _supervise(service: Service, logs: LogOptions, worker_pid: int, await_release: Callable[[], None]) -> int:
    """Keep a scheduler process running until SIGTERM.

    This runs in a process that the worker has forked. It forks the scheduler's process, and again whenever that ends.
    """
    die_with_parent(worker_pid)
    name_process("celeriac-beats")
    setup_logs(logs)

    # A terminal sends these to the whole group. The worker decides when the scheduler stops.
    for signum in (Signals.SIGINT, Signals.SIGQUIT, Signals.SIGHUP):
        set_handler(signum, ignore_signal)
    set_handler(Signals.SIGTERM, _exit)
    await_release()

    backoff = Backoff(_RESTART_FIRST_S, _RESTART_MAX_S)
    own_pid = os.getpid()
    while True:
        started_at = time.monotonic()
        pid = fork()
        if pid == 0:
            run_and_exit(lambda: _run_embedded(service, own_pid))

        try:
            status = reap(pid)
        except SystemExit:  # raised by `_exit`, the handler of SIGTERM
            set_handler(Signals.SIGTERM, signal.SIG_IGN)
            _terminate(pid)
            raise

        logger.error("The scheduler ended (%s); restarting it", exit_status(status), extra={"action": "beat.died"})
        if time.monotonic() - started_at > _RESTART_MAX_S:
            backoff.reset()
        time.sleep(backoff.next_delay())


def _run_embedded(service: Service, parent_pid: int) -> int:
    die_with_parent(parent_pid)
    name_process("celeriac-beat")
    stop_on_signals(service, Signals.SIGTERM)
    service.start(embedded_process=True)
    return 0


def _terminate(pid: int) -> None:
    """Ask a child process to stop and wait for it. Kill it if it takes too long."""
    send_signal(pid, Signals.SIGTERM)
    deadline = time.monotonic() + _KILL_AFTER_S
    while try_reap(pid) is None:
        if time.monotonic() > deadline:
            send_signal(pid, Signals.SIGKILL)
        time.sleep(_REAP_S)

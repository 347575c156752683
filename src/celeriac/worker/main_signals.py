"""The meaning of the operating system signals that a worker's main process receives.

SIGTERM and SIGINT begin a warm shutdown. SIGQUIT, or a second stop signal, makes the shutdown cold. SIGHUP begins a
warm shutdown after which the worker starts again. As in Celery, the environment variable ``REMAP_SIGTERM=SIGQUIT``
gives SIGTERM the meaning of SIGQUIT.
"""

from __future__ import annotations

import logging
import os
import signal
from collections import Counter, defaultdict
from contextlib import suppress
from enum import Enum, auto

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.runtime.restart import can_restart
from celeriac._core.system.processes import CAN_FORK, has_terminal, send_signal
from celeriac._core.system.signals import Signals, block, set_handler, unblock
from celeriac.worker.process import STOP_SIGNALS

log = logging.getLogger("celeriac.worker")

_WARM_STOP = Signals.SIGVTALRM
"""What the worker sends itself for a warm shutdown when ``REMAP_SIGTERM`` has changed the meaning of SIGTERM."""


def _is_term_remapped() -> bool:
    return os.environ.get("REMAP_SIGTERM") == "SIGQUIT"


def warm_stop_signal() -> int:
    """Return the signal that starts a warm shutdown."""
    return _WARM_STOP if _is_term_remapped() else Signals.SIGTERM


def request_warm_stop(main_pid: int) -> None:
    """Ask the worker with this main process to finish its running tasks and exit with code 0."""
    send_signal(main_pid, warm_stop_signal())


class _Phase(Enum):
    RUNNING = auto()
    RESTARTING = auto()
    """In the warm shutdown that SIGHUP starts. Any other signal cancels the restart."""
    STOPPING = auto()


class MainSignals:
    """The translator of signals into shutdowns and restarts.

    Args:
        prints_stages: Whether to say on standard error that a shutdown begins.

    Raises:
        ImproperlyConfigured: The environment variable ``REMAP_SIGTERM`` has an unknown value.
    """

    def __init__(self, *, prints_stages: bool) -> None:
        self._prints_stages = prints_stages
        remap = os.environ.get("REMAP_SIGTERM")
        if remap not in (None, "", "SIGTERM", "SIGQUIT"):
            raise ImproperlyConfigured(f"REMAP_SIGTERM is {remap!r}; set it to SIGQUIT, or unset it")
        self._is_remapped = _is_term_remapped()
        self.handled = (*STOP_SIGNALS, Signals.SIGHUP, *([_WARM_STOP] if self._is_remapped else []))
        """The signals to pass to `translate`."""
        self._had_terminal = has_terminal()
        self._counts: defaultdict[int, Counter[str]] = defaultdict(Counter)
        """By signal number, how often each source has reported that signal."""
        self._phase = _Phase.RUNNING

    @property
    def restarts(self) -> bool:
        """Whether the worker starts again after its shutdown.

        A terminal also sends SIGHUP when it is closed. A worker that has lost its terminal therefore does not restart.
        """
        if self._phase is not _Phase.RESTARTING or not can_restart():
            return False
        return not self._had_terminal or has_terminal()

    def translate(self, signum: int, source: str = "") -> str | None:
        """Record a signal, and return the name of the shutdown signal to report to the node, or None if there is none.

        A terminal or a service manager sends one signal to several processes of the worker, and each reports it under
        its own `source`. So a signal is a second one only if the same source has reported it before.
        """
        counts = self._counts[signum]
        counts[source] += 1
        is_duplicate = any(count >= counts[source] for other, count in counts.items() if other != source)
        if is_duplicate:
            return None
        if signum == Signals.SIGHUP:
            return self._begin_restart()
        return self._begin_shutdown(self._meaning_of(signum))

    def _meaning_of(self, signum: int) -> str:
        if signum == _WARM_STOP:
            return "SIGTERM"
        if signum == Signals.SIGTERM and self._is_remapped:
            return "SIGQUIT"
        return Signals(signum).name

    def _begin_restart(self) -> str | None:
        if not CAN_FORK:
            text = "a worker cannot restart itself on this system; stop it and start it again"
            log.error(text, extra={"action": "restart_failed"})
            return None
        if self._phase is not _Phase.RUNNING:
            return None
        self._phase = _Phase.RESTARTING
        if self.restarts:
            log.warning("the worker restarts when its running tasks have finished", extra={"action": "restart"})
        return "SIGTERM"

    def _begin_shutdown(self, signal_name: str) -> str | None:
        is_cold = signal_name == "SIGQUIT" or self._phase is _Phase.STOPPING
        if self._prints_stages:
            with suppress(OSError):  # standard error is closed
                os.write(2, b"\nworker: %s shutdown (MainProcess)\n" % (b"Cold" if is_cold else b"Warm"))
        was_restarting = self._phase is _Phase.RESTARTING
        self._phase = _Phase.STOPPING
        if was_restarting and not is_cold:
            # The warm shutdown is already under way, and the node would take a second signal for a cold one.
            return None
        return signal_name

    def unblock(self) -> None:
        """Let a SIGHUP through that arrived during startup. Call this after installing the handlers."""
        unblock(Signals.SIGHUP)

    def release(self) -> None:
        """Remove the handlers after the shutdown.

        Before an exit, a late signal must not change the exit code. Before a restart, it must still end the process.
        """
        if self._phase is _Phase.RESTARTING:
            block(Signals.SIGHUP)
        for signum in self.handled:
            is_fatal = self._phase is _Phase.RESTARTING and signum != Signals.SIGHUP
            set_handler(signum, signal.SIG_DFL if is_fatal else signal.SIG_IGN)

"""The solo pool: tasks run one at a time on the main thread of the worker's main process.

The node is the ordinary one, in a forked process, so it renews leases even while a task holds the GIL. A thread of the
main process answers the node's requests as the supervisor of other pools does; but where that forks a child, this lets
the main thread run a host loop. If the node dies, or a task survives its hard limit, the process replaces itself.
"""

from __future__ import annotations

import logging
import os
import selectors
import signal
import socket
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from types import FrameType
from typing import NoReturn

from celeriac.model.errors import SoftTimeLimitExceeded
from celeriac.model.run import JobResult, Runnable
from celeriac.pools.prefork import SOFT_SIGNAL, ChildLimits, PreforkHost, SlotRef, Sockets
from celeriac.pools.slot_table import SlotTable
from celeriac.pools.spawner import ABANDON, error_of_signal
from celeriac.runtime.restart import restart_process
from celeriac.runtime.signals import worker_process_init
from celeriac.runtime.system import adopts_orphans
from celeriac.wire.ipc import JobFrame
from celeriac.worker.child.execute import JobSlot
from celeriac.worker.child.main import make_env, map_slot_table
from celeriac.worker.config import WorkerConfig
from celeriac.worker.ipc import (
    ChildExited,
    ChildSpawned,
    FromNode,
    GotSignal,
    ShareSlotTable,
    SignalChild,
    SpawnRequest,
    SupervisorChannel,
    supervisor_socketpair,
)
from celeriac.worker.log.configure import announce_ready
from celeriac.worker.main_signals import MainSignals
from celeriac.worker.node.main import node_main, run_node
from celeriac.worker.node.threads import EXIT_GIVEN_UP, Mailbox
from celeriac.worker.process import (
    describe_error,
    fork,
    raise_descriptor_limit,
    reap_orphans,
    reset_signals_in_forks,
    run_and_exit,
)
from celeriac.worker.stacks import log_stacks
from celeriac.worker.steps.controller import WorkController

log = logging.getLogger("celeriac.worker")

_POLL_S = 0.5
_SIGNAL_AGAIN_S = 0.02
_LEAVE_S = 0.5
"""Seconds that the main thread has to leave its host loop after the node has ended."""
_RESTART_INTERVAL_S = 1.0
"""Minimum seconds between restarts, so that a node that keeps dying does not flood the log."""
_STUCK_S = 7.0
"""Seconds that an abandoned task may run before the process restarts. The node stores its failure meanwhile."""


def run_solo(worker: WorkController, tasks: Mapping[str, Runnable], signals: MainSignals) -> int:
    """Run tasks on this thread until told to stop, and return the exit code."""
    app, config = worker.app, worker.config
    raise_descriptor_limit()
    ours, theirs = supervisor_socketpair()
    pid = os.getpid()
    backend = app.make_backend()
    if app.make_broker().facts.shared and (backend is None or backend.facts.shared):
        # The node keeps its copy of our end open. So when a task kills this process, the node does not see the end of
        # the stream and hand the task back uncounted: it is killed by the kernel, and the crash counts.
        node: _NodeProcess | _NodeThread = _NodeProcess(partial(node_main, worker, tasks, theirs, pid))
        theirs.close()
    else:
        node = _NodeThread(partial(run_node, worker, tasks, theirs, pid, restart_process), theirs)
    try:
        worker_process_init.send(config.hostname)  # after the fork, because receivers start threads and connect
        return _Solo(config, tasks, SupervisorChannel(ours), node, signals).run()
    finally:
        signals.release()
        node.kill()
        ours.close()


class _NodeProcess:
    """The node in a process of its own."""

    def __init__(self, body: Callable[[], int]) -> None:
        self.pid = fork()
        if self.pid == 0:
            run_and_exit(body)

    def wait(self) -> int:
        """Wait for the node to exit. Return its exit code, or the negated signal number."""
        pid, self.pid = self.pid, 0
        try:
            return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) if pid else 0
        except ChildProcessError:  # a task has reaped it, or ignores SIGCHLD
            return 0

    def kill(self) -> None:
        """Kill the node if it is still running."""
        if self.pid:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signal.SIGKILL)
            self.wait()


class _NodeThread:
    """The node on a thread, for a broker or result store that exists only in the memory of this process."""

    def __init__(self, body: Callable[[], int], sock: socket.socket) -> None:
        self.pid = 0
        self._code: Future[int] = Future()
        threading.Thread(target=self._run, args=(body, sock), name="node", daemon=True).start()

    def _run(self, body: Callable[[], int], sock: socket.socket) -> None:
        with sock:
            try:
                self._code.set_result(body())
            except BaseException as exc:
                log.critical("the node failed: %s", describe_error(exc), exc_info=True, extra={"action": "node_died"})
                self._code.set_result(EXIT_GIVEN_UP)

    def wait(self) -> int:
        """Wait for the node to finish and return its exit code."""
        return self._code.result()

    def kill(self) -> None:
        """Do nothing: the thread ends with the process."""


class _Child:
    """One run of a host loop on the main thread, which the node treats as a child process."""

    def __init__(self, place: int, mark: SlotRef, sockets: Sockets) -> None:
        self.place = place
        self.mark = mark
        self.sockets = sockets
        self.error: BaseException | None = None
        """The exception to raise in the task, or None once the signal handler has taken it."""
        self.abandoned_at = inf
        """The monotonic time at which the node stopped waiting for this child."""


class _Solo:
    """The main process of a solo worker."""

    def __init__(
        self,
        config: WorkerConfig,
        tasks: Mapping[str, Runnable],
        channel: SupervisorChannel,
        node: _NodeProcess | _NodeThread,
        signals: MainSignals,
    ) -> None:
        self._signals = signals
        self._config = config
        self._channel = channel
        self._node = node
        self._job_slot = JobSlot(tasks, make_env(config, tasks), waiting=_no_waiting)
        self._main_thread = threading.get_ident()
        self._started_at = time.monotonic()
        self._to_main: SimpleQueue[_Child | int] = SimpleQueue()
        """Host loops to run, followed by the exit code."""
        self._from_main = Mailbox()
        """Stop signals, and host loops that have ended."""
        self._current: _Child | None = None
        """The host loop that the main thread is in. Everything below belongs to the supervisor thread."""
        self._children: dict[int, _Child] = {}
        self._slot_table: SlotTable | None = None
        self._signalled_at = -inf
        self._is_ready = False
        self._is_stopping = False

    # On the main thread.

    def run(self) -> int:
        """Run host loops until the node has ended, and return the exit code."""
        signal.signal(SOFT_SIGNAL, signal.SIG_IGN)
        for signum in self._signals.handled:
            signal.signal(signum, self._on_signal)
        self._signals.unblock()
        reset_signals_in_forks()
        threading.Thread(target=self._supervise, name="supervisor", daemon=True).start()
        try:
            while True:
                # With a timeout, so that a signal that the kernel gave to another thread is handled too.
                with suppress(Empty):
                    item = self._to_main.get(timeout=_POLL_S)
                    if isinstance(item, int):
                        return item
                    self._host(item)
        finally:
            self._is_stopping = True

    def _on_signal(self, signum: int, _frame: FrameType | None) -> None:
        if name := self._signals.translate(signum):
            self._from_main.post(GotSignal(name))

    def _perform_and_reap(self, job: JobFrame) -> JobResult:
        """Run a job, then reap orphans. During a job, that would take the exit codes of the task's own subprocesses."""
        result = self._job_slot.perform(job)
        reap_orphans({self._node.pid})
        return result

    def _host(self, child: _Child) -> None:
        config, job_slot = self._config, self._job_slot
        allowance = ChildLimits(config.tasks_per_child_max, config.memory_per_child_max_kib)
        perform = self._perform_and_reap if adopts_orphans() else job_slot.perform
        host = PreforkHost(child.sockets, child.mark, perform, job_slot.break_in, allowance)
        job_slot.env.on_started = host.keep

        def on_signal(_signum: int, _frame: FrameType | None) -> None:
            error, child.error = child.error, None
            if error is None and time.monotonic() > self._signalled_at + _POLL_S:
                log_stacks()  # the signal came from outside
            elif error is not None and (host.is_asked_to_stop() or child.abandoned_at < inf):
                job_slot.break_in(error)

        signal.signal(SOFT_SIGNAL, on_signal)
        self._current = child
        status = "left"
        try:
            if child.abandoned_at == inf:
                host.serve(soft_signal=False)
        except BaseException as exc:
            status = describe_error(exc)
            if child.abandoned_at == inf and not isinstance(exc, ConnectionError):
                log.critical("the task loop failed: %s", status, exc_info=True, extra={"action": "process_failed"})
        finally:
            signal.signal(SOFT_SIGNAL, signal.SIG_IGN)
            self._current = job_slot.early = None
            self._from_main.post((child, status))

    # On the supervisor thread.

    def _supervise(self) -> None:
        try:
            code = self._serve_node()
        except BaseException as exc:
            log.critical(
                "the supervisor failed: %s", describe_error(exc), exc_info=True, extra={"action": "process_failed"}
            )
            code = None
        if code is None and not self._is_stopping:
            log.warning("the worker restarts", extra={"action": "solo_restarts"})
            self._node.kill()
            time.sleep(max(0.0, self._started_at + _RESTART_INTERVAL_S - time.monotonic()))
            restart_process()
        code = 1 if code is None else code
        self._to_main.put(code)
        time.sleep(_LEAVE_S)
        child = self._current
        if child is not None and (child.abandoned_at < inf or child.mark.slot_table.running(child.mark.record)[0]):
            # Its task goes to another worker, and must not go on here.
            if self._signals.restarts:
                restart_process()
            os._exit(code)

    def _serve_node(self) -> int | None:
        """Answer the node until the worker ends; return the exit code, or None if the process must restart."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._channel, selectors.EVENT_READ)
            selector.register(self._from_main, selectors.EVENT_READ)
            while True:
                selector.select(_SIGNAL_AGAIN_S if self._signal_main_thread() else _POLL_S)
                try:
                    while (request := self._channel.receive()) is not None:
                        self._handle_request(*request)
                except EOFError:
                    return self._node_ended()
                for item in self._from_main.collect():
                    if not isinstance(item, GotSignal):
                        self._host_ended(*item)
                    elif self._is_ready:
                        self._is_stopping = True
                        self._channel.send(item)
                    else:  # nothing was taken yet
                        return int(item.name != "SIGTERM")
                child = self._current
                if child is not None and time.monotonic() > child.abandoned_at + _STUCK_S:
                    log.critical("a task is still running after it was interrupted", extra={"action": "solo_stuck"})
                    return None

    def _node_ended(self) -> int | None:
        code = self._node.wait()
        if not self._is_ready:
            return code if code >= 0 else 1
        if (self._is_stopping and code in (0, 1)) or code == os.EX_UNAVAILABLE:
            return code
        log.error("the node ended with status %d", code, extra={"action": "node_died"})
        return None

    def _handle_request(self, request: FromNode, descriptors: list[int]) -> None:
        if isinstance(request, SpawnRequest):
            self._spawn(request)
        elif isinstance(request, SignalChild):
            if request.child in self._children:
                self._interrupt(self._children[request.child], request.signum)
        elif isinstance(request, ShareSlotTable):
            self._slot_table = map_slot_table(descriptors[0], request.offset, request.size)
            os.close(descriptors[0])
        else:
            self._is_ready = True
            announce_ready(self._config)

    def _spawn(self, request: SpawnRequest) -> None:
        assert self._slot_table is not None
        data, control = socket.socketpair(), socket.socketpair()
        with data[0], control[0]:
            self._channel.send(ChildSpawned(request.child, os.getpid()), [data[0].fileno(), control[0].fileno()])
        child = _Child(request.child, SlotRef(self._slot_table, request.record), Sockets(data[1], control[1]))
        self._children[child.place] = child
        self._to_main.put(child)

    def _interrupt(self, child: _Child, signum: int) -> None:
        if signum == ABANDON:
            child.abandoned_at = time.monotonic()
            with suppress(OSError):  # if it is idle it ends now, else when its task does
                child.sockets.data.shutdown(socket.SHUT_RDWR)
            self._report_exit(child, "did not end in time")
        elif signum == SOFT_SIGNAL:
            child.error = SoftTimeLimitExceeded()
        else:
            child.error = error_of_signal(signum)

    def _signal_main_thread(self) -> bool:
        """Signal the main thread if an interrupt is pending; return whether one is.

        This is repeated until the handler has run: Python does not notice a signal that arrives just before a blocking
        call, and that is just when the main thread lets this one have the GIL.
        """
        child = self._current
        if child is None or child.error is None:
            return False
        self._signalled_at = time.monotonic()
        signal.pthread_kill(self._main_thread, SOFT_SIGNAL)
        return True

    def _host_ended(self, child: _Child, status: str) -> None:
        for sock in child.sockets:
            sock.close()
        if child.abandoned_at == inf:
            self._report_exit(child, status)

    def _report_exit(self, child: _Child, status: str) -> None:
        del self._children[child.place]
        self._channel.send(ChildExited(child.place, os.getpid(), status))


def _no_waiting() -> NoReturn:
    """Reject a wait for another task, which the solo pool could never run."""
    raise RuntimeError(
        "a task cannot wait for the result of another one in the solo pool, which runs one at a time: start the worker "
        "with -P threads or -P prefork, or let the other task follow as a callback"
    )

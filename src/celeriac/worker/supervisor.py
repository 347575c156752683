"""The main process of a worker, which imports the app and then acts as fork server and supervisor.

It has no threads and no connections, so forking it is cheap and safe. It forks the node and the children that the node
requests, reaps them, reports exits and signals to the node, and replaces a node that dies. Its behavior never depends
on the contents of a queue.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import logging
import os
import selectors
import signal
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from math import inf
from types import FrameType
from typing import NoReturn

from celeriac.model.policy import GREEN_POOLS
from celeriac.model.run import Runnable
from celeriac.pools.patching import fork_patched, patch_late, patch_suspended
from celeriac.pools.prefork import Sockets
from celeriac.pools.slot_table import SlotTable
from celeriac.runtime.backoff import Backoff
from celeriac.runtime.fork import before_worker_fork
from celeriac.runtime.restart import remember_launch, restart_process
from celeriac.runtime.signals import worker_before_create_process
from celeriac.runtime.system import adopts_orphans, kill_group_with_writer, name_process
from celeriac.worker.autoreload import Reloader
from celeriac.worker.child.main import ChildPosition, ChildSpec, exec_child, map_slot_table, run_child
from celeriac.worker.config import WorkerConfig, with_pools_of
from celeriac.worker.ipc import (
    ChildExited,
    ChildSpawned,
    FromNode,
    GotSignal,
    ShareSlotTable,
    SignalChild,
    SpawnRequest,
    SupervisorChannel,
    exit_status,
    supervisor_socketpair,
)
from celeriac.worker.log.configure import announce_ready, name_in_log, setup_logging
from celeriac.worker.log.pools import log_pool_warnings
from celeriac.worker.main_signals import MainSignals
from celeriac.worker.node.main import EXIT_FATAL, node_main
from celeriac.worker.node.threads import EXIT_GIVEN_UP
from celeriac.worker.process import (
    describe_error,
    fork,
    kill_group,
    reap_orphans,
    require_descriptors,
    run_and_exit,
    thread_names,
    try_reap,
)
from celeriac.worker.solo import run_solo
from celeriac.worker.stacks import CHILD_STACKS_SIGNAL, log_stacks
from celeriac.worker.steps.controller import WorkController

log = logging.getLogger("celeriac.worker")

_GIVEN_UP = (EXIT_GIVEN_UP, EXIT_FATAL)
_RESPAWN_FIRST_S = 0.1
_RESPAWN_MAX_S = 10.0
_RESPAWN_CALM_S = 30.0
"""The restart backoff is reset after a node has lived this many seconds."""
_EXIT_MARGIN_S = 5.0
"""Seconds beyond the grace period after which the main process kills the node."""
_STARTING_S = 1.0
"""Seconds that a node which is not ready yet may run after a stop signal. It may be about to become ready."""
_REAP_S = 1.0
_EXIT_NO_PROCESS = 71
"""Exit code when the first node cannot be forked (EX_OSERR in sysexits.h)."""
_DELIBERATE_EXITS = (0, 1, os.EX_UNAVAILABLE)
"""Node exit codes that end the worker. Other codes end it only if no node has been ready yet: a worker that was running
keeps restarting its node until an operator fixes the problem.
"""


def run_worker(
    worker: WorkController,
    after_logging: Callable[[], WorkerConfig] | None = None,
    beside: contextlib.AbstractContextManager[None] | None = None,
) -> int:
    """Run a worker until it is told to stop, and return its exit code. Call this on the main thread.

    After SIGHUP this does not return: the process runs its command line again. `after_logging` is called once logging
    is set up, and returns the final configuration. `beside` is entered for as long as the worker runs, without a green
    pool's patch, and may fork. Exceptions raised while importing the app's tasks propagate.

    Raises:
        ImproperlyConfigured: The limit on open files is too low, or a bootstep is invalid.
    """
    app, config = worker.app, worker.config
    remember_launch(config.workdir)
    signals = MainSignals(prints_stages=not (config.quiet or config.log_json))
    if os.environ.get("CELERY_RDBSIG"):
        from celeriac.worker.debugger import set_trace

        signal.signal(signal.SIGUSR2, lambda _signum, frame: set_trace(frame))  # forked processes inherit it
    require_descriptors(sum(pool.children for pool in config.policy.pools))
    setup_logging(config, "MainProcess")
    if after_logging is not None:
        config = after_logging()
    name_process("celeriac-main")
    patch_late(config.green_pool)
    worker.reloader = reloader = Reloader(config.workdir, config.loaded_at or time.time())
    if config.pool_restarts:
        reloader.allow_requests()
    tasks = app.load_tasks()
    policies = [task.policy for task in tasks.values()]
    config = with_pools_of(config, policies)
    log_pool_warnings(config.policy, policies)
    worker.create_steps(config, tasks)
    with patch_suspended(config.green_pool), beside or contextlib.nullcontext():
        code = run_solo(worker, tasks, signals) if config.is_solo else _Supervisor(worker, tasks, signals).run()
    if signals.restarts:
        reloader.before_restart()
        restart_process(runs_exit_handlers=True)
    return code


class _Supervisor:
    """The owner of a worker's node and child processes."""

    def __init__(self, worker: WorkController, tasks: Mapping[str, Runnable], signals: MainSignals) -> None:
        self._signals = signals
        self._worker = worker
        self._config = worker.config
        self._tasks = tasks
        self._pid = os.getpid()
        self._selector = selectors.DefaultSelector()
        self._children: dict[int, int] = {}
        self._slot_table: SlotTable | None = None
        self._slot_table_at = (-1, 0, 0)
        self._execs = False
        self._node_pid = 0
        self._node_exit: int | None = None
        self._channel: SupervisorChannel | None = None
        self._stopping_at = inf
        self._stops = 0
        self._stop_code = 0
        """The exit code after a stop signal, if no node supplies one."""
        self._is_cold_stop = False
        self._node_ready = False
        self._backoff = Backoff(_RESPAWN_FIRST_S, _RESPAWN_MAX_S)
        self._announced = False
        self._adopts_orphans = adopts_orphans()
        self._lifeline, self._lifeline_writer = os.pipe()
        """A pipe whose writing end only this process holds, so that it closes when this process dies."""

    def run(self) -> int:
        """Run and restart nodes until the worker ends, and return the exit code."""
        self._choose_start()
        importlib.import_module("multiprocessing.process")  # once, instead of in each child
        gc.collect()
        gc.freeze()
        wakeup = self._install_signals()
        try:
            while True:
                started = time.monotonic()
                if self._start_node():
                    self._watch(wakeup)
                elif not self._announced:
                    return _EXIT_NO_PROCESS
                code = self._node_exit
                if code is not None:
                    return code
                if self._stops:
                    return 1 if self._node_ready else self._stop_code
                if not self._pause(time.monotonic() - started, wakeup):
                    return self._stop_code
        finally:
            self._kill_children()
            self._selector.close()
            os.close(self._lifeline)
            os.close(self._lifeline_writer)
            self._on_signals(wakeup)  # a shutdown signal still cancels a restart
            self._signals.release()
            signal.set_wakeup_fd(-1)

    # Processes.

    def _choose_start(self) -> None:
        """Choose fork or exec. A fork can deadlock on locks held by threads that were started at import."""
        start = self._config.start
        before_worker_fork()  # ends the threads of connection pools
        names = thread_names()
        if start == "exec" or (start == "auto" and names):
            self._execs = bool(self._config.app_path)
        if start == "exec" or not names:
            return
        log.warning(
            "importing the app started threads (%s); %s",
            ", ".join(names),
            "children are started by exec"
            if self._execs
            else "they run only in the main process. If tasks hang on a lock of theirs, set worker_start to exec",
            extra={"action": "threads_at_import"},
        )

    def _start_node(self) -> bool:
        """Fork a node. If that fails, log the error and return False."""
        self._node_exit, self._node_ready = None, False
        try:
            ours, theirs = supervisor_socketpair()
            pid = fork()
        except OSError as exc:
            log.critical("cannot start the node: %s", describe_error(exc), extra={"action": "node_not_started"})
            return False
        if pid == 0:
            self._run_forked(lambda: node_main(self._worker, self._tasks, theirs, self._pid), keep=theirs)
        theirs.close()
        self._node_pid = pid
        self._channel = SupervisorChannel(ours)
        self._selector.register(self._channel, selectors.EVENT_READ, "node")
        return True

    def _start_child(self, message: SpawnRequest) -> None:
        """Fork a child. A failure is reported to the node as an exit, and the node retries with backoff."""
        if self._slot_table is None or self._channel is None:
            return
        child = message.child
        worker_before_create_process.send(message.pool)
        try:
            with contextlib.ExitStack() as sockets:
                data = [sockets.enter_context(sock) for sock in socket.socketpair()]
                control = [sockets.enter_context(sock) for sock in socket.socketpair()]
                pid = fork_patched(message.pool) if message.pool in GREEN_POOLS else fork()
                if pid == 0:
                    self._run_child(message, data, control, self._slot_table)
                self._children[child] = pid
                self._channel.send(ChildSpawned(child, pid), [data[0].fileno(), control[0].fileno()])
        except OSError as exc:
            log.warning("cannot start a child: %s", describe_error(exc), extra={"action": "child_not_started"})
            self._channel.send(ChildExited(child, 0, f"could not be started: {describe_error(exc)}"))

    def _run_child(
        self,
        message: SpawnRequest,
        data: Sequence[socket.socket],
        control: Sequence[socket.socket],
        slot_table: SlotTable,
    ) -> NoReturn:
        post = ChildPosition(message.child, message.pool, message.record)
        # The child's process group will hold the programs that its tasks start. It is a session too, because a terminal
        # stops the background groups of its own session when they use it.
        os.setsid()
        kill_group_with_writer(self._lifeline)
        if self._execs:
            descriptors = data[1].fileno(), control[1].fileno()
            exec_child(self._config, ChildSpec(post, self._pid, *descriptors, *self._slot_table_at))
        data[0].close()
        control[0].close()

        def body() -> int:
            setup_logging(self._config, name_in_log(post.pool, post.place), post.place + 1)
            run_child(post, self._pid, Sockets(data[1], control[1]), slot_table, self._tasks, self._config)
            return 0

        self._run_forked(body)

    def _run_forked(self, body: Callable[[], int], keep: socket.socket | None = None) -> NoReturn:
        """Drop the supervisor's signal handlers and sockets in a forked process, then run `body` and exit."""

        def run() -> int:
            signal.set_wakeup_fd(-1)
            for signum in (*self._signals.handled, signal.SIGCHLD):
                signal.signal(signum, signal.SIG_IGN if keep is not None else signal.SIG_DFL)
            signal.signal(signal.SIGUSR1, signal.SIG_IGN)
            os.close(self._lifeline_writer)
            self._selector.close()
            if self._channel is not None:
                self._channel.close()
            return body()

        run_and_exit(run)

    # Monitoring.

    def _watch(self, wakeup: socket.socket) -> None:
        """Handle requests, signals and child exits until the node has exited."""
        while self._node_pid:
            for key, _ in self._selector.select(self._select_timeout_s()):
                if key.data == "wakeup":
                    self._on_signals(wakeup)
                else:
                    self._read_requests()
            self._reap()
            if time.monotonic() > self._stopping_at:
                if self._node_ready:
                    log.error("the node did not end in time; killing it", extra={"action": "node_overdue"})
                if self._node_pid:
                    os.kill(self._node_pid, signal.SIGKILL)
                self._stopping_at = inf

    def _select_timeout_s(self) -> float:
        return min(_REAP_S, max(0.0, self._stopping_at - time.monotonic()))

    def _read_requests(self) -> None:
        channel = self._channel
        while channel is not None:
            try:
                message = channel.receive()
            except EOFError:
                self._selector.unregister(channel)
                channel.close()
                self._channel = None
                return
            if message is None:
                return
            self._handle_request(*message)

    def _handle_request(self, message: FromNode, descriptors: list[int]) -> None:
        if isinstance(message, SpawnRequest):
            self._start_child(message)
        elif isinstance(message, SignalChild):
            pid = self._children.get(message.child)
            if pid is not None:
                with contextlib.suppress(OSError):
                    os.kill(pid, message.signum)
        elif isinstance(message, ShareSlotTable):
            if self._slot_table is not None:
                self._slot_table.close()
            self._slot_table = map_slot_table(descriptors[0], message.offset, message.size)
            if self._execs:
                if self._slot_table_at[0] >= 0:
                    os.close(self._slot_table_at[0])
                self._slot_table_at = (os.dup(descriptors[0]), message.offset, message.size)
        else:
            self._node_ready = True
            if self._stops:
                # The node may have claimed work before it received the stop signal.
                self._stopping_at = time.monotonic() + self._stop_timeout_s()
            if not self._announced:
                self._announced = True
                announce_ready(self._config)
        for fd in descriptors:
            os.close(fd)

    def _reap(self) -> None:
        for child, pid in list(self._children.items()):
            status = try_reap(pid)
            if status is None:
                continue
            del self._children[child]
            if status:
                kill_group(pid)
            if self._channel is not None:
                self._channel.send(ChildExited(child, pid, exit_status(status)))
        if self._adopts_orphans:
            reap_orphans({self._node_pid, *self._children.values()})
        status = try_reap(self._node_pid)
        if status is None:
            return
        node_pid, self._node_pid = self._node_pid, 0
        # Do this first: children must not keep running without their node.
        self._kill_children()
        if self._channel is not None:
            self._selector.unregister(self._channel)
            self._channel.close()
            self._channel = None
        if os.WIFEXITED(status) and (os.WEXITSTATUS(status) in _DELIBERATE_EXITS or not self._announced):
            self._node_exit = os.WEXITSTATUS(status)
        elif self._stops and not self._node_ready:
            log.info("stopped while starting; nothing was taken", extra={"action": "stopped_at_start"})
        elif os.WIFEXITED(status) and os.WEXITSTATUS(status) in _GIVEN_UP:
            text = "the node (pid %d) gave up for the reason logged above; its tasks go to the next node"
            log.warning(text, node_pid, extra={"action": "node_gave_up"})
        else:
            log.error(
                "the node (pid %d) died: %s; its tasks go to the next node",
                node_pid,
                exit_status(status),
                extra={"action": "node_died"},
            )

    def _kill_children(self) -> None:
        for pid in self._children.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
            kill_group(pid)
        for pid in self._children.values():
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)
        self._children.clear()

    def _pause(self, lived_s: float, wakeup: socket.socket) -> bool:
        """Wait out the restart backoff. Return False as soon as a stop signal arrives."""
        if lived_s > _RESPAWN_CALM_S:
            self._backoff.reset()
        ends_at = time.monotonic() + self._backoff.next_delay()
        while not self._stops and (left_s := ends_at - time.monotonic()) > 0:
            if self._selector.select(left_s):
                self._on_signals(wakeup)
        return not self._stops

    # Signals.

    def _install_signals(self) -> socket.socket:
        read, write = socket.socketpair()
        for sock in (read, write):
            sock.setblocking(False)
        signal.set_wakeup_fd(write.fileno(), warn_on_full_buffer=False)
        self._wakeup_write = write
        for signum in (*self._signals.handled, signal.SIGCHLD, signal.SIGUSR1):
            signal.signal(signum, _noop_handler)
        self._signals.unblock()
        self._selector.register(read, selectors.EVENT_READ, "wakeup")
        return read

    def _on_signals(self, wakeup: socket.socket) -> None:
        with contextlib.suppress(BlockingIOError):
            for number in wakeup.recv(4096):
                if number == signal.SIGUSR1:
                    self._log_all_stacks()
                elif number in self._signals.handled and (name := self._signals.translate(number)):
                    self._forward(name)

    def _log_all_stacks(self) -> None:
        log_stacks()
        if self._node_pid:
            os.kill(self._node_pid, signal.SIGUSR1)
        for pid in self._children.values():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, CHILD_STACKS_SIGNAL)

    def _forward(self, name: str) -> None:
        self._stops += 1
        if self._stops == 1:
            self._stop_code = 0 if name == "SIGTERM" else 1
        self._is_cold_stop = self._stops > 1 or name == "SIGQUIT"
        # Repeated signals must not postpone the deadline.
        self._stopping_at = min(self._stopping_at, time.monotonic() + self._stop_timeout_s())
        if self._channel is not None:
            self._channel.send(GotSignal(name))

    def _stop_timeout_s(self) -> float:
        """Return how many seconds the node has to exit."""
        if not self._node_ready:
            return _STARTING_S
        grace_s = self._config.grace_s
        if self._is_cold_stop:
            return self._config.soft_grace_s + _EXIT_MARGIN_S
        return inf if grace_s is None else grace_s + _EXIT_MARGIN_S


def _noop_handler(_signum: int, _frame: FrameType | None) -> None:
    """Suppress a signal's default action. The signal itself is read from the wakeup socket."""

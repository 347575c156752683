"""The supervisor's side of a main process that runs tasks. To the node, that process is a child like any other.

With the solo, threads, gevent and eventlet pools, the main process runs the tasks, and has forked the supervisor. When
the node requests a child for that pool, the supervisor forks nothing. It lets the main process *serve* as that child.
When the node wants that child killed, the main process has to be replaced, while the supervisor and the node stay.

The main process may have a launcher, which starts a new one (`celeriac.worker.launcher`). The supervisor has two
sockets for these processes:

- The rendezvous is shared by the launcher and all successive main processes. A main process *attaches* there once it
  has imported the app, by sending its process id and a new socket.
- That new socket is the channel to the current main process.
"""

from __future__ import annotations

import logging
import os
import selectors
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Protocol

from celeriac._core.pools.hosts import SOFT_SIGNAL
from celeriac._core.pools.slot_table import SlotTable
from celeriac._core.pools.spawner import ABANDON
from celeriac._core.system.channels import descriptor_pair
from celeriac._core.system.daemons import own_groups, own_ids
from celeriac._core.system.processes import is_running, send_signal
from celeriac._core.system.signals import Signals
from celeriac._core.system.sockets import wait_readable
from celeriac.worker.ipc import (
    AttachMain,
    ChildExited,
    ChildSpawned,
    ForwardedSignal,
    FromMain,
    FromRendezvous,
    MainExited,
    NodeCall,
    ProcessChannel,
    QuitMain,
    ReplaceMain,
    ServePool,
    ShareSlotTable,
    ShuttingDown,
    SlotTableRegion,
    SpawnRequest,
    Supervising,
    ToNode,
    WorkerEnded,
)
from celeriac.worker.launcher import Rendezvous

log = logging.getLogger("celeriac.worker")

_POLL_S = 1.0
_FAILED_STARTS_MAX = 3
_CONTAINER_EXIT_S = 0.1
"""Seconds to wait before the node is told that a main process without a launcher has died.

If that was the first process of a container, all other processes are killed within this time. A node that is killed
while it counts the crash may lose that count.
"""
_QUIT_S = 2.0
"""Seconds that a main process has for `worker_shutdown` and its exit handlers while a task of it is still running."""


class MainChildSupervisor(Protocol):
    """What `MainChild` needs from the supervisor."""

    slot_table: SlotTable | None
    slot_table_file: SlotTableRegion | None
    """The descriptor, offset and size of the slot table."""
    selector: selectors.BaseSelector

    def notify_node(self, message: ToNode, descriptors: Sequence[int] = ()) -> None:
        """Send a message to the node, if there is one."""
        ...

    def on_signal(self, signum: int, source: str) -> None:
        """Handle a signal that the process named `source` has received."""
        ...


class MainChild:
    """Passes the node's requests for the default pool to the main process, and has that process replaced.

    A launcher kills and starts main processes. Without one, the main process is the one that the user started, and
    must keep its id: it is asked to execute its command line again, and the worker ends if it dies.
    """

    def __init__(self, supervisor: MainChildSupervisor, rendezvous: Rendezvous, pool: str) -> None:
        self._supervisor = supervisor
        self._pool = pool
        self._has_launcher = bool(rendezvous.launcher_pid)
        self._public_pid = rendezvous.launcher_pid or rendezvous.pid
        """The process that the user has started: the launcher, or the main process if there is no launcher."""
        self._rendezvous = ProcessChannel[FromRendezvous](rendezvous.server_fd)
        self._channel: ProcessChannel[FromMain] | None = None

        self.pid = 0
        """The main process, or 0 until one has attached."""
        self._is_expected = True
        """Whether a main process is importing the app."""
        self._failed_starts = 0
        self._is_ending = False
        """Whether the main process has been killed or asked to quit, and is not yet known to have ended."""
        self._is_replacing = False
        """Whether the main process has said that it is about to execute its command line again."""
        self._kill_at = inf
        """The monotonic time at which `check` kills a main process that was asked to quit."""

        self._serving: SpawnRequest | None = None
        """The request for the child that the main process stands for now."""
        self._requests: deque[SpawnRequest] = deque()
        """The requests that wait for a main process that is free."""

        self._is_stopping = False
        """Whether the worker is shutting down."""
        self._is_abandoned = False
        """Whether the other end of the rendezvous socket has been closed."""
        self._is_lost = False
        """Whether the main process has died and there is no launcher to replace it."""
        self._seen_signals: set[int] = set()
        self.exit_code: int | None = None
        """The code with which user code in the main process has asked the worker to exit."""

        supervisor.selector.register(self._rendezvous, selectors.EVENT_READ, self._read_rendezvous)
        if self._has_launcher:
            self._rendezvous.send(Supervising(os.getpid(), *own_ids(), own_groups()), [0, 1, 2])

    # Requests of the node.

    def start(self, request: SpawnRequest) -> bool:
        """Have the main process act as this child. Return False if a child must be forked instead."""
        # During a shutdown, a child is only needed for failure handling, and there is no time to import the app.
        if request.pool != self._pool or (self._is_stopping and (self._is_ending or not self.pid)):
            return False
        self._requests.append(request)
        self._serve_next()
        return True

    def signal(self, child: int, signum: int) -> None:
        """Interrupt or kill a child, if the main process stands for it."""
        # In the solo pool, SIGKILL only stands for a hard time limit, which is raised in the task. The node sends the
        # pseudo-signal `ABANDON` when it gives that child up.
        kills = signum == (ABANDON if self._pool == "solo" else Signals.SIGKILL)
        for request in [request for request in self._requests if request.child == child and kills]:
            self._requests.remove(request)
            self._supervisor.notify_node(ChildExited(child, 0, "was not needed"))

        if self._serving is None or self._serving.child != child:
            return
        if kills:
            self._end_process()
            return

        if self._pool == "solo" and self._supervisor.slot_table is not None:
            # The signal itself would end the process, or be taken for a shutdown. The process therefore gets
            # `SOFT_SIGNAL`, and reads the number of the intended signal from shared memory.
            self._supervisor.slot_table.name_signal(self._serving.record, signum)
        send_signal(self.pid, SOFT_SIGNAL)

    def on_shutting_down(self, message: ShuttingDown) -> None:
        """Pass the beginning of a shutdown on."""
        self._is_stopping = True
        if self._channel is not None:
            self._channel.send(message)
        if self._is_ending and not (self._has_launcher or self._is_replacing):
            self._kill_at = inf
            self._report_exit("left behind")

    def on_node_ended(self) -> None:
        """End the main process if it is serving, because its tasks have lost their leases with the node."""
        self._requests.clear()
        if self._serving is not None:
            self._end_process()
            self._serving = None

    # The life of the supervisor.

    def await_attachment(self) -> None:
        """Wait until a main process that is importing the app has attached or ended."""
        while self._is_expected and self.check():
            wait_readable([self._rendezvous.fileno()], _POLL_S)
            self._read_rendezvous()

    def check(self) -> bool:
        """Check the main process and the launcher, and return False if the launcher is gone. Call it regularly.

        A main process that has not ended in time is killed. If one without a launcher has died, this begins a cold
        shutdown and returns True, because the supervisor has to go on until the node has exited.
        """
        if time.monotonic() > self._kill_at:
            self._kill_at = inf
            log.error("the main process did not end in time; killing it", extra={"action": "main_overdue"})
            send_signal(self.pid, Signals.SIGKILL)
        # A process that the app has forked can keep the socket open after a death, so the process id is checked too.
        if self._is_lost or (not self._is_abandoned and is_running(self._public_pid)):
            return True
        if not self._has_launcher:
            self._stop_without_main()
        return self._is_lost

    def end(self, message: WorkerEnded) -> None:
        """Let the main process and the launcher exit or restart."""
        self.await_attachment()
        if self._has_launcher:
            self._rendezvous.send(message)
        if self._channel is not None and self._channel.send(message) and self._is_ending:
            until = time.monotonic() + _QUIT_S
            with suppress(EOFError):
                while wait_readable([self._channel.fileno()], max(0.0, until - time.monotonic())):
                    self._channel.receive()
                send_signal(self.pid, Signals.SIGKILL)  # a task holds the GIL

    def close(self) -> None:
        """Close the sockets, in a process that the supervisor has forked."""
        self._rendezvous.close()
        if self._channel is not None:
            self._channel.close()

    # The main process.

    def _serve_next(self) -> None:
        """Pass the next request to the main process if it is free, or ask the launcher for one if there is none."""
        if not self._requests or self._serving is not None or self._is_ending:
            return
        if self._channel is None:
            if not (self._is_expected or self.pid):
                self._is_expected = True
                self._rendezvous.send(ReplaceMain())
            return

        request = self._requests.popleft()
        self._serving = request
        table = self._supervisor.slot_table_file
        assert table is not None  # the node shares it before it requests a child

        node_data, main_data = descriptor_pair()
        node_control, main_control = descriptor_pair()
        self._supervisor.notify_node(ChildSpawned(request.child, self.pid), [node_data, node_control])
        serve = ServePool(request, ShareSlotTable(table.offset, table.size))
        self._channel.send(serve, [main_data, main_control, table.fd])
        for descriptor in (node_data, main_data, node_control, main_control):
            os.close(descriptor)

    def _end_process(self) -> None:
        """End the main process, which is the only way to end the tasks that it runs.

        If a launcher will replace it, it is killed at once. Otherwise it is asked to quit, and killed after `_QUIT_S`.
        The exception is a shutdown without a launcher, in which the child is only reported as gone.
        """
        if self._is_ending:
            return
        self._is_ending = True

        if self._has_launcher and not self._is_stopping:
            send_signal(self.pid, Signals.SIGKILL)
            return

        if self._channel is not None:
            self._channel.send(QuitMain())
        if self._is_stopping and not self._has_launcher:
            # The user has started the main process, so the worker counts as ended once that has exited. The node must
            # return the tasks to the broker before then, and is therefore told now that the child is gone.
            self._report_exit("left behind")
        else:
            self._kill_at = time.monotonic() + _QUIT_S

    def _report_exit(self, status: str) -> None:
        if self._serving is not None:
            self._supervisor.notify_node(ChildExited(self._serving.child, self.pid, status))
            self._serving = None

    def _on_process_ended(self, status: str) -> None:
        self._disconnect()
        if self._is_expected and self._requests:  # it could not import the app
            self._supervisor.notify_node(ChildExited(self._requests.popleft().child, 0, status))
            self._failed_starts += 1
            if self._failed_starts == _FAILED_STARTS_MAX:
                # This process and the node may hold what the import needs: the first import's memory, locks or devices.
                text = "no new main process could start in %d attempts; restarting the whole worker"
                log.error(text, _FAILED_STARTS_MAX, extra={"action": "main_cannot_start"})
                self._supervisor.on_signal(Signals.SIGHUP, "supervisor")

        self._report_exit(status)
        self.pid = 0
        self._kill_at = inf
        self._is_ending = False
        self._is_expected = not self._has_launcher  # without a launcher, the process starts again by itself
        self._serve_next()

    def _stop_without_main(self) -> None:
        """Let the node count the crash of a main process that nobody can replace, and then end the worker."""
        time.sleep(_CONTAINER_EXIT_S)
        self._supervisor.selector.unregister(self._rendezvous)
        self._on_process_ended("the main process died")
        self._is_lost = True
        self._is_stopping = True
        self._is_expected = False
        self._supervisor.on_signal(Signals.SIGQUIT, "supervisor")

    def _disconnect(self) -> None:
        if self._channel is not None:
            self._supervisor.selector.unregister(self._channel)
            self._channel.close()
            self._channel = None

    def _read_rendezvous(self) -> None:
        try:
            while (received := self._rendezvous.receive()) is not None:
                message, descriptors = received
                if isinstance(message, AttachMain):
                    self._attach(message.pid, *descriptors)
                elif isinstance(message, ForwardedSignal):
                    self._supervisor.on_signal(message.signum, "launcher")
                else:
                    self._read_main()
                    self._on_process_ended(message.status)
        except EOFError:
            self._is_abandoned = True

    def _attach(self, pid: int, fd: int) -> None:
        if self.pid:
            self._on_process_ended("replaced")
        self._failed_starts = 0
        self.pid = pid
        self._is_expected = False
        self._channel = ProcessChannel(fd)
        self._supervisor.selector.register(self._channel, selectors.EVENT_READ, self._read_main)
        self._serve_next()

    def _read_main(self) -> None:
        try:
            while self._channel is not None:
                received = self._channel.receive()
                if received is None:
                    return
                self._on_message(*received)
        except EOFError:
            self._disconnect()
            if self._is_replacing:  # a death is noticed by the launcher, or in `check`
                self._is_replacing = False
                self._on_process_ended("replaced")

    def _on_message(self, message: FromMain, descriptors: list[int]) -> None:
        if isinstance(message, ForwardedSignal):
            if message.exit_code is not None:
                self.exit_code = message.exit_code
            # The launcher passes signals on, so a signal that is sent to all processes reaches the main process twice.
            # With a launcher, only its first report of each signal counts. The launcher reports real repetitions.
            if not (self._has_launcher and message.signum in self._seen_signals):
                self._seen_signals.add(message.signum)
                self._supervisor.on_signal(message.signum, "main")
        elif isinstance(message, MainExited):
            self._is_replacing = True  # its tasks run until its socket closes
        elif isinstance(message, NodeCall):
            self._supervisor.notify_node(message, descriptors)
            os.close(*descriptors)
        else:
            # `PoolEnded`: the process lives on, but to the node, its child has exited.
            self._report_exit("exit code 0")
            self._serve_next()

"""A worker inside a process that has other things to do, such as a test: the same node as everywhere, with threads for
children.

Each child runs one task at a time. A time limit breaks into a body by an exception; a body that does not end by that is
left behind on its thread.
"""

from __future__ import annotations

import logging
import mmap
import os
import selectors
import signal
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from celeriac.model.clock import SystemClock
from celeriac.model.errors import SoftTimeLimitExceeded, Terminated, TimeLimitExceeded
from celeriac.model.facts import PoolFacts
from celeriac.model.policy import TaskPolicy
from celeriac.model.run import Runnable
from celeriac.model.shield import shield
from celeriac.pools.pool import HostedPool
from celeriac.pools.prefork import SOFT_SIGNAL, Allowance, Host, MarkOf, Sockets
from celeriac.pools.slot_table import RECORD_BYTES, Marks
from celeriac.pools.spawner import ABANDON, Exited, News, Signalled, Spawned
from celeriac.pools.thread_interrupts import ThreadGuard
from celeriac.worker.child.execute import JobSeat
from celeriac.worker.child.main import make_env
from celeriac.worker.config import Home, WorkerConfig
from celeriac.worker.control.service import make_control_service
from celeriac.worker.node.loop import Node
from celeriac.worker.node.startup import open_stores, revive_known
from celeriac.worker.node.threads import Mailbox

log = logging.getLogger("celeriac.worker")

_PLACES_PER_CHILD = 8
"""For children that were left behind, and for those that stand in while tasks wait for others."""


class LivePolicies(Mapping[str, TaskPolicy]):
    """The options of all tasks there are, also of those that are made while the worker runs."""

    def __init__(self, tasks: Mapping[str, Runnable]) -> None:
        self._tasks = tasks

    def __getitem__(self, name: str) -> TaskPolicy:
        if name not in self._tasks:
            raise KeyError(name)
        return self._tasks[name].policy

    def __iter__(self) -> Iterator[str]:
        return iter(self._tasks)

    def __len__(self) -> int:
        return len(self._tasks)


class _Thread:
    """A child: a thread, and where jobs run on it."""

    def __init__(self, data: socket.socket) -> None:
        self.data = data
        self.guard: ThreadGuard | None = None
        self.seat: JobSeat | None = None
        self.is_left = False

    def strike(self, error: BaseException) -> None:
        """Break into the body that runs now; nothing happens if none does."""
        guard, seat = self.guard, self.seat
        if guard is not None and seat is not None and guard.strike(error, lambda: seat.open_to(error)):
            seat.poke()


class _ThreadSpawner:
    """Starts threads where others start processes."""

    def __init__(self, config: WorkerConfig, tasks: Mapping[str, Runnable], marks: Marks) -> None:
        self._config = config
        self._tasks = tasks
        self._marks = marks
        self._mail = Mailbox()
        self._threads: dict[int, _Thread] = {}

    def fileno(self) -> int:
        """Readable when `receive` has news."""
        return self._mail.fileno()

    def receive(self) -> Sequence[News]:
        """What happened since."""
        return self._mail.collect()

    def share_marks(self, fd: int, offset: int, size: int) -> None:
        """One process: nothing to share."""

    def spawn(self, child: int, pool: str, record: int) -> None:
        """Start a thread."""
        data_ours, data_theirs = socket.socketpair()
        control_ours, control_theirs = socket.socketpair()
        thread = self._threads[child] = _Thread(data_theirs)
        self._mail.post(Spawned(child, os.getpid(), data_ours, control_ours))
        sockets = Sockets(data_theirs, control_theirs)
        threading.Thread(
            target=self._be_child, args=(child, thread, sockets, record), name=f"{pool}-{child + 1}", daemon=True
        ).start()

    def kill(self, child: int, signum: int) -> None:
        """Break into its body, or abandon it."""
        thread = self._threads.get(child)
        if signum == ABANDON:
            self._abandon(child)
        elif thread is not None:
            if signum == SOFT_SIGNAL:
                thread.strike(SoftTimeLimitExceeded())
            else:
                thread.strike(TimeLimitExceeded() if signum == signal.SIGKILL else Terminated(signum))

    def _abandon(self, child: int) -> None:
        """Be done with a thread, whatever it is at."""
        thread = self._threads.pop(child, None)
        if thread is not None:
            thread.is_left = True
            # If it is idle it ends now, else when its task does.
            with suppress(OSError):
                thread.data.shutdown(socket.SHUT_RD)
            self._mail.post(Exited(child, os.getpid(), "left behind"))

    def signalled(self, name: str) -> None:
        """The worker is to end."""
        self._mail.post(Signalled(name))

    def close(self) -> None:
        """The node is gone."""
        self._mail.close()

    def _be_child(self, child: int, thread: _Thread, sockets: Sockets, record: int) -> None:
        status = "left"
        thread.guard = shield.mine = ThreadGuard()
        env = make_env(self._config, self._tasks)
        thread.seat = seat = JobSeat(self._tasks, env, thread.guard)
        config = self._config
        allowance = Allowance(config.tasks_per_child_max, config.memory_per_child_max_kib)
        host = Host(sockets, MarkOf(self._marks, record), seat.perform, seat.break_in, allowance)
        env.on_started, seat.waiting = host.keep, host.waiting
        try:
            host.serve(soft_signal=False)
            seat.close()
        except OSError:
            pass  # the node is gone
        except BaseException as exc:  # noqa: BLE001 - what ends a process elsewhere
            status = f"{type(exc).__name__}: {exc}"
        finally:
            for sock in sockets:
                sock.close()
            if not thread.is_left:
                self._threads.pop(child, None)
                self._mail.post(Exited(child, os.getpid(), status))


class EmbeddedWorker:
    """A worker on threads of this process.

    :param config: one pool of children that run one task each
    """

    def __init__(self, home: Home, config: WorkerConfig, tasks: Mapping[str, Runnable]) -> None:
        self.config = config
        self._broker: Any = home.make_broker()
        self._backend = home.make_backend()
        pool = config.policy.pools[0]
        records = pool.children * _PLACES_PER_CHILD + config.policy.extra_max
        marks = Marks(mmap.mmap(-1, records * RECORD_BYTES), records)
        self._spawner = _ThreadSpawner(config, tasks, marks)
        kinds = {pool.name: PoolFacts(pool.name, 1, kills=False)}
        children = HostedPool(self._spawner, marks, selectors.DefaultSelector(), kinds)
        open_stores(self._broker, self._backend)
        revive_known(self._broker, tasks)
        clock = SystemClock()
        end = partial(self._spawner.signalled, "SIGTERM")
        reception = make_control_service(config, home, tasks, self._broker, self._backend, clock, end)
        self._node = Node(config, self._broker, self._backend, LivePolicies(tasks), children, clock, reception)
        self._node.set_give_up(lambda: log.critical("the embedded worker has given up"))
        self._thread = threading.Thread(target=self._run, name="node", daemon=True)
        self.error: BaseException | None = None
        """What ended the node, if it was not told to end."""

    def start(self) -> None:
        """Work from now on."""
        self._thread.start()

    def reload(self) -> None:
        """Nothing: tasks that are made while it runs are known to it. Tests that were written for Celery ask for this."""

    def stop(self, timeout_s: float) -> bool:
        """Finish what runs, hand back the rest and end; False if that took longer."""
        self._spawner.signalled("SIGTERM")
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        try:
            self._node.run()
        except BaseException as exc:  # noqa: BLE001 - told to who stops it
            self.error = exc
        finally:
            self._broker.close()
            if self._backend is not None:
                self._backend.close()
            self._spawner.close()

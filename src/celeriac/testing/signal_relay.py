"""Sending the task signals of a forked test worker in the test's own process.

A test connects a receiver to `task_received`, runs a task, and then looks at what the receiver has recorded. A worker
with a pool of processes runs in a fork, where the receiver would change only a copy of the test's objects. Its node
therefore passes each such signal to the test's process, and waits until the receivers there have returned.

A receiver is called in the process that connected it: those of the test in the test, and those that a bootstep connects
in the node.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Pipe
from typing import Any

from celeriac._core.model.ids import new_id
from celeriac._core.system.sockets import wait_readable
from celeriac.worker.bootsteps.controller import WorkController
from celeriac.worker.bootsteps.hub import Hub
from celeriac.worker.bootsteps.notifier import TaskNotifier
from celeriac.worker.embedded import RECEIVERS_WAIT_S
from celeriac.worker.observers.signals import NODE_TASK_SIGNALS


class SignalRelay:
    """The link between a test and the node of its worker. Create it before the fork."""

    def __init__(self, worker: WorkController) -> None:
        self._worker = worker
        self._notifier = TaskNotifier(worker.config, worker.app.tasks, worker.consumer)
        self._test_end, self._node_end = Pipe()
        for end in (self._test_end, self._node_end):
            os.set_blocking(end.fileno(), True)  # under gevent's patch it is not, and a large message would fail
        self._hub = Hub()

    # In the fork.

    def install(self) -> None:
        """Replace the fork's copies of the test's receivers with the relay."""
        for signal in NODE_TASK_SIGNALS:
            signal.receivers[:] = [each for each in signal.receivers if each.is_internal]
            # The node skips a signal without receivers, and the test may connect one at any time.
            signal.connect(lambda **_: None, weak=False)
        self._worker._relay_signal = self._call_in_test  # noqa: SLF001 - public names belong to bootsteps

    def _call_in_test(self, method: Callable[..., object], *args: Any) -> None:
        """Have the test call this method of its own `TaskNotifier`, and wait for that."""
        call_id = new_id()
        self._node_end.send((call_id, method.__name__, args))
        while wait_readable([self._node_end.fileno()], RECEIVERS_WAIT_S):
            if self._node_end.recv() == call_id:  # otherwise it is the late answer to an earlier call
                return

    # In the test's process.

    def open(self, on_exit: Callable[[], object]) -> None:
        """Start the thread that calls the receivers. `on_exit` is called if one of them raises `SystemExit`."""
        self._hub.add_reader(self._test_end, self._answer)
        self._hub.start(on_exit)

    def close(self) -> None:
        """End that thread after the receiver that it is calling."""
        self._hub.call_soon(self._release)

    def _answer(self) -> None:
        call_id, name, args = self._test_end.recv()
        self._hub.call(partial(getattr(self._notifier, name), *args))
        self._test_end.send(call_id)

    def _release(self) -> None:
        self._hub.remove(self._test_end)
        self._hub.stop()
        self._test_end.close()
        self._node_end.close()

"""A test worker with processes of its own, for the pools that threads cannot stand in for."""

from __future__ import annotations

import os
import socket
import time
from typing import Any

from msgspec.structs import replace

from celeriac._core.runtime.signals import worker_ready
from celeriac._core.system.channels import socket_pair
from celeriac._core.system.processes import (
    FORK_IS_SAFE,
    die_with_parent,
    exit_status,
    fork,
    reap,
    run_and_exit,
    send_signal,
    try_reap,
)
from celeriac._core.system.signals import Signals
from celeriac._core.system.sockets import wait_readable
from celeriac.app.base import Celeriac
from celeriac.app.worker import AppWorker
from celeriac.testing.signal_relay import SignalRelay

_START_TIMEOUT_S = 60.0
_RELOAD_TIMEOUT_S = 10.0
_POLL_S = 0.01


def reason_against_fork(app: Celeriac) -> str | None:
    """Return why a `ForkedWorker` could not serve an app, with the fix, or None if it can."""
    if not FORK_IS_SAFE:
        return "this system cannot fork a test safely; for that pool, run `celeriac worker`"
    stores = (app._celeriac.make_broker(), app._celeriac.make_backend())
    if not all(store is None or store.facts.shared for store in stores):
        return "other processes cannot reach a store in memory; use a file, such as sqlite:///test.db, or a server"
    return None


class ForkedWorker:
    """An ordinary worker in a fork of the test's process. It knows the tasks and mocks that exist when it starts."""

    _relay: SignalRelay
    """Passes the task signals of the forked worker to the receivers in the test's process. It is set by `start`."""

    def __init__(self, worker: AppWorker) -> None:
        # Some pools run their tasks in the worker's main process. After a crash, that process is replaced by running
        # its command line again, which here would run the tests again. So no pool may use the main process.
        policy = worker.config.policy
        pools = tuple(replace(pool, in_main=False) for pool in policy.pools)
        worker.config = replace(worker.config, policy=replace(policy, pools=pools))
        self.controller = worker
        self.error: BaseException | None = None
        """Why the worker has ended, if it has failed."""
        self._pid = 0
        """The id of the forked process, or 0 before `start` and after `stop`."""

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the worker, such as ``hostname``, as it was before the fork."""
        return getattr(self.controller, name)

    def start(self) -> None:
        """Start the worker and wait until it is ready. Raises RuntimeError if it ends or takes over a minute."""
        test_pid = os.getpid()
        self._relay = SignalRelay(self.controller)

        reader, writer = socket_pair()
        with reader:
            with writer:
                self._pid = fork()
                if self._pid == 0:
                    run_and_exit(lambda: self._run(test_pid, writer))

            self._relay.open(on_exit=self._request_stop)
            # This process has closed its `writer`, so the wait also ends if the worker dies.
            is_ready = wait_readable([reader.fileno()], _START_TIMEOUT_S) and reader.recv(1)

        if not is_ready:
            self.stop(0.0)
            raise RuntimeError("the test worker did not start; see its log") from self.error

    def _run(self, test_pid: int, writer: socket.socket) -> int:
        """Run the worker in the forked process, and return its exit code. A byte on `writer` says that it is ready."""
        die_with_parent(test_pid)
        self._relay.install()
        worker_ready.connect(lambda **_: writer.send(b"1"), weak=False)
        self.controller.start()
        return self.controller.exitcode or 0

    def _request_stop(self) -> None:
        if pid := self._pid:
            send_signal(pid, Signals.SIGTERM)

    def reload(self) -> None:
        """Restart the worker, so that it knows the tasks that were registered since its start."""
        self.stop(_RELOAD_TIMEOUT_S)
        self.start()

    def stop(self, timeout_s: float) -> bool:
        """Finish running tasks, requeue the rest and stop. After `timeout_s`, kill the worker and return False."""
        pid = self._pid
        if not pid:
            return True
        self._pid = 0
        send_signal(pid, Signals.SIGTERM)
        try:
            return self._await_exit(pid, timeout_s)
        finally:
            self._relay.close()

    def _await_exit(self, pid: int, timeout_s: float) -> bool:
        deadline = time.monotonic() + timeout_s
        while (status := try_reap(pid)) is None:
            if time.monotonic() > deadline:
                send_signal(pid, Signals.SIGKILL)
                reap(pid)
                return False
            time.sleep(_POLL_S)
        if status:
            self.error = ChildProcessError(exit_status(status))
        return True

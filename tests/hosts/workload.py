"""Two workers and a client on hosts of their own, and the verdict on what they did during a fault."""

from __future__ import annotations

import json
import re
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from hosts.network import Host, Network
from support.waiting import eventually
from support.workers import lines

BACKLOG = 1000
"""So many confirmed tasks have not started when the fault begins."""
_LAST_TASKS = 100
_WAIT_S = 150.0
"""Longer than RabbitMQ takes by default to give a silent node up."""
_LOGGED_REPEAT = re.compile(r"\[([\w-]+)\] (?:is starting again|may have run before) \(attempt ")


class Event(NamedTuple):
    """A line that `shop.record` has written. Times are those of `time.monotonic`."""

    kind: str
    task_id: str
    host: str
    began_at: float
    at: float


class Recovery(NamedTuple):
    """Seconds until each part worked again. Tasks run in order, so all but the first include working off the backlog."""

    sending_s: float
    """A new task was confirmed."""
    workers_s: float
    """Every worker had started a new task."""
    results_s: float
    """The client had the result of a new task."""
    all_results_s: float
    """It also had the results of all earlier tasks."""


class Workload:
    """The hosts of the app in `shop.py`. What is measured is passed to `report`, with a name."""

    def __init__(self, network: Network, report: Callable[[str, object], None]) -> None:
        self.network = network
        self.report = report
        self.client = network.add("client")
        self.workers = [network.add("worker1"), network.add("worker2")]
        self.fault_at = 0.0
        self._clients: list[Host] = []
        self._events: list[Event] = []
        self._urls: dict[str, str] = {}
        shutil.copy(Path(__file__).with_name("shop.py"), network.folder)

    def start(self, servers) -> None:
        """Start the workers and the client, and return when the workers are busy and the backlog is there."""
        self._urls = {"SHOP_BROKER": servers.url, "SHOP_BACKEND": servers.backend_url}
        (self.network.folder / "slow").touch()
        for worker in self.workers:
            worker.environment |= self._urls
            worker.start(sys.executable, "-m", "celeriac", "-A", "shop", "worker", "-c", 2)
        for worker in self.workers:
            eventually(lambda worker=worker: " ready" in worker.output(), _WAIT_S, f"ready in {worker.log}")
        self.start_client(self.client, burst=2 * BACKLOG)
        eventually(lambda: len(self._ids("confirmed") - self._ids("ran")) > BACKLOG + 100, _WAIT_S, "a backlog")
        assert {event.host for event in self.events("ran")} == {worker.name for worker in self.workers}

    def start_client(self, host: Host, burst: int = 0, countdown_s: float = 0) -> None:
        """Start a process that sends tasks until `finish`."""
        host.environment |= self._urls
        host.start(sys.executable, "shop.py", burst, countdown_s)
        self._clients.append(host)

    def evaluate(self, expression: str) -> str:
        """Return what a new process on the client's host prints for an expression that uses `app`."""
        return self.client.run(sys.executable, "-c", f"from shop import app; print({expression})")

    def fault_began(self) -> None:
        """Note that the fault is in place. Tasks take no time from now on."""
        self.fault_at = time.monotonic()
        (self.network.folder / "slow").unlink()
        waiting = self._ids("confirmed") - self._ids("ran")
        assert len(waiting) >= BACKLOG

    def events(self, kind: str) -> list[Event]:
        """Return the events of one kind so far."""
        new = lines(self.network.folder / "events")[len(self._events) :]
        self._events += [Event(**json.loads(line)) for line in new]
        return [event for event in self._events if event.kind == kind]

    def _ids(self, kind: str) -> set[str]:
        return {event.task_id for event in self.events(kind)}

    def await_new_task(self, kind: str, host: Host) -> float:
        """Return when this host first had such an event for a task that was sent after the fault, and confirmed."""

        def first() -> float | None:
            new = {event.task_id for event in self.events("confirmed") if event.began_at > self.fault_at}
            events = [event for event in self.events(kind) if event.host == host.name]
            return next((event.at for event in events if event.task_id in new), None)

        return eventually(first, _WAIT_S, f"{host.name}: a new task {kind}; see {self.network.folder}")

    def await_recovery(self, since: float) -> Recovery:
        """Wait until the client and all of `workers` work again. Report and return the times from `since`."""
        recovery = Recovery(
            sending_s=self.await_new_task("confirmed", self.client) - since,
            workers_s=max(self.await_new_task("ran", worker) for worker in self.workers) - since,
            results_s=self.await_new_task("answered", self.client) - since,
            all_results_s=self.await_new_task("finished", self.client) - since,
        )
        for name, seconds in recovery._asdict().items():
            self.report(name, round(seconds, 1))
        return recovery

    def longest_call_s(self) -> float:
        """Return how long the slowest call that ended after the fault took to be confirmed or to raise."""
        calls = self.events("confirmed") + self.events("refused")
        return max(call.at - call.began_at for call in calls if call.at > self.fault_at)

    def finish(self) -> None:
        """Send some more tasks, then check that every confirmed task has a result and that every repeat is logged."""
        enough = len(self._ids("confirmed")) + _LAST_TASKS
        eventually(lambda: len(self._ids("confirmed")) >= enough, _WAIT_S, "sending goes on")
        (self.network.folder / "stop").touch()
        eventually(lambda: len(self.events("stopped")) == len(self._clients), _WAIT_S, "the clients stop")
        confirmed = self._ids("confirmed")
        eventually(lambda: confirmed <= self._ids("ran"), _WAIT_S, "every confirmed task runs")
        eventually(lambda: confirmed <= self._ids("finished"), _WAIT_S, "every confirmed task has a result")
        repeats = Counter(event.task_id for event in self.events("ran")) - Counter(self._ids("ran"))
        self.report("longest_call_s", round(self.longest_call_s(), 1))
        self.report("confirmed", len(confirmed))
        self.report("repeats", repeats.total())
        logs = "".join(log.read_text() for log in self.network.folder.glob("worker*.log"))
        unlogged = repeats - Counter(_LOGGED_REPEAT.findall(logs))
        assert not unlogged, f"{unlogged.total()} repeats are not logged"

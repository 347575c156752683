"""The console's access to the broker, the workers and the result store. It keeps no state but short-lived caches."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Generic, TypeVar

from celeriac.app.base import Celeriac
from celeriac.history import Activity
from celeriac.history.writer import HistoryWriter
from celeriac.model.errors import CeleriacError
from celeriac.model.message import Depth, Record
from celeriac.model.ports import BrokerAdmin
from celeriac.result.diagnosis import ask_workers
from celeriac.web.status import results_without_pickle

T = TypeVar("T")

SAMPLE_S = 2.0
"""The interval at which the depth of the queues is recorded for the chart."""
REPLY_TIMEOUT_S = 1.0
"""How long to wait for the workers' answers. Where the broker can count the workers, the wait ends with the last."""
CACHE_S = 1.0
_TRIM_S = 60.0


class _Cached(Generic[T]):
    """A value that is computed at most once in `CACHE_S`, however many pages are open."""

    def __init__(self, compute: Callable[[], T]) -> None:
        self._compute = compute
        self._lock = threading.Lock()
        self._known: tuple[float, T] | None = None

    def get(self) -> T:
        with self._lock:
            if self._known is None or time.monotonic() >= self._known[0]:
                value = self._compute()
                self._known = (time.monotonic() + CACHE_S, value)
            return self._known[1]

    def forget(self) -> None:
        with self._lock:
            self._known = None


class Cluster:
    """The servers and workers of one app. Thread-safe. Its methods raise the errors of the broker and the stores."""

    def __init__(self, app: Celeriac) -> None:
        self.app = app
        self.results = results_without_pickle(app)
        self._depths = _Cached(self._read_depths)
        self._answers = {
            command: _Cached(partial(self._ask, command)) for command in ("stats", "active", "active_queues")
        }
        self._sampling = threading.Lock()
        self._writer: HistoryWriter | None = None
        self._sample_at = self._trim_at = 0.0

    def admin(self) -> BrokerAdmin:
        """Return the open broker. Raises NotImplementedError if it cannot be administered."""
        broker = self.app.producer.broker()
        admin: object = broker
        if not isinstance(admin, BrokerAdmin):
            raise NotImplementedError(f"the {broker.facts.name} broker does not support queue administration")
        return admin

    def depths(self) -> Sequence[Depth]:
        """Return the message counts of the queues that the broker or the app's settings know."""
        return self._depths.get()

    def _read_depths(self) -> Sequence[Depth]:
        found = {depth.queue: depth for depth in self.admin().depth()}
        missing = [name for name in self.app.router().queues if name not in found]
        found |= {depth.queue: depth for depth in self.admin().depth(missing)} if missing else {}
        return [found[name] for name in sorted(found)]

    def answers(self, command: str) -> dict[str, Any]:
        """Return the workers' answers to ``stats``, ``active`` or ``active_queues``, by node name."""
        return self._answers[command].get()

    def _ask(self, command: str) -> dict[str, Any]:
        arguments = {"safe": True} if command == "active" else {}
        answers, _ = ask_workers(self.app, self.app.producer.broker(), command, arguments, REPLY_TIMEOUT_S)
        return answers

    def running(self) -> list[dict[str, Any]]:
        """Return the tasks that the workers are running, in the format of ``inspect active``."""
        lists = [answer for answer in self.answers("active").values() if isinstance(answer, list)]
        return [task for tasks in lists for task in tasks if isinstance(task, dict)]

    def records(self, ids: Sequence[str]) -> Sequence[Record | None]:
        """Return the result records of tasks, with None where there is none or results are not stored."""
        facts = self.results.facts()
        return [None] * len(ids) if facts is None or facts.addressed or not ids else self.results.read_many(ids)

    def close(self) -> None:
        """Close the connection to the result store, unless it is the app's own."""
        if self.results is not self.app.result_consumer:
            self.results.close()

    def forget_cached(self) -> None:
        """Make the next request see the effect of an action."""
        self._depths.forget()

    def sample_depths(self) -> None:
        """Record the depth of the queues in the history store, if that is due and possible. Never raises their errors."""
        with self._sampling, suppress(CeleriacError, NotImplementedError):  # the pages report these errors
            now = time.monotonic()
            if now < self._sample_at:
                return
            self._sample_at = now + SAMPLE_S / 2
            self._writer = writer = self._writer or HistoryWriter(self.app.state_store.open("the task history"))
            writer.add_activity(time.time(), Activity(waiting={depth.queue: depth.ready for depth in self.depths()}))
            writer.flush()
            if now >= self._trim_at:
                self._trim_at = now + _TRIM_S
                writer.trim(time.time(), None, None)  # only old activity; the limits of runs are the workers'

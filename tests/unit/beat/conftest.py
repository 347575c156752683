"""An app on a memory store, whose clock the test moves."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from datetime import datetime, timezone

import pytest

from celeriac import Celeriac
from celeriac.beat import StoreScheduler
from celeriac.signals import after_task_publish
from support.clock import ManualClock

START = datetime(2027, 1, 4, 12, 0, tzinfo=timezone.utc).timestamp()


class _Clock(ManualClock):
    @staticmethod
    def placed(options):
        return options


class ClockedApp:
    """The app, its clock, and the headers of the messages that it has published."""

    def __init__(self) -> None:
        self.clock = _Clock(START)
        options = {"clock": self.clock}
        self.app = app = Celeriac(
            "shop",
            broker=f"memory://{uuid.uuid4().hex}",
            task_publish_retry=False,
            broker_transport_options=options,
            result_backend_transport_options=options,
        )
        app._celeriac.times = self.clock
        app.now = lambda: datetime.fromtimestamp(self.clock.wall(), timezone.utc)
        self.task = app.task(name="note")(lambda text="": None)
        self.sent: list[dict] = []

    def published(self, headers, routing_key, **_) -> None:
        self.sent.append({**headers, "queue": routing_key, "at": round(self.clock.wall() - START, 3)})

    def start(self, **entries) -> StoreScheduler:
        """Start a scheduler. The entries replace `beat_schedule`, and their task is `note` by default."""
        if entries:
            self.app.conf.beat_schedule = {name: {"task": "note", **fields} for name, fields in entries.items()}
        scheduler = StoreScheduler(self.app)
        self.run(0, scheduler)
        return scheduler

    def run(self, seconds: float, *schedulers: StoreScheduler) -> None:
        """Let schedulers tick for a while, each time after the shortest wait that they ask for."""
        end = self.clock.wall() + seconds
        while True:
            wait_s = min(scheduler.tick() for scheduler in schedulers)
            if wait_s and self.clock.wall() >= end:
                return
            self.clock.advance(min(wait_s, end - self.clock.wall()))

    def due(self, name: str | None = None) -> list[float]:
        """The due times of the sent runs in seconds after the start, as their ids give them."""
        ids = [sent["id"] for sent in self.sent if name in (None, sent["periodic_task_name"])]
        return [round(int(each[:8] + each[9:13], 16) / 1000 - START, 1) for each in ids]


@pytest.fixture
def world() -> Iterator[ClockedApp]:
    made = ClockedApp()
    after_task_publish.connect(made.published)
    yield made
    after_task_publish.disconnect(made.published)
    made.app.close()

"""A worker for the jobs of `timeline_jobs`, and waiting for what their timelines show."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from celeriac.operations import Timeline, TimelineRow
from support.apps.timeline_jobs import make_app
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site


class JobSite(Site):
    def start(self, task: str, *args: Any, **kwargs: Any) -> str:
        """Send a job, and return its id."""
        return self.app.tasks[f"contacts.tasks.{task}"].delay(*args, **kwargs).id

    def timeline(self, task_id: str, is_ready: Callable[[Timeline], object], **options: Any) -> Timeline:
        """Read the timeline of a task until it fulfils a condition, and return it."""

        def read() -> Timeline | None:
            timeline = self.app.operations.timelines.read(task_id, **options)
            return timeline if is_ready(timeline) else None

        return eventually(read, WAIT_S)


@contextmanager
def job_site(folder: Path, broker: str = "", backend: str = "", **settings: Any) -> Iterator[JobSite]:
    """Start a worker with two processes, on SQLite unless `broker` is given."""
    broker = broker or f"sqlite:///{folder}/celeriac.db"
    settings |= {"broker": broker, "backend": backend or broker}
    environment = {"TIMELINE_SETTINGS": json.dumps(settings)}
    client = make_app(**settings)

    site = JobSite(folder, APPS / "timeline_jobs.py", broker, backend, environment=environment, client=client)
    with closing(site):
        site.start_worker("-c", "2")
        yield site


def row_named(timeline: Timeline, name: str) -> TimelineRow | None:
    """Return the first row with a name."""
    return next((row for row in timeline.rows if row.name == name), None)

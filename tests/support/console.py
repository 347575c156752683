"""A worker that records the task history, and a server for the console."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import uvicorn

from celeriac import Celeriac
from celeriac._core.monitoring.history import TaskRun
from support.apps.shop_jobs import make_app
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Worker

NODE = "shop@test"


@contextmanager
def shop_on(folder: Path, broker: str, **settings: str) -> Iterator[tuple[Celeriac, Worker]]:
    """Run a worker for `shop_jobs`, and yield an app with the same tasks."""
    shutil.copy(APPS / "shop_jobs.py", folder)
    settings["broker"] = broker
    environment = {"SHOP_SETTINGS": json.dumps(settings)}
    worker = Worker(folder, "-c", "2", "-n", NODE, "--task-history", app="shop_jobs", environment=environment)
    try:
        with make_app(**settings) as app:
            yield app, worker.ready()
    finally:
        worker.kill_all()


@contextmanager
def serving(asgi_app: Any) -> Iterator[httpx.Client]:
    """Serve an application on a thread, and yield a client for it."""
    server = uvicorn.Server(uvicorn.Config(asgi_app, log_config=None, ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        thread = threading.Thread(target=server.run, args=([listener],), daemon=True)
        thread.start()
        try:
            eventually(lambda: server.started, WAIT_S)
            with httpx.Client(
                base_url=url, timeout=WAIT_S, trust_env=False, follow_redirects=True, verify=False
            ) as client:
                yield client
        finally:
            server.should_exit = True
            thread.join(WAIT_S)


def runs_of(app: Celeriac, task_id: str, count: int = 1) -> list[TaskRun]:
    """Wait until the history has `count` runs of a task, and return them."""
    eventually(lambda: len(app.history.runs(task_id)) >= count, WAIT_S)
    return app.history.runs(task_id)


def confirm(page: Any, verb: str) -> None:
    """Accept the plan of an action on many tasks with its button, such as "Retry 3 tasks"."""
    page.get_by_role("dialog").get_by_role("button", name=re.compile(rf"^{verb} \d")).click()


def look(page: Any, name: str) -> None:
    """Check that the page fits a phone and a desktop, and save screenshots if SCREENSHOTS is set."""
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 1000})
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        if folder := os.environ.get("SCREENSHOTS"):
            page.screenshot(path=Path(folder, f"{name}-{width}.png"), full_page=name != "queue")

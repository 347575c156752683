"""An app whose tasks fail until they are fixed, with or without a worker."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.model.calls.call import Call
from celeriac._core.model.message import Bury, ErrorSummary, Settlement
from celeriac._core.runtime.batches import batched
from celeriac._core.wire.protocol2 import encode_call
from support.apps.deploy_jobs import make_app
from support.databases import new_url
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Worker


def url_of(request: pytest.FixtureRequest, store: str, folder: Path) -> str:
    """Return the URL of an empty store."""
    return request.getfixturevalue(f"{store}_url") if store in {"redis", "rabbit"} else new_url(request, store, folder)


@contextmanager
def deployed(folder: Path, *options: str, **settings: Any) -> Iterator[Celeriac]:
    """Run a worker for `deploy_jobs`, and yield an app with the same tasks."""
    shutil.copy(APPS / "deploy_jobs.py", folder)
    settings["folder"] = str(folder)
    environment = {"DEPLOY_SETTINGS": json.dumps(settings)}
    worker = Worker(folder, "-c", "2", *options, app="deploy_jobs", environment=environment)
    try:
        with make_app(**settings) as app:
            worker.ready()
            yield app
    finally:
        worker.kill_all()


def await_failures(app: Celeriac, count: int) -> None:
    """Wait until exactly this many failures are kept."""
    eventually(lambda: app.operations.failures.groups().totals.count == count, WAIT_S)


def seed_failures(app: Celeriac, orders: range, tenant: str = "acme", exception: str = "KeyError") -> None:
    """Store failures of `shop.charge` as a worker does. Their ids are ``order-N``."""
    error = ErrorSummary(exception, "'price'", "shop/tasks.py:12")
    for batch in batched(orders, 500):
        calls = [Call(id=f"order-{order}", task="shop.charge", queue="celery", args=(order, tenant)) for order in batch]
        verdicts = [
            Bury(f"{exception}: 'price'", error=error, failed=True, message=encode_call(call)) for call in calls
        ]
        app._celeriac.producer.broker().settle([Settlement(None, verdict) for verdict in verdicts])

"""Real workers on the tasks of `flows`."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from types import ModuleType

import pytest

from support.paths import APPS
from support.workers import Site, Worker

on_stores = pytest.mark.parametrize("folder", ["sqlite", "redis"], indirect=True)
"""A test that is run on each of these."""


@pytest.fixture
def folder(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A working directory with the tasks in it; they are on SQLite, unless the test asks for another store."""
    store = getattr(request, "param", "sqlite")
    if store in ("redis", "postgres"):
        monkeypatch.setenv("FLOWS_STORE", request.getfixturevalue(f"{store}_url"))
    elif store == "rabbitmq":
        monkeypatch.setenv("FLOWS_STORE", request.getfixturevalue("rabbit_url"))
        monkeypatch.setenv("FLOWS_RESULTS", request.getfixturevalue("redis_url"))
    shutil.copy(APPS / "flows.py", tmp_path / "flows.py")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def start(folder: Path) -> Iterator[Callable[..., Worker]]:
    """A function that starts a worker for `flows`. The workers are killed after the test."""
    urls = (os.environ.get("FLOWS_STORE", ""), os.environ.get("FLOWS_RESULTS", ""))
    with closing(Site(folder, "flows", *urls)) as site:
        yield lambda *options: site.start_worker(*(options or ("-c", "2")))


@pytest.fixture
def flows(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The module `flows`, imported into the test process."""
    monkeypatch.syspath_prepend(str(folder))
    sys.modules.pop("flows", None)
    import flows as module

    yield module
    module.app.close()
    sys.modules.pop("flows", None)

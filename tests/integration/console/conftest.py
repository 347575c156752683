"""A worker that records the task history, and a client of it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from celeriac import Celeriac
from celeriac.operations.monitoring import workers
from celeriac.result import diagnosis
from support.console import shop_on
from support.waiting import SCALE, WAIT_S


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celeriac]:
    """An app on SQLite whose worker runs for the whole module."""
    folder = tmp_path_factory.mktemp("shop")
    with shop_on(folder, f"sqlite:///{folder}/celeriac.db") as (app, _):
        yield app


@pytest.fixture(autouse=True)
def generous_wait(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """What workers answer must not depend on the speed of the machine. On RabbitMQ the whole time is waited out."""
    for module in (diagnosis, workers):
        monkeypatch.setattr(module, "REPLY_TIMEOUT_S", SCALE if "rabbit" in request.node.name else WAIT_S)

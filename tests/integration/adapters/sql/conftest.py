"""Apps and adapters for the tests on SQL databases."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.adapters.sql.broker import SqlBroker


@pytest.fixture
def make_app() -> Iterator[Callable[..., Celeriac]]:
    """Create apps from a broker, a backend and settings. They are closed after the test."""
    apps: list[Celeriac] = []

    def make(broker: str = "memory://", backend: str | None = None, **settings: Any) -> Celeriac:
        apps.append(Celeriac("client", broker=broker, backend=backend, set_as_current=False))
        apps[-1].conf.update(settings)
        return apps[-1]

    yield make
    for app in apps:
        app.close()


@pytest.fixture
def opened():
    """Open brokers or backends from a URL and options. They are closed after the test."""
    adapters = []

    def open_adapter(url, kind=SqlBroker, **options):
        adapters.append(adapter := kind(url, {"lease_s": 600, **options}))
        adapter.open()
        return adapter

    yield open_adapter
    for adapter in adapters:
        adapter.close()

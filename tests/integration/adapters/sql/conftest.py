"""Apps and adapters for the tests on SQL databases."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac.adapters.sql.broker import SqlBroker
from celeriac.adapters.sql.messages import CHANNEL
from celeriac.adapters.sql.statements import LISTENER_LOCK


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


class Notifications:
    """A session that listens to the brokers' channel, as a consumer's does."""

    def __init__(self, url: str) -> None:
        import psycopg  # the other tests also run where only another driver is installed

        self.connection = psycopg.connect(url, autocommit=True)
        self.connection.execute(LISTENER_LOCK, [CHANNEL])
        self.connection.execute(f"LISTEN {CHANNEL}")

    def received(self) -> list[str]:
        """Return the payloads that have arrived since the last call."""
        return [each.payload for each in self.connection.notifies(timeout=0.01)]


@pytest.fixture
def listen() -> Iterator[Callable[[str], Notifications]]:
    """Listen in the PostgreSQL database of a URL until the end of the test."""
    with ExitStack() as stack:

        def start(url: str) -> Notifications:
            notifications = Notifications(url)
            stack.callback(notifications.connection.close)
            return notifications

        yield start

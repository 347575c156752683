"""What tests of brokers on RabbitMQ share."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.consumer import front_queues, hold_queues
from celeriac_conformance.proxy import FaultyProxy
from support.brokers import opener
from support.servers.fixtures import OF_STAGES
from support.servers.rabbit import PATIENT, Rabbit, RabbitServer, Vhost
from support.waiting import SCALE


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Wake the server of stages, if it was put to rest."""
    server = item.config.stash.get(OF_STAGES, None)
    if server is not None:
        server.start()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Put the server of stages to rest when other tests come: with all that it counts it takes much of a processor."""
    server = item.config.stash.get(OF_STAGES, None)
    if server is not None and (nextitem is None or Path(__file__).parent not in nextitem.path.parents):
        server.kill()


@pytest.fixture
def vhost(rabbit_of_stages: RabbitServer) -> Iterator[Vhost]:
    """On a server that may be stopped or killed, and whose log can be read."""
    made = rabbit_of_stages.make_vhost()
    yield made
    made.drop()


@pytest.fixture
def open_broker() -> Iterator[Callable[..., AmqpBroker]]:
    """Open a broker that is closed after the test: ``open_broker(url, amqp_relay_s=0.3)``.

    To be asked for behind the place that it is for: else that is cleared while the broker still works there.
    """

    def make(url: str, **options: Any) -> AmqpBroker:
        return AmqpBroker(url, {**PATIENT, **options})

    with opener(make) as opened:
        yield opened


@pytest.fixture
def slow_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    """A hold queue that a busy server is long in making is not taken for one that nobody leads."""
    for module in (hold_queues, front_queues):
        monkeypatch.setattr(module, "_LEADER_S", 10.0 * SCALE)


@pytest.fixture
def proxy(rabbit_server: Rabbit) -> Iterator[FaultyProxy]:
    """A link to the server of all tests that can be troubled."""
    with FaultyProxy(("127.0.0.1", rabbit_server.port)) as made:
        yield made

"""Fixtures for the RabbitMQ tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.consumer import front_queues, hold_queues
from celeriac_conformance.proxy import FaultyProxy
from support.brokers import opener
from support.servers.fixtures import OF_STAGES
from support.servers.rabbit import PATIENT, Rabbit, RabbitServer, Vhost
from support.servers.rabbit_relay import NodeRelay
from support.waiting import SCALE


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Restart `rabbit_of_stages` if it was stopped."""
    server = item.config.stash.get(OF_STAGES, None)
    if server is not None:
        server.start()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Kill `rabbit_of_stages` after the last test in this folder, because its frequent statistics use a lot of CPU."""
    server = item.config.stash.get(OF_STAGES, None)
    if server is not None and (nextitem is None or Path(__file__).parent not in nextitem.path.parents):
        server.kill()


@pytest.fixture
def vhost(rabbit_of_stages: RabbitServer, last_cleanup: ExitStack) -> Vhost:
    """A virtual host on a server that the test may stop or kill, and whose log it can read."""
    new_vhost = rabbit_of_stages.make_vhost()
    last_cleanup.callback(new_vhost.drop)
    return new_vhost


@pytest.fixture
def open_broker() -> Iterator[Callable[..., AmqpBroker]]:
    """Open a broker that is closed after the test: ``open_broker(url, amqp_relay_s=0.3)``."""

    def make(url: str, **options: Any) -> AmqpBroker:
        # Tests watch connections and the server's log, to which keeping the queues would add at arbitrary times.
        return AmqpBroker(url, {**PATIENT, "amqp_keep_queues": False, **options})

    with opener(make) as opened:
        yield opened


@pytest.fixture
def kept_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let workers keep their queues in use, as they do outside tests. A message can then be briefly invisible."""
    monkeypatch.delenv("CELERIAC_AMQP_KEEP_QUEUES")


@pytest.fixture(autouse=True)
def _kept_queues_in_proofs(request: pytest.FixtureRequest) -> None:
    if request.node.get_closest_marker("proof"):
        request.getfixturevalue("kept_queues")


@pytest.fixture
def slow_holds(monkeypatch: pytest.MonkeyPatch) -> None:
    """Extend the leader timeout, so that a queue that a busy server creates slowly does not appear leaderless."""
    for module in (hold_queues, front_queues):
        monkeypatch.setattr(module, "_LEADER_S", 10.0 * SCALE)


@pytest.fixture
def proxy(rabbit_server: Rabbit) -> Iterator[FaultyProxy]:
    """A fault proxy in front of the shared server."""
    with FaultyProxy(("127.0.0.1", rabbit_server.port)) as faulty_proxy:
        yield faulty_proxy


@pytest.fixture
def node(rabbit_server: Rabbit) -> Iterator[NodeRelay]:
    """A proxy in front of the shared server that can behave like a failing node of a cluster."""
    with closing(NodeRelay(rabbit_server.port)) as relay:
        yield relay

"""Servers as fixtures. One plain Redis per test process, one plain RabbitMQ for all; the others are made by the tests
that want them."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest

from support.servers.rabbit import Rabbit, RabbitServer, Vhost, running
from support.servers.redis import ClusterTrio, RedisServer, SentinelTrio
from support.servers.shared import of_all
from support.servers.tls import Authority
from support.servers.vhosts import vhosts_of

OF_STAGES = pytest.StashKey[RabbitServer]()


def plain_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """A plain Redis for this test process. Leave it running and configured as it was."""
    server = RedisServer(tmp_path_factory.mktemp("redis"))
    server.start()
    yield server
    server.kill()


redis_server = pytest.fixture(scope="session", name="redis_server")(plain_redis)


@pytest.fixture
def redis_url(redis_server: RedisServer) -> str:
    """The address of an empty Redis."""
    with redis_server.client() as client:
        client.flushall()
    return redis_server.url()


@pytest.fixture
def make_redis(tmp_path: Path) -> Iterator[Callable[..., RedisServer]]:
    """Start a Redis of one's own: ``make_redis({"appendonly": "yes"}, password="secret")``; ended after the test."""
    made: list[RedisServer] = []

    def make(options: Mapping[str, Any] | None = None, **kwargs: Any) -> RedisServer:
        server = RedisServer(tmp_path / f"redis-{len(made)}", options, **kwargs)
        made.append(server)
        server.start()
        return server

    yield make
    for server in made:
        server.kill()


@pytest.fixture(scope="session")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    """A certificate authority."""
    return Authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture
def sentinels(tmp_path: Path) -> Iterator[SentinelTrio]:
    """A master, its replica and three sentinels.

    Both keep a log on disk: one that was killed comes back with what it had, and when sentinels depose the other one
    too soon, nothing is gone.
    """
    trio = SentinelTrio(tmp_path / "sentinels", {"appendonly": "yes"})
    try:
        trio.start()
        yield trio
    finally:
        trio.stop()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterTrio]:
    """Three masters."""
    trio = ClusterTrio(tmp_path_factory.mktemp("cluster"))
    try:
        trio.start()
        yield trio
    finally:
        trio.stop()


@pytest.fixture(scope="session")
def rabbit_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Rabbit]:
    """A plain RabbitMQ, one for all processes of a test run, and as long as one of them lives. Leave it running and
    configured as it was.

    The one that CELERIAC_TEST_RABBITMQ names, else one is started.
    """
    given = running()
    if given is not None:
        yield given
        # It goes on without us; one of ours ends with all that is in it.
        vhosts_of(given).drop()
        return
    base = tmp_path_factory.getbasetemp()
    folder = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "rabbitmq-of-all"
    with of_all(folder) as server:
        yield server


@pytest.fixture
def rabbit_vhost(rabbit_server: Rabbit, request: pytest.FixtureRequest) -> Iterator[Vhost]:
    """An empty virtual host of this test alone. With the mark `delays`, what delays messages may be there already."""
    with vhosts_of(rabbit_server).lent(request.node.get_closest_marker("delays") is not None) as vhost:
        yield vhost


@pytest.fixture
def rabbit_url(rabbit_vhost: Vhost) -> str:
    """The address of an empty RabbitMQ."""
    return rabbit_vhost.url()


@pytest.fixture
def make_rabbit(tmp_path: Path) -> Iterator[Callable[..., RabbitServer]]:
    """Start a RabbitMQ of one's own, which takes 6 s: ``make_rabbit({"consumer_timeout": 6000})``; ended after the
    test."""
    made: list[RabbitServer] = []

    def make(options: Mapping[str, object] | None = None, **kwargs: Any) -> RabbitServer:
        server = RabbitServer(tmp_path / f"rabbitmq-{len(made)}", options, **kwargs)
        made.append(server)
        server.start()
        return server

    yield make
    for server in made:
        server.kill()


@pytest.fixture(scope="session")
def rabbit_of_stages(tmp_path_factory: pytest.TempPathFactory, pytestconfig: pytest.Config) -> Iterator[RabbitServer]:
    """A RabbitMQ of this test process alone, whose tests may restart it, and which counts five times a second. Each
    leaves it running and configured as it was. It rests while other tests run than those on RabbitMQ."""
    # Quorum queues count at a beat of their own.
    server = RabbitServer(
        tmp_path_factory.mktemp("rabbitmq-of-stages"),
        {"collect_statistics_interval": 200},
        advanced="[{rabbit, [{quorum_tick_interval, 200}]}].",
    )
    pytestconfig.stash[OF_STAGES] = server
    server.start()
    yield server
    server.kill()


# SQLAlchemy is imported only by the tests that use these.


@pytest.fixture(scope="session")
def postgres_server() -> Iterator[Any]:
    """A PostgreSQL for this test process. Leave it running."""
    from support.servers.sql import PostgresServer, memory_folder

    with PostgresServer(parent=memory_folder()) as server:
        yield server


@pytest.fixture
def postgres_url(postgres_server: Any) -> str:
    """The address of an empty PostgreSQL database."""
    return postgres_server.new_database()


@pytest.fixture(scope="session")
def mariadb_server() -> Iterator[Any]:
    """A MariaDB for this test process. Leave it running."""
    from support.servers.sql import MariaDbServer

    with MariaDbServer() as server:
        yield server


@pytest.fixture(scope="session")
def mysql_server() -> Any:
    """A MySQL, which cannot be installed beside MariaDB from the system's packages."""
    from support.servers import catalog
    from support.servers.sql import MySqlServer

    if not catalog.is_installed("mysql"):
        pytest.skip("MySQL is not installed; run scripts/servers install mysql")
    return MySqlServer(catalog.port_of("mysql"))


@pytest.fixture(scope="session")
def pgbouncer_server(postgres_server: Any) -> Iterator[Any]:
    """A PgBouncer in transaction mode in front of `postgres_server`."""
    from support.servers.sql import PgBouncer

    with PgBouncer(postgres_server) as server:
        yield server

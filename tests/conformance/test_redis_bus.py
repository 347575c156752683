import uuid
from pathlib import Path

import pytest

from celeriac.adapters.redis.broker import RedisBroker
from celeriac.adapters.redis.client.connection import RedisConnection
from celeriac_conformance.bus_suite import BusSuite

pytestmark = pytest.mark.slow


class LinksProbe:
    """How often this process waited for a server, over connections that are there when it counts or come later."""

    def __init__(self, monkeypatch):
        self._count = 0
        exchange, send = RedisConnection.exchange, RedisConnection.send

        def counted_exchange(link, *args):
            self._count += 1
            return exchange(link, *args)

        def counted_send(link, *args):
            self._count += 1
            return send(link, *args)

        monkeypatch.setattr(RedisConnection, "exchange", counted_exchange)
        monkeypatch.setattr(RedisConnection, "send", counted_send)

    def count(self):
        return self._count


class TestRedisBus(BusSuite):
    adapter = RedisBroker
    shared = True

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, redis_server):
        cls.server = redis_server

    @pytest.fixture(autouse=True)
    def _patch(self, monkeypatch):
        self.monkeypatch = monkeypatch

    def new_url(self, folder: Path) -> str:
        return f"{self.server.url()}?global_keyprefix={uuid.uuid4().hex}:"

    def cost_probe(self, adapter):
        return LinksProbe(self.monkeypatch)

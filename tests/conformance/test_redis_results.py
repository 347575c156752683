import uuid
from pathlib import Path

import pytest

from celeriac.adapters.redis.backend import RedisBackend
from celeriac_conformance.backend_suite import BackendSuite
from celeriac_conformance.chord_suite import ChordSuite
from celeriac_conformance.kv_suite import KvSuite
from conformance.probes import RedisResultsProbe
from support.untidy.suites import Untidy

pytestmark = pytest.mark.slow


class _Redis(Untidy):
    bad_urls = ("redis://localhost/x", "redis://localhost?no_such=1&global_keyprefx=a", "unix://")
    adapter = RedisBackend

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, redis_server):
        cls.server = redis_server

    def new_url(self, folder: Path) -> str:
        return f"{self.server.url()}?global_keyprefix={uuid.uuid4().hex}:"

    def cost_probe(self, adapter):
        return RedisResultsProbe(adapter)


class TestRedisBackend(_Redis, BackendSuite):
    pass


class TestRedisKv(_Redis, KvSuite):
    pass


class TestRedisChords(_Redis, ChordSuite):
    pass

from contextlib import ExitStack
from pathlib import Path

import pytest

from celeriac.adapters.amqp.client.publisher import AmqpPublisher
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.rpc.backend import RpcBackend
from celeriac.adapters.amqp.rpc.listener import RpcResultListener
from celeriac_conformance.backend_suite import BackendSuite
from support.servers.vhosts import vhosts_of

pytestmark = pytest.mark.slow

_STORES = 6


class RepliesProbe:
    """How often this process waited for a server: commands, batches with their confirms, and messages to itself."""

    def __init__(self, monkeypatch):
        self._count = 0
        for owner, name in (
            (SharedAmqpConnection, "exchange"),
            (AmqpPublisher, "publish"),
            (RpcResultListener, "_send_fence"),
        ):
            self._watch(monkeypatch, owner, name)

    def _watch(self, monkeypatch, owner, name):
        call = getattr(owner, name)

        def counted(*args, **kwargs):
            self._count += 1
            return call(*args, **kwargs)

        monkeypatch.setattr(owner, name, counted)

    def count(self):
        return self._count


class TestRpcBackend(BackendSuite):
    bad_urls = ("rpc://localhost:x/", "rpc://localhost/?heartbeet=1", "rpc://a/x;rpc://b/y")
    adapter = RpcBackend

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, rabbit_server):
        # A store is as fresh as it was when all its objects are closed: each test leaves it so.
        with ExitStack() as lent:
            cls.made = [lent.enter_context(vhosts_of(rabbit_server).lent()) for _ in range(_STORES)]
            cls.turn = 0
            yield

    @pytest.fixture(autouse=True)
    def _patch(self, monkeypatch):
        self.monkeypatch = monkeypatch

    def new_url(self, folder: Path) -> str:
        # But for that of the test itself, which is open all the time.
        urls = ["rpc" + vhost.url().removeprefix("amqp") for vhost in self.made]
        urls = [url for url in urls if url != getattr(self, "url", None)]
        type(self).turn += 1
        return urls[self.turn % len(urls)]

    def cost_probe(self, adapter):
        return RepliesProbe(self.monkeypatch)

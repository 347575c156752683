from contextlib import ExitStack
from pathlib import Path

import pytest

from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac_conformance.bus_suite import BusSuite
from support.servers.vhosts import vhosts_of

pytestmark = pytest.mark.slow

_STORES = 6


class LettersProbe:
    """How often this process asked the server or wrote to it, over connections that are there when it counts or come
    later."""

    def __init__(self, monkeypatch):
        self._count = 0
        for name in ("exchange", "send"):
            self._watch(monkeypatch, name)

    def _watch(self, monkeypatch, name):
        call = getattr(SharedAmqpConnection, name)

        def counted(*args, **kwargs):
            self._count += 1
            return call(*args, **kwargs)

        monkeypatch.setattr(SharedAmqpConnection, name, counted)

    def count(self):
        return self._count


class TestAmqpBus(BusSuite):
    adapter = AmqpBroker
    shared = True

    @pytest.fixture(autouse=True, scope="class")
    @classmethod
    def _server(cls, rabbit_server):
        # A bus keeps nothing, so a store can be used again when its objects are closed.
        with ExitStack() as lent:
            cls.made = [lent.enter_context(vhosts_of(rabbit_server).lent()) for _ in range(_STORES)]
            cls.turn = 0
            yield

    @pytest.fixture(autouse=True)
    def _patch(self, monkeypatch):
        self.monkeypatch = monkeypatch

    def new_url(self, folder: Path) -> str:
        type(self).turn += 1
        return self.made[self.turn % _STORES].url()

    def cost_probe(self, adapter):
        return LettersProbe(self.monkeypatch)

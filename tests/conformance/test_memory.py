from pathlib import Path

import pytest

from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac_conformance.backend_suite import BackendSuite
from celeriac_conformance.broker_suite import BrokerSuite
from celeriac_conformance.bus_suite import BusSuite
from celeriac_conformance.chord_suite import ChordSuite
from celeriac_conformance.kv_suite import KvSuite
from conformance.probes import SqliteProbe

pytestmark = pytest.mark.slow


class _Memory:
    def new_url(self, folder: Path) -> str:
        return f"memory://{folder.name}"

    def cost_probe(self, adapter):
        return SqliteProbe(adapter)


class TestMemoryBroker(_Memory, BrokerSuite):
    adapter = MemoryBroker
    backend_adapter = MemoryBackend


class TestMemoryBackend(_Memory, BackendSuite):
    adapter = MemoryBackend


class TestMemoryBus(_Memory, BusSuite):
    adapter = MemoryBroker


class TestMemoryKv(_Memory, KvSuite):
    adapter = MemoryBackend


class TestMemoryChords(_Memory, ChordSuite):
    adapter = MemoryBackend

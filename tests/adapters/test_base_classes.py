"""The paths of the base classes that systems with fewer features take, tested on the file system."""

import socket
import time
from urllib.request import ProxyHandler, build_opener

import msgspec
import pytest

from adapters import harness
from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.message import Message, Record
from celeriac._core.model.workflows.chords import SIZE_UNKNOWN, ChordHeader, CompletedHeader, HeaderResult
from celeriac.adapters.base.key_value import ExpiringKvStore
from celeriac.adapters.base.kv_chords import PolledChords
from celeriac.adapters.extra.filesystem.backend import FileBackend
from celeriac.adapters.extra.filesystem.broker import FileBroker
from celeriac.adapters.simple.broker import SimpleBroker
from celeriac.adapters.simple.queues import Traits
from celeriac_conformance.proxy import FaultyProxy
from support.brokers import opened
from support.waiting import eventually

pytestmark = pytest.mark.slow

PLAIN_STORE = """
from celeriac.adapters.base.key_value import KeyValueBackend
from celeriac.adapters.base.kv_chords import PolledChords
from celeriac.adapters.extra.filesystem.backend import FileBackend

class Plain(FileBackend):
    _update = KeyValueBackend._update

    def __init__(self, url, options):
        super().__init__(url, options)
        self.chords = PolledChords(self.kv, self.formats)
"""


def test_a_delay_beyond_the_limit_of_the_system_is_never_cut_short(tmp_path):
    for limit_s in (0.0, 0.05):
        broker = FileBroker(f"filesystem://{tmp_path}/{limit_s}", {})
        broker.traits = broker.traits._replace(delay_max_s=limit_s)
        with opened(broker):
            due_at = time.time() + 0.4
            broker.publish([Message("a", "t", "q", b"{}", b"", eta_at=due_at)])
            (got,) = broker.take(["q"], 1, harness.WAIT_S)
            assert time.time() >= due_at
            assert (got.redelivered, got.crashes) == (False, 0)


@pytest.mark.never_rerun
def test_held_countdowns_are_delivered_by_their_time_and_returned_once_at_a_stop(tmp_path):
    broker = FileBroker(f"filesystem://{tmp_path}", {})
    broker.traits = broker.traits._replace(delay_max_s=0.0)
    with opened(broker):
        broker.publish([Message(f"m{n}", "t", "q", b"{}", b"", eta_at=time.time() + 3600) for n in range(25)])
        broker.publish([Message("soon", "t", "q", b"{}", b"", eta_at=time.time() + 0.2)])
        assert [each.message.id for each in broker.take(["q"], 50, harness.WAIT_S)] == ["soon"]
        assert broker.admin.depth(["q"])[0].claimed == 26
    with opened(broker):
        (depth,) = broker.admin.depth(["q"])
        assert (depth.ready + depth.delayed, depth.claimed) == (25, 1)


def test_a_broker_without_a_state_store_says_what_is_missing(tmp_path):
    broker = SimpleBroker("some://", {}, Traits("some", "none"), "some://")
    assert broker.bus is None
    assert "set state_backend" in broker.notices()[0]
    assert not FileBroker(f"filesystem://{tmp_path}", {}).notices()


@pytest.mark.never_rerun
def test_a_polled_chord_is_completed_by_one_task_which_gets_the_results_again(tmp_path):
    with opened(FileBackend(tmp_path.as_uri(), {})) as store:
        chords, parts = (
            PolledChords(store.kv, store.formats),
            [HeaderResult("g", f"t{n}", n, b"%d" % n) for n in range(20)],
        )
        chords.register_chords([ChordHeader("g", 20)])
        assert not any(map(chords.add_result, parts[1:]))
        whole = CompletedHeader(tuple(part.entry for part in parts))
        assert chords.add_result(parts[0]) == whole
        assert [chords.add_result(part) for part in parts[:2]] == [whole, None]
        eventually(lambda: chords.add_result(HeaderResult("g", "t0", 0, b"0", 0.001)) == CompletedHeader(()))
        assert chords.add_result(parts[1]) is None


def test_a_polled_result_sees_a_size_that_arrives_while_it_is_stored(tmp_path):
    class Overtaken(ExpiringKvStore):
        is_first = True

        def set(self, key, value, ttl_s):
            if self.is_first:
                self.is_first = False
                other.register_chords([ChordHeader("g", 2)])
                assert other.add_result(HeaderResult("g", "b", 1, b"b")) is None
            super().set(key, value, ttl_s)

    with opened(FileBackend(tmp_path.as_uri(), {})) as store:
        other = PolledChords(store.kv, store.formats)
        other.register_chords([ChordHeader("g", SIZE_UNKNOWN)])
        chords = PolledChords(Overtaken(store), store.formats)
        assert chords.add_result(HeaderResult("g", "a", 0, b"a")) == CompletedHeader((b"a", b"b"))


def test_workflows_run_on_a_store_without_atomic_operations(tmp_path, monkeypatch):
    (tmp_path / "plain_store.py").write_text(PLAIN_STORE)
    monkeypatch.syspath_prepend(tmp_path)
    tests = harness.StoreEndToEnd()
    tests.system = harness.System("plain", "store", lambda place: {"result_backend": place.folder.as_uri()})
    with tests.stage(tmp_path, override_backends={"file": "plain_store:Plain"}) as stage:
        tests.test_a_killed_worker_loses_nothing_and_its_successor_stores_failures_groups_and_chords(stage)
        tests.generate_a_header(stage)
        tests.repeat_a_task_after_a_late_size(stage)


def test_cleanup_deletes_expired_results_and_keys_and_nothing_else(tmp_path):
    with opened(FileBackend(tmp_path.as_uri(), {"result_expires_s": 0.05})) as store:
        store.kv.set("short", b"1", 0.05)
        store.kv.set("kept", b"2", None)
        store.write([Record("a", "SUCCESS", b"1")])
        (tmp_path / "celery.conf").write_text("not ours")
        eventually(lambda: store.read(["a"]) == [None])
        store.cleanup()
        assert sorted(path.name for path in tmp_path.glob("c*")) == ["celeriac-kv-kept", "celery.conf"]


@pytest.mark.never_rerun
def test_a_send_that_failed_may_be_repeated_only_if_it_never_reached_the_server(tmp_path):
    class Relayed(FileBroker):
        def _send(self, queue, messages):
            build_opener(ProxyHandler({})).open(f"http://{proxy.host}:{proxy.port}/", messages[0].data, timeout=0.1)

    with socket.create_server(("127.0.0.1", 0)) as silent, FaultyProxy(silent.getsockname()) as proxy:
        for maybe_sent in (True, False):
            with opened(Relayed(f"filesystem://{tmp_path}", {})) as broker, pytest.raises(BrokerUnavailable) as caught:
                broker.publish([Message("a", "t", "q", b"{}", b"")])
            assert caught.value.maybe_sent is maybe_sent
            proxy.refuse()


def test_a_broadcast_that_is_being_written_is_awaited_after_the_state_store_was_emptied(tmp_path):
    with opened(FileBroker(f"filesystem://{tmp_path}", {"state": f"sqlite:///{tmp_path}/state.db"})) as broker:
        store = broker.bus._store
        counter = store.key("bus", "events")
        subscription = broker.bus.subscribe(["news/all"])

        # Publishers have died between taking their numbers and writing, so the subscriber skips those after a wait.
        with store.session() as kv:
            kv.incr(counter, 5, None)
        broker.bus.publish_topic("news/all", b"old")
        assert subscription.receive(harness.WAIT_S) == [("news/all", b"old")]

        # The log starts again. The subscriber looks when the first publisher has its number, but has not written yet.
        with store.session() as kv:
            kv.incr(counter, -5, None)
        assert not subscription.receive(0)
        with store.session() as kv:
            kv.set(store.key("events", "1"), msgspec.msgpack.encode((1, "news/all", b"new")), 60)

        assert subscription.receive(0) == [("news/all", b"new")]

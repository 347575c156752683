"""Concurrent senders share requests, and each gets only its own outcome."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from celeriac._core.model.errors import BrokerRejected, BrokerUnavailable
from celeriac._core.model.message import Message
from celeriac.adapters.redis import sends
from support.forking import in_child
from support.interrupts import interrupted_everywhere
from support.reruns import never_rerun
from support.waiting import eventually, limit_s

pytestmark = pytest.mark.slow


def message(name, queue="q", body=b"[]", **fields):
    return Message(name, "t", queue, json.dumps({"id": name, "task": "t"}).encode(), body, **fields)


def popped(outside, queue="q"):
    """Empty a list from the end that Celery's workers read, and return the ids."""
    return [json.loads(raw)["headers"]["id"] for raw in outside.rpop(queue, 1000) or ()]


@pytest.fixture
def far(open_broker, proxy):
    broker = open_broker(f"redis://127.0.0.1:{proxy.port}/0", timeout_s=limit_s(5.0))
    broker.publish([message("warm", "other")])
    return broker


@pytest.fixture
def together(far, proxy):
    """Return a function that makes calls wait in order behind an unanswered request, and returns their errors."""
    waiting = far._publisher._writer.queue._sends

    def run(*calls, meanwhile=proxy.heal):
        with ThreadPoolExecutor(len(calls) + 1) as threads:
            trips = far._shared.conn.trips
            for pair in proxy.pairs:
                pair.stall("to_client")
            threads.submit(far.publish, [message("ahead", "other")])
            eventually(lambda: far._shared.conn.trips > trips)
            futures = []
            for call in calls:
                futures.append(threads.submit(call if callable(call) else partial(far.publish, call)))
                eventually(lambda: sum(send.wakeup is not None for send in list(waiting)) == len(futures))
            meanwhile()
            return [future.exception() for future in futures]

    return run


@pytest.mark.parametrize("fields", [{}, {"priority": "high"}])
def test_waiting_senders_share_one_request_and_keep_their_order(far, together, outside, fields):
    names = [f"m{number}" for number in range(8)]
    together([message("declares", **fields)])
    popped(outside)
    trips = far._shared.conn.trips
    assert together(*([message(name, **fields)] for name in names)) == [None] * 8
    assert far._shared.conn.trips - trips == 2
    assert popped(outside) == names


@pytest.mark.parametrize("neighbour", [{}, {"priority": "high"}])
@pytest.mark.parametrize(
    ("queue", "broken_key"), [("bad", "bad"), ("bad", "_kombu.binding.bad"), ("unacked", "nothing")]
)
def test_a_refused_send_fails_alone_and_stores_nothing(together, outside, queue, broken_key, neighbour):
    outside.set(broken_key, "not a list or set")
    first, refused, last = together(
        [message("a", **neighbour)], [message("with it"), message("bad", queue)], [message("b")]
    )
    assert (first, last) == (None, None)
    assert isinstance(refused, BrokerRejected)
    assert popped(outside) == ["a", "b"]


def test_the_neighbours_of_a_refused_send_are_never_taken_back(together, outside):
    outside.set("bad", "not a list")
    outside.config_resetstat()
    together([message("a")], [message("bad", "bad")])
    assert "cmdstat_lrem" not in outside.info("commandstats")  # a worker could have taken the message already


def test_a_large_send_neither_waits_for_the_others_nor_fails_them(far, together, proxy, outside):
    def send_large_ones():
        far.publish([message("large", body=bytes(300_000))])
        with pytest.raises((BrokerRejected, BrokerUnavailable)):
            far.publish([message("too large", body=bytes(2_000_000))])
        proxy.heal()

    before = outside.config_get("proto-max-bulk-len")["proto-max-bulk-len"]
    outside.config_set("proto-max-bulk-len", "1mb")
    try:
        assert together([message("a")], [message("b")], meanwhile=send_large_ones) == [None, None]
    finally:
        outside.config_set("proto-max-bulk-len", before)
    assert popped(outside) == ["large", "a", "b"]


def test_each_sender_gets_an_error_of_its_own_while_the_server_is_full(together, outside, proxy):
    def fill():
        eventually(lambda: outside.llen("other") == 2)
        outside.config_set("maxmemory", 1)
        proxy.heal()

    try:
        first, second = together([message("a")], [message("b")], meanwhile=fill)
    finally:
        outside.config_set("maxmemory", 0)
    assert isinstance(first, BrokerUnavailable)
    assert (type(second), str(second)) == (type(first), str(first))
    assert first is not second
    assert popped(outside) == []


@pytest.mark.never_rerun
def test_a_forked_child_neither_waits_for_its_parents_sends_nor_repeats_them(far, together, proxy, outside):
    def fork():
        assert in_child(lambda: far.publish([message("child")])) == "None"
        proxy.heal()

    assert together([message("a")], [message("b")], meanwhile=fork) == [None, None]
    assert popped(outside) == ["child", "a", "b"]


@pytest.mark.never_rerun
def test_the_others_are_stored_once_wherever_the_leader_is_interrupted(far, together, outside, monkeypatch):
    monkeypatch.setattr(sends, "_RECHECK_S", 0.05)

    def interrupted_at(line_number):
        lines = itertools.count()

        def trace(frame, event, _argument):
            if event == "line" and next(lines) == line_number:
                raise KeyboardInterrupt
            return trace

        def in_request(frame, _event, _argument):
            is_ours = frame.f_code.co_filename.endswith(("writer.py", "sends.py", "transport.py"))
            is_busy = frame.f_code.co_name in {"_lead", "_store", "_make_request", "_send", "plan", "judge", "_fill"}
            return trace if is_ours and is_busy else None

        sys.settrace(in_request)
        try:
            far.publish([message("leader")])
        finally:
            sys.settrace(None)

    interrupts = 0
    for line_number in range(120):
        error, *others = together(partial(interrupted_at, line_number), [message("a")], [message("b")])
        assert others == [None, None]
        assert popped(outside) in (["a", "b"], ["leader", "a", "b"]), line_number
        interrupts += isinstance(error, KeyboardInterrupt)
        far.publish([message("reconnects", "other")])
    assert interrupts > 30


def test_a_send_that_is_interrupted_anywhere_does_not_block_later_ones(far, outside):
    interrupted, later = (partial(far.publish, [message(queue, queue)]) for queue in ("other", "q"))
    places = interrupted_everywhere(interrupted, later)
    assert len(popped(outside)) == places > 30


GREENLETS = """
from gevent import monkey
monkey.patch_all()
import gevent, json, sys
from celeriac import Celeriac
app = Celeriac(broker=sys.argv[1])
sent = []
def send(sender):
    for number in range(20):
        with gevent.Timeout(0.001 * number if sender < 4 else None, False):
            sent.append(app.send_task("t", queue="q").id)
app.send_task("t", queue="other")
gevent.joinall([gevent.spawn(send, sender) for sender in range(16)], raise_error=True)
print(json.dumps(sent))
"""


def test_the_timeout_of_a_greenlet_ends_only_its_own_send(proxy, outside):
    pytest.importorskip("gevent")
    proxy.delay(0.002)
    command = [sys.executable, "-c", GREENLETS, f"redis://127.0.0.1:{proxy.port}/0"]
    sent = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True, timeout=limit_s(60.0)).stdout)
    stored = popped(outside)
    with never_rerun():
        assert len(stored) == len(set(stored))
    assert set(sent) <= set(stored)
    assert 12 * 20 <= len(sent) < 16 * 20

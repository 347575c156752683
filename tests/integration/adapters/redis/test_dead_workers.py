"""Processes that use Redis as a broker are killed: what they had comes back, and soon."""

from __future__ import annotations

import os
import signal
import time
from functools import partial

import pytest

from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac.adapters.redis import sweep
from celeriac.adapters.redis.broker import RedisBroker
from celeriac_conformance.client_program import AdapterSpec
from celeriac_conformance.clients import ClientProcess, adapter_path, growing_durations, scale
from support.waiting import eventually

pytestmark = pytest.mark.slow

LEASE_S = 0.8
LONG_S = 30.0
RETURN_S = 2.0
"""After the end of its lease a dead worker's work is back within this."""


@pytest.fixture
def opened(open_broker):
    """Of those who live: they keep what they have, however slow the machine is.

    Start the clients first. A broker that has not swept for half its lease assumes an outage, and waits a whole lease.
    """
    return partial(open_broker, lease_s=LONG_S)


@pytest.fixture
def client(redis_url):
    made = []

    def make():
        site = AdapterSpec(adapter_path(RedisBroker), redis_url, {"lease_s": LEASE_S * scale()})
        made.append(ClientProcess(site).ready())
        return made[-1]

    yield make
    for one in made:
        one.close()


def message(name, **fields):
    return Message(name, "t", "q", b"{}", b"[]", **fields)


def gathered(broker, count, within_s=LEASE_S + RETURN_S):
    """What comes within the bound, as a node looks for it, which renews its own lease."""
    got = []

    def all_there():
        broker.extend([], LONG_S)
        broker.sweep()
        got.extend(broker.take(["q"], 100, 0.0))
        return len(got) >= count

    eventually(all_there, within_s, f"{count} messages are back")
    return got


@pytest.mark.never_rerun
def test_messages_handed_to_a_blocked_consumer_survive_its_kill(opened, client):
    worker = client()
    broker = opened()
    worker.ask("take", ["q"], 10, 20.0)
    # It waits now, or it finds the messages at once: both must hold.
    time.sleep(0.2 * scale())
    worker.signal(signal.SIGSTOP)
    broker.publish([message(f"m{number}") for number in range(5)])
    worker.kill()
    got = gathered(broker, 5)
    assert sorted(each.message.id for each in got) == [f"m{number}" for number in range(5)]


@pytest.mark.never_rerun
def test_only_the_running_message_of_a_killed_worker_counts_a_crash(opened, client):
    worker = client()
    broker = opened()
    broker.publish([message("ran"), message("waited")])
    held = {each.message.id: each.receipt for each in worker.call("take", ["q"], 10, 2.0)}
    worker.call("report_running", [held["ran"].key])
    worker.kill()
    got = {each.message.id: (each.crashes, each.redelivered) for each in gathered(broker, 2)}
    assert got == {"ran": (1, True), "waited": (0, True)}


@pytest.mark.never_rerun
@pytest.mark.proof
def test_claims_of_a_killed_janitor_are_recovered_within_the_usual_time(opened, client):
    worker = client()
    worker.call("sweep")
    broker = opened()
    broker.publish([message("a")])
    assert worker.call("take", ["q"], 1, 2.0)
    worker.kill()
    began = time.monotonic()
    gathered(broker, 1)
    assert time.monotonic() - began <= (LEASE_S + RETURN_S) * scale()


@pytest.mark.never_rerun
def test_all_claims_of_several_killed_workers_are_recovered(opened, client):
    workers = [client() for _ in range(3)]
    broker = opened()
    names = [f"m{number:03}" for number in range(300)]
    broker.publish([message(name) for name in names])
    for worker in workers:
        assert worker.call("take", ["q"], 80, 2.0)
    for worker in workers:
        worker.kill()
    got = gathered(broker, 300)
    assert sorted(each.message.id for each in got) == names
    assert not broker.settle([Settlement(each.receipt, Ack()) for each in got]).stale


def test_only_one_of_many_workers_sweeps_and_the_others_send_few_commands(opened, redis_server, monkeypatch):
    for name in ("_TERM_EXTRA_S", "_TAKEOVER_PAUSE_MIN_S"):
        monkeypatch.setattr(sweep, name, LONG_S)  # longer than all of this takes
    brokers = [opened() for _ in range(12)]
    for broker in brokers:
        broker.sweep()
    with redis_server.client() as redis:
        redis.config_resetstat()
        for _ in range(20):
            for broker in brokers[1:]:
                broker.sweep()
        calls = redis.info("commandstats").get("cmdstat_evalsha", {"calls": 0})["calls"]
    assert calls <= 2 * len(brokers)


def test_a_delayed_message_is_delivered_when_only_one_sweeping_worker_runs(opened):
    broker = opened()
    for delay_s in growing_durations(0.3, "a message is published and looked at"):
        due_at = time.time() + delay_s
        broker.publish([message("later", eta_at=due_at)])
        early = broker.take(["q"], 1, 0.0)
        if time.time() < due_at:
            assert not early
            got = gathered(broker, 1, delay_s + RETURN_S)
            assert got[0].message.id == "later"
            assert not got[0].redelivered, "waiting for its time is no delivery"
            break
        early = early or gathered(broker, 1)
        broker.settle([Settlement(each.receipt, Ack()) for each in early])


def test_a_child_that_is_forked_amid_a_sweep_can_sweep(opened):
    broker = opened()
    broker.sweep()
    janitor = broker._janitor
    janitor._busy.acquire()
    reading, writing = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.write(writing, repr((broker.sweep(), janitor.is_janitor)).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as answer:
        assert answer.read() == "(0, True)"
    os.waitpid(pid, 0)
    janitor._busy.release()


def test_a_full_server_refuses_publishes_and_can_be_drained(make_redis):
    server = make_redis({"maxmemory": "4mb", "maxmemory-policy": "noeviction"})
    broker = RedisBroker(server.url(), {"lease_s": 30.0})
    broker.open()
    sent = 0
    with pytest.raises(BrokerUnavailable, match="maxmemory"):
        while sent < 10_000:
            broker.publish([message(f"m{sent}", reply_to="x" * 5000)])
            sent += 1
    done = 0
    while got := broker.take(["q"], 20, 0.0):
        assert not broker.settle([Settlement(each.receipt, Ack()) for each in got]).stale
        done += len(got)
    assert done == sent > 100
    broker.publish([message("again")])
    broker.close()

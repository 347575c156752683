"""Claims, counts, scans and changes stop at a number of bytes, wherever the large messages wait."""

from __future__ import annotations

import os
import time
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac._core.model.ports.backlog import Change
from celeriac.adapters.base.backlog import REQUEST_BYTES_MAX
from support.waiting import eventually

pytestmark = pytest.mark.slow

LARGE = os.urandom(150_000).hex().encode()
IDS = [f"m{number:03}" for number in range(80)]
SMALL_COUNT = 40
READ_MAX = REQUEST_BYTES_MAX + len(LARGE)
LIMIT_LANE = "limit::t:e8d36afbc00cd8fb34c377f0da60b01f"


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def broker(request, tmp_path):
    name = request.param
    url = f"sqlite:///{tmp_path}/queue.db" if name == "sqlite" else request.getfixturevalue(f"{name}_url")
    with Celeriac("large", broker=url, set_as_current=False) as app, closing(app._celeriac.make_broker()) as opened:
        opened.open()
        yield opened


def publish(broker, **fields):
    """Publish small messages, and then large ones."""
    for number, task_id in enumerate(IDS):
        broker.publish([Message(task_id, "t", "q", b"{}", b"[]" if number < SMALL_COUNT else LARGE, **fields)])


def ids_of(views):
    return [view.message.id for view in views]


def body_bytes(views):
    return sum(len(view.message.body) for view in views)


@pytest.mark.parametrize("delay_s", [None, 2])
def test_a_claim_stops_at_large_messages_behind_small_ones(broker, delay_s):
    publish(broker, eta_at=delay_s and time.time() + delay_s)
    claimed = []

    def has_claimed_all():
        # The bound is that of one request. A call that waits may return the replies to two.
        deliveries = broker.take(["q"], 500, 0)
        assert body_bytes(deliveries) <= READ_MAX
        broker.settle([Settlement(each.receipt, Ack()) for each in deliveries])
        claimed.extend(ids_of(deliveries))
        return len(claimed) >= len(IDS)

    eventually(has_claimed_all)
    assert sorted(claimed) == IDS
    assert delay_s or claimed == IDS


@pytest.mark.parametrize("place", ["plain", "lane", "delayed", "set aside"])
def test_scans_listings_and_changes_reach_every_large_message(broker, place):
    is_delayed = place in {"delayed", "set aside"}
    publish(broker, lane="a" if place == "lane" else "", eta_at=time.time() + 3600 if is_delayed else None)
    for _ in range(20 if place == "set aside" else 0):  # on Redis, claims move delayed messages out of the list
        assert not broker.take(["q"], 500, 0)

    scanned = []
    cursor = None
    while True:
        page = broker.backlog.scan("q", None, cursor, 500)
        assert body_bytes(page.messages) <= READ_MAX
        scanned += ids_of(page.messages)
        if (cursor := page.cursor) is None:
            break
    assert scanned == IDS
    assert sorted(ids_of(broker.admin.peek("q", 500))) == IDS

    deleted = []
    change = Change(lambda view: "delete" if view.message.id in IDS[::2] else "keep")
    while True:
        page = broker.backlog.change("q", None, cursor, 500, change)
        deleted += ids_of(page.messages)
        if (cursor := page.cursor) is None:
            break
    assert deleted == IDS[::2]
    assert sorted(ids_of(broker.admin.peek("q", 500))) == IDS[1::2]


def test_one_change_reaches_a_delayed_message_behind_large_ones(broker):
    publish(broker, eta_at=time.time() + 3600)
    change = Change(lambda view: "delete" if view.message.id == IDS[-1] else "keep")
    pages = [
        broker.backlog.change(queue, "delayed", at, 500, change) for queue, at in broker.backlog.seek_delayed(IDS[-1:])
    ]
    assert [task_id for page in pages for task_id in ids_of(page.messages)] == IDS[-1:]


def test_a_count_reads_only_some_lanes_of_large_messages_and_a_listing_reaches_all(broker):
    for task_id in IDS:
        broker.publish([Message(task_id, "t", "q", b"{}", LARGE, lane=task_id)])

    total, lanes = broker.lanes.count_lanes("q", len(IDS))
    assert total == len(IDS)
    assert 10 < len(lanes) < len(IDS)
    assert [lane.first.message.id for lane in lanes] == [lane.name for lane in lanes]

    listed = broker.lanes.largest_lanes("q", len(IDS))
    assert {lane.name: lane.first.message.id for lane in listed} == {task_id: task_id for task_id in IDS}


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
@pytest.mark.parametrize("state", ["ready", "delayed"])
def test_a_count_of_large_messages_on_redis_says_that_it_is_an_estimate(broker, state):
    publish(broker, eta_at=time.time() + 3600 if state == "delayed" else None)
    (depth,) = broker.admin.depth(["q"])
    assert depth.is_estimate
    assert getattr(depth, state) == depth.ready + depth.delayed == len(IDS)


@pytest.mark.parametrize("broker", ["redis"], indirect=True)
def test_redis_lists_only_some_large_calls_that_wait_for_a_limit_and_keeps_all_in_order(broker):
    for task_id in IDS:
        broker.publish([Message(task_id, "t", "q", b"{}", LARGE, lane=LIMIT_LANE)])
    claimed = list(broker.take(["q"], 1, 0))

    broker.lanes.list_backlog(["q"], 10)
    listed = broker.lanes.listed("q", len(IDS))
    assert 1 < len(listed) < len(IDS) / 4

    eventually(lambda: claimed.extend(broker.take(["q"], 500, 0.1)) or len(claimed) >= len(IDS))
    assert ids_of(claimed) == IDS

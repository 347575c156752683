"""After the last worker has stopped, a queue's list is empty only if no work is left for another."""

from __future__ import annotations

import time

import pytest

from celeriac import Celeriac, durable
from celeriac._core.limits.lanes import limit_lane, pause_lane
from celeriac._core.model.message import Ack, Message, Settlement
from celeriac.testing import start_worker
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

LATER_AT = time.time() + 86400
ORDERED = {"lane": "a", "ordered": True}
WORK = {
    "countdown": {"eta_at": LATER_AT},
    "low countdown": {"eta_at": LATER_AT, "priority": "low"},
    "fair countdown": {"eta_at": LATER_AT, "lane": "a"},
    "ordered countdown": {"eta_at": LATER_AT, **ORDERED},
    "ordered": ORDERED,
    "keyed limit": {"lane": limit_lane("t", "key")},
    "limit": {"lane": limit_lane("t", "")},
    "once paused": {"lane": pause_lane("t")},
}


@pytest.fixture
def app(redis_url):
    with Celeriac("scaled", broker=redis_url, set_as_current=False) as app:
        app.task(name="t", shared=False)(lambda: None)
        yield app


def message(task_id, **fields):
    return Message(task_id, "t", "q", b"{}", b"[]", **fields)


@pytest.mark.parametrize("kind", WORK)
def test_the_list_shows_work_unless_it_is_paused(app, open_broker, outside, kind):
    call = message("one", **WORK[kind])
    queues = app.operations.queues
    sender = open_broker()

    def length_after_stop():
        consumer = open_broker()
        consumer.advertise_work_at_close(app._celeriac.needs_worker)
        consumer.lanes.skip_lanes(frozenset([call.lane or "other"]))
        assert not consumer.take(["q"], 9, 0)
        consumer.close()
        return outside.llen("q")

    sender.publish([call])
    assert [length_after_stop(), length_after_stop()] == [1, 1]
    if call.lane:
        sender.lanes.pause_lanes("q", [call.lane], "label")
        assert length_after_stop() == 0
        sender.lanes.resume_lanes("q", [call.lane])
    queues.pause_task("t")
    assert length_after_stop() == 0
    queues.pause("q")
    queues.resume_task("t")
    assert length_after_stop() == 0
    queues.resume("q")
    assert outside.llen("q") == 1
    assert sender.admin.purge("q") == 1
    assert length_after_stop() == 0


@pytest.mark.parametrize("fields", [ORDERED, {"lane": "a"}, {"priority": "low"}])
def test_the_placeholder_is_not_counted_listed_or_delivered(app, open_broker, outside, fields):
    broker = open_broker()
    ids = ["first", "second"]
    broker.publish([message(task_id, **fields) for task_id in ids])
    app.operations.queues.resume_task("t")
    assert (outside.llen("q"), broker.admin.depth(["q"])[0].ready) == (1, 2)
    for views in (broker.admin.peek("q", 9), broker.transfer().messages(), app.operations.queues.search("q").tasks):
        assert [view.message.id for view in views] == ids
    assert [view.message.id for view in broker.backlog.fronts("q")] == ["first"]
    for task_id in ids:
        (delivery,) = broker.take(["q"], 1, 0)
        assert (delivery.message.id, delivery.receipt.attempt) == (task_id, 1)
        broker.settle([Settlement(delivery.receipt, Ack())])
    assert (list(broker.take(["q"], 1, 0)), outside.llen("q")) == ([], 0)


def test_a_worker_leaves_a_placeholder_for_retries_and_timers_but_not_for_ended_tasks(app, outside):
    @app.task(bind=True, shared=False)
    def retrying(self):
        raise self.retry(countdown=3600)

    @app.task(durable=True, shared=False)
    def waiting():
        return durable.wait_for("go")

    tasks = {"retry": retrying, "revoked": retrying, "timer": waiting, "ended": waiting}
    with start_worker(app, queues=list(tasks), perform_ping_check=False):
        results = {queue: task.apply_async(queue=queue) for queue, task in tasks.items()}
        eventually(lambda: all(outside.zcard(f"celeriac:1:due:{queue}") for queue in tasks))
        results["revoked"].revoke()
        results["ended"].notify("go", 1)
        assert results["ended"].get(WAIT_S) == 1
    assert {queue: outside.llen(queue) for queue in tasks} == {"retry": 1, "revoked": 0, "timer": 1, "ended": 0}


@pytest.mark.parametrize("options", [{}, {"countdown": 86400}, {"order_key": {"account": 1}}], ids=str)
def test_the_list_shows_no_work_for_a_paused_bundle_until_it_is_resumed(app, outside, options):
    with app.bundle("campaign") as bundle:
        app.send_task("t", queue="q", **options)
    bundle.pause()
    with start_worker(app, queues=["q"], perform_ping_check=False):
        app.send_task("t", queue="q")
        eventually(lambda: not any(each.ready or each.running for each in app.operations.queues.list("q", exact=True)))
    assert outside.llen("q") == 0

    bundle.resume()
    assert outside.llen("q") == 1

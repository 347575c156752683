"""What an operator sees of lanes: the longest ones, and why a task in one waits."""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac._core.model.message import Ack, Bury, ErrorSummary, Requeue, Settlement
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.operations import FailureFilter, InvalidArgument, WaitingFilter
from celeriac.operations.bulk import PAGE_SIZE
from support.console import serving
from support.deploy import url_of
from support.memory_app import plain_environment

pytestmark = [pytest.mark.slow, pytest.mark.one_store]

__all__ = ["plain_environment"]


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def app(request, tmp_path) -> Iterator[Celeriac]:
    with Celeriac("lanes", broker=url_of(request, request.param, tmp_path)) as app:
        app.conf.worker_enable_remote_control = False  # so that the lack of a worker is not the reason
        app.conf.task_hidden_arguments = ["token"]
        for name, options in {
            "export": {"fair_by": "key"},
            "post": {"ordered_by": "key"},
            "sync": {"limit_by": "key", "max_concurrency": 1},
            "plain": {},
        }.items():
            app.task(name=name, shared=False, **options)(lambda key, token="": None)
        yield app


def send(app: Celeriac, name: str, key: str, count: int) -> list[str]:
    return [app.tasks[name].delay(key, token="s3cret").id for _ in range(count)]


def test_the_longest_lanes_are_listed_with_their_first_tasks(app, capsys):
    exports, _, posts = send(app, "export", "acme", 3), send(app, "export", "globex", 1), send(app, "post", "acme", 2)
    send(app, "plain", "acme", 5)
    expected = [(3, False, exports[0]), (2, True, posts[0])]

    lanes = app.operations.queues.keys("celery", limit=2)
    assert [(lane.waiting, lane.is_ordered, lane.first.message.id) for lane in lanes] == expected
    assert main(["queues", "keys", "celery", "--json"], app=app) == 0
    with serving(console_app(app)) as client:
        page = client.get("/api/queues/keys?queue=celery").json()["keys"]
    for rows in (json.loads(capsys.readouterr().out), page):
        assert [(row["waiting"], row["is_ordered"], row["first"]["id"]) for row in rows[:2]] == expected
        assert [row["key"] for row in rows] == ["key=acme", "key=acme", "key=globex"]
        assert "s3cret" not in json.dumps(rows)
    assert main(["queues", "keys", "celery"], app=app) == 0
    shown = capsys.readouterr().out
    assert "export('acme'" in shown
    assert exports[0] in shown
    with pytest.raises(InvalidArgument, match="limit"):
        app.operations.queues.keys("celery", limit=0)


@pytest.mark.parametrize("app", ["redis"], indirect=True)
def test_a_call_in_a_short_lane_is_found_beside_a_long_lane(app):
    app.tasks["export"].delay_many([("large",)] * 4000)
    ids = [task_id for key in "abcdef" for task_id in send(app, "export", key, 2)]

    with closing(app._celeriac.make_broker()) as broker:
        broker.open()
        cursors = [broker.backlog.seek("celery", "ready", task_id) for task_id in ids]
        assert None not in cursors
        assert [broker.backlog.scan("celery", None, cursor, 1).messages[0].message.id for cursor in cursors] == ids


def test_why_names_the_lane_of_a_fair_or_limited_task(app):
    fair, limited = (app.operations.tasks.why(send(app, name, "acme", 3)[-1]) for name in ("export", "sync"))
    assert fair.kind == "queued"
    assert "in a line of 3 calls with key=acme, which takes turns" in fair.text
    assert limited.kind == "queued"  # no call has its permit
    assert "in a line of 3 calls with its key" in limited.text


@pytest.mark.parametrize(
    ("verdict", "kind", "text"),
    [
        (None, "in_order", "is running, or claimed by a worker"),
        (Requeue(3600, crashed=True), "in_order", "is delayed until"),
        (Bury("unknown task", parked=True), "unknown_task", "is parked"),
    ],
)
def test_why_names_the_task_that_holds_up_an_ordered_lane(app, capsys, verdict, kind, text):
    first, _, last = send(app, "post", "acme", 3)
    with closing(app._celeriac.make_broker()) as broker:
        broker.open()
        (held,) = broker.take(["celery"], 10, 0)
        if verdict is not None:
            broker.settle([Settlement(held.receipt, verdict)])
        found = app.operations.tasks.describe(last)
        assert (found.state, found.why.kind, found.why.first_id) == ("QUEUED", kind, first)
        assert f"the first of them, post, {text}" in found.why.text
        assert main(["why", last, "--json"], app=app) == 0
        assert json.loads(capsys.readouterr().out)["first_of_key"] == first


@pytest.fixture
def broker(app):
    with closing(app._celeriac.make_broker()) as made:
        made.open()
        yield made


def delay_first(broker) -> None:
    (held,) = broker.take(["celery"], 10, 0)
    broker.settle([Settlement(held.receipt, Requeue(3600))])


def test_a_revoked_task_does_not_hold_up_its_lane_until_it_is_due(app, broker):
    first, second = send(app, "post", "acme", 2)
    delay_first(broker)
    app.control.revoke(second)
    assert not broker.take(["celery"], 10, 0)
    app.control.revoke(first)
    assert [(each.message.id, each.cancelled) for each in broker.take(["celery"], 10, 0)] == [(first, True)]


@pytest.mark.parametrize("by_ids", [False, True])
def test_no_task_of_a_locked_lane_starts_while_the_lane_is_deleted(app, broker, by_ids):
    with app.batch():
        ids = send(app, "post", "acme", 3 if by_ids else PAGE_SIZE + 3)
    delay_first(broker)
    action = app.operations.queues.deleting("celery", ids if by_ids else WaitingFilter())
    assert action.preview().count == len(ids)
    cursor, count = action.start(), 0
    while cursor is not None:
        report = action.run_page(cursor)
        cursor, count = report.cursor, count + report.count
        assert not broker.take(["celery"], 10, 0)
    assert count == len(ids)
    assert not app.operations.queues.keys("celery")


def test_an_ordered_lane_is_moved_only_out_of_a_paused_queue(app, broker):
    queues, (first, *_) = app.operations.queues, send(app, "post", "acme", 3)
    delay_first(broker)
    send(app, "export", "acme", 1)
    report = queues.moving("celery", WaitingFilter(), to="slow").run()
    assert report.count == 1
    assert [count for text, count in report.warnings.items() if "Pause the queue" in text] == [3]
    queues.pause("celery")
    assert queues.moving("celery", WaitingFilter(), to="slow").run().count == 3
    (lane,) = queues.keys("slow", limit=1)
    assert (lane.waiting, lane.first.message.id) == (3, first)


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_flattening_needs_redis(app, capsys):
    send(app, "sync", "acme", 1)
    assert main(["queues", "flatten", "celery", "--yes"], app=app) != 0
    assert "only on Redis" in capsys.readouterr().err


@pytest.mark.parametrize("app", ["redis"], indirect=True)
def test_a_flattened_queue_has_the_same_tasks_and_no_lanes(app):
    plain, synced, posts = send(app, "plain", "acme", 2), send(app, "sync", "acme", 600), send(app, "post", "acme", 3)
    app.tasks["sync"].apply_async(["acme"], countdown=3600)

    assert main(["queues", "flatten", "celery", "--yes"], app=app) == 0

    assert app.operations.queues.keys("celery") == []
    with closing(app._celeriac.make_broker()) as broker:
        broker.open()
        taken = [one.message for _ in range(3) for one in broker.take(["celery"], 500, 0)]
        (delayed,) = broker.admin.peek("celery", 5, "delayed")
    assert not any(message.lane for message in (*taken, delayed.message))
    assert len(taken) == 605
    for ids in (plain, synced, posts):
        assert [message.id for message in taken if message.id in ids] == ids


@pytest.mark.parametrize("by_ids", [False, True])
def test_the_failures_of_a_key_are_retried_in_sending_order_whatever_their_errors(app, broker, by_ids):
    ids = send(app, "post", "acme", 3)
    with app.batch():
        others = [app.tasks["post"].delay(number).id for number in range(PAGE_SIZE)]
    ids += send(app, "post", "acme", 3)
    errors = itertools.cycle([ErrorSummary("TimeoutError", ""), ErrorSummary("OSError", ""), ErrorSummary("A", "")])
    while held := broker.take(["celery"], 1000, 0):
        broker.settle([Settlement(each.receipt, Bury("", failed=True, error=next(errors))) for each in held])
    selection = [*reversed(ids[3:]), *others, *ids[:3]] if by_ids else FailureFilter()
    assert app.operations.failures.retry(selection).count == PAGE_SIZE + 6
    found = []
    while held := broker.take(["celery"], 1000, 0):
        found += [each.message.id for each in held if each.message.id in ids]
        broker.settle([Settlement(each.receipt, Ack()) for each in held])
    assert found == ids


def test_a_delayed_task_does_not_wait_under_its_fair_key(app):
    app.tasks["export"].apply_async(("acme",), countdown=3600)
    assert app.operations.queues.keys("celery") == []

    send(app, "export", "acme", 1)
    assert [key.waiting for key in app.operations.queues.keys("celery")] == [1]

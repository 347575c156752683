"""Debounced tasks, with the sandbox as the worker."""

from __future__ import annotations

import asyncio
import itertools
import logging
from contextlib import suppress
from datetime import datetime, timedelta, timezone

import pytest

from celeriac import Celeriac, Task, chain, chord, group
from celeriac._core.model.marks.ticks import TICK_HEADER
from celeriac.cli import main
from celeriac.exceptions import BackendUnavailable, ImproperlyConfigured, TaskRevokedError
from celeriac.operations import FailureFilter, WaitingFilter
from celeriac.testing import Sandbox
from support.ways import add_helper_tasks, clock_off_by, in_batch, in_chain, in_transaction

FAR_AHEAD = datetime(2100, 1, 1, tzinfo=timezone.utc)
BY_ROUTE = {"headers": {"priority": "low, by a route"}}


@pytest.fixture
def app(tmp_path):
    with Celeriac("debounce", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as opened:
        yield opened


def define(app, sandbox, **options):
    """Return a debounced task, and the list of its runs: the seconds since now, and the revision."""
    runs, began = [], sandbox.clock.wall()

    @app.task(name="index", **{"debounce": 5, "debounce_by": "doc", **options})
    def index(revision=0, doc=1):
        runs.append((round(sandbox.clock.wall() - began, 1), revision))
        return revision

    return index, runs


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"debounce": 0}, "debounce: 0 is not a positive"),
        ({"debounce": -1}, "debounce: "),
        ({"debounce": True}, "debounce: "),
        ({"debounce": 5, "debounce_max": 5}, "debounce_max: 5 s is not above"),
        ({"debounce": 5, "debounce_by": "y"}, "debounce_by: 'y' is not a parameter"),
        ({"debounce_by": "x"}, "debounce_by needs debounce"),
        ({"debounce_max": 9}, "debounce_max needs debounce"),
        ({"debounce": 5, "unique_for": 9}, "debounce cannot be combined with unique_for"),
        ({"debounce": 5, "ordered_by": "x"}, "ordered_by cannot be combined with debounce"),
        ({"debounce": 5, "expires": 5}, "expires: every call would expire"),
    ],
)
def test_an_invalid_option_is_refused(app, options, text):
    with pytest.raises(ValueError, match=f"task one: {text}"):
        app.task(name="one", **options)(lambda x: x)


@pytest.mark.parametrize(("name", "value"), [("countdown", 1), ("eta", "2030-01-01T00:00:00+00:00")])
def test_a_call_with_a_time_is_refused(app, sandbox, name, value):
    index, _ = define(app, sandbox)
    with pytest.raises(ValueError, match=f"^{name}: index has debounce"):
        index.apply_async(**{name: value})
    assert not sandbox.sent


@pytest.mark.parametrize("expires", [5, timedelta(seconds=1)])
def test_a_call_that_would_expire_while_it_waits_supersedes_nothing(app, sandbox, expires):
    index, runs = define(app, sandbox)
    index.delay(1)
    with pytest.raises(ValueError, match=r"^expires: the call would expire"):
        index.apply_async((2,), expires=expires)
    sandbox.advance(5)
    assert runs == [(5, 1)]


def test_the_command_line_explains_a_refused_call(app, sandbox, capsys):
    define(app, sandbox)
    assert main(["call", "index", "--countdown", "1"], app=app) == 2
    assert "leave countdown out" in capsys.readouterr().err


def test_a_call_without_a_state_store_is_refused():
    with Celeriac(broker="amqp://127.0.0.1:1", set_as_current=False) as app:
        task = app.task(name="one", debounce=1)(lambda: None)
        with pytest.raises(ImproperlyConfigured, match="option debounce of task one"):
            task.delay()


SENDERS = {
    "delay": lambda task, n: task.delay(n),
    "batch": in_batch,
    "transaction": in_transaction,
    "adelay": lambda task, n: asyncio.run(task.adelay(n)),
    "signature": lambda task, n: task.s(n).delay(),
    "async signature": lambda task, n: asyncio.run(task.s(n).adelay()),
    "send_task": lambda task, n: task.app.send_task(task.name, (n,)),
    "asend_task": lambda task, n: asyncio.run(task.app.asend_task(task.name, (n,))),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sender", "options"),
    [
        *((name, {}) for name in SENDERS),
        ("delay", {"max_concurrency": 1, "limit_by": "doc"}),
        ("delay", {"fair_by": "doc"}),
        ("delay", {"debounce_by": ()}),
    ],
)
def test_the_last_call_of_a_burst_runs_and_the_others_are_superseded(app, sandbox, caplog, sender, options):
    index, runs = define(app, sandbox, **options)
    results = []
    for revision in range(3):
        results.append(SENDERS[sender](index, revision))
        sandbox.advance(2)
    sandbox.advance(60)
    assert runs == [(9, 2)]
    assert results[-1].get() == 2
    for result in results[:-1]:
        with pytest.raises(TaskRevokedError, match="superseded"):
            result.get()
    sandbox.assert_sent(index, times=3)
    assert len(sandbox.ran) == 1
    assert not sandbox.dead()
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(("by", "revisions"), [("doc", [2, 3]), (None, [1, 2, 3]), ((), [3])])
def test_only_equal_calls_supersede_each_other(app, sandbox, by, revisions):
    index, runs = define(app, sandbox, debounce_by=by)
    for revision, doc in [(1, "a"), (2, "a"), (2, "a"), (3, "b")]:
        index.delay(revision, doc=doc)
    sandbox.advance(5)
    assert [revision for _, revision in runs] == revisions


@pytest.mark.parametrize("debounce", [5, 15, 19])
def test_an_endless_stream_runs_once_per_debounce_max(app, sandbox, debounce):
    index, runs = define(app, sandbox, debounce=debounce, debounce_max=20)
    for second in range(0, 60, 2):
        index.delay(second)
        sandbox.advance(2)
    sandbox.advance(60)
    assert runs == [(20, 18), (40, 38), (60, 58)]


def test_a_call_just_before_debounce_max_is_the_last_of_its_burst(app, sandbox):
    index, runs = define(app, sandbox, debounce_max=8)
    for revision, pause_s in enumerate([4, 3.9, 60]):
        index.delay(revision)
        sandbox.advance(pause_s)
    assert runs == [(8.9, 2)]


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("later_call", "retried_doc", "expected"),
    [
        ("during the run", 7, [1, 2]),
        ("during the countdown", 7, [1, 2]),
        ("for another key", 7, [1, 2, 1]),
        ("during the countdown", 8, [1, 2, 1]),
        ("none", 7, [1, 1]),
    ],
)
def test_a_later_equal_call_supersedes_a_retry(app, sandbox, is_async, later_call, retried_doc, expected):
    seen = []

    def sync(self, doc, revision):
        seen.append(revision)
        if seen == [1]:
            if later_call == "during the run":
                self.delay(7, 2)
            raise self.retry((retried_doc, 1), countdown=60)

    async def sync_later(self, doc, revision):
        sync(self, doc, revision)

    task = app.task(bind=True, debounce=5, debounce_by="doc")(sync_later if is_async else sync)
    first = task.delay(7, 1)
    sandbox.advance(30)
    if later_call in {"during the countdown", "for another key"}:
        task.delay(9 if later_call == "for another key" else 7, 2)
    sandbox.advance(60)
    assert seen == expected
    if expected[-1] == 2:
        with pytest.raises(TaskRevokedError, match="superseded by a later call"):
            first.get()
        assert "superseded (debounce) by the later call" in app.operations.tasks.why(first.id).text


@pytest.mark.parametrize(
    ("later_product", "age_s", "warnings", "expected"),
    [
        ("tea", 0, ["not retried"], [12]),
        ("tea", 10, ["not retried"], [12]),
        ("rice", 10, [], [12, 10]),
        ("tea", 90_000, ["debounced and"], [12, 10]),
    ],
)
def test_retrying_failures_leaves_out_a_superseded_call(app, sandbox, later_product, age_s, warnings, expected):
    outages = [ConnectionError("the shop is down")]
    prices = []

    @app.task(debounce=5, debounce_by="product")
    def store(product, price):
        if outages:
            raise outages.pop()
        prices.append(price)

    store.delay("tea", 10)
    with suppress(ConnectionError):
        sandbox.advance(10)
    store.delay(later_product, 12)
    if age_s:  # otherwise no worker has seen the later call
        sandbox.advance(age_s)
    action = app.operations.failures.retrying(FailureFilter())
    preview = action.preview()
    assert all(text.startswith(start) for text, start in zip(preview.warnings, warnings, strict=True))
    action.run(preview)
    sandbox.advance(10)
    assert prices == expected


class OwnSending(Task):
    """A worker sends the later steps of a workflow through this method."""

    def apply_async(self, *args, **options):
        return super().apply_async(*args, **options)


@pytest.mark.parametrize("base", [Task, OwnSending])
def test_calls_that_others_depend_on_are_debounced_too(app, sandbox, base):
    index, runs = define(app, sandbox, base=base)
    index.delay(9)
    chain(index.si(1), index.si(1)).delay()
    group(index.si(1), index.si(1)).delay()
    chord([index.si(1)], index.si(1)).delay()
    index.apply_async((1,), link=index.si(1))
    index.apply_async((1,), task_id="own")
    sandbox.advance(60)
    assert [revision for _, revision in runs] == [1, 1]  # once for the first steps, and once for those after them


@pytest.mark.parametrize("base", [Task, OwnSending])
def test_a_retry_gives_way_to_a_later_call_that_is_not_due_yet(app, sandbox, base):
    seen = []

    @app.task(bind=True, base=base, debounce=5, debounce_by=())
    def sync(self, revision):
        seen.append(revision)
        if seen == [1]:
            in_batch(self, 2)
            raise self.retry(countdown=1)

    in_batch(sync, 1)
    sandbox.advance(20)
    assert seen == [1, 2]


@pytest.mark.parametrize("pause_s", [1, 10])
@pytest.mark.parametrize("offsets_s", [(60, 0), (0, -60), (0, -2)])
def test_the_later_call_runs_last_although_the_clocks_differ(app, sandbox, offsets_s, pause_s):
    index, runs = define(app, sandbox)
    for revision, offset_s in enumerate(offsets_s):
        with clock_off_by(sandbox, offset_s):
            index.delay(revision)
        sandbox.advance(pause_s)
    sandbox.advance(100)
    was_first_due = pause_s > 5 + offsets_s[0]
    assert [revision for _, revision in runs] == ([0, 1] if was_first_due else [1])


def test_a_call_that_is_rolled_back_supersedes_nothing(app, sandbox):
    index, runs = define(app, sandbox)
    index.delay(1)
    with pytest.raises(ZeroDivisionError):
        in_transaction(index, 2, before_commit=lambda: 1 / 0)
    sandbox.advance(20)
    assert runs == [(5, 1)]


def test_a_burst_that_is_committed_after_a_later_call_has_run_runs_once(app, sandbox):
    index, runs = define(app, sandbox)
    in_transaction(index, 1, lambda: in_transaction(index, 2, lambda: (index.delay(3), sandbox.advance(10))))
    sandbox.advance(20)
    assert [revision for _, revision in runs] == [3, 2]


def test_the_first_and_the_last_burst_of_a_backlog_run_although_a_key_remembers_fewer(app, sandbox):
    index, runs = define(app, sandbox)
    app.operations.queues.pause("celery")
    for burst in range(20):
        index.delay("superseded")
        index.delay(burst)
        sandbox.advance(60)
    app.operations.queues.resume("celery")
    sandbox.advance(10)
    assert [revision for _, revision in runs] == [0, 19]


def in_workflow(task, revision, **options):
    """Send a call whose outcome a further step needs, and return the result of that step."""
    if "echo" not in task.app.tasks:
        add_helper_tasks(task.app)
    return in_chain(task, revision, **options)


PILING_SENDERS = {"delay": SENDERS["delay"], "batch": in_batch, "transaction": in_transaction, "workflow": in_workflow}


def revisions_of(runs):
    return [revision for _, revision in runs]


def send_bursts(sandbox, task, senders):
    """Send a call through each sender, with pauses that are longer than `debounce`. The revisions count from 0."""
    results = []
    for revision, send in enumerate(senders):
        results.append(send(task, revision))
        sandbox.advance(6)
    return results


@pytest.mark.parametrize("options", [{}, {"max_concurrency": 1}, {"acks_late": False}], ids=str)
@pytest.mark.parametrize("sender", PILING_SENDERS)
def test_the_calls_of_a_backlog_give_way_to_the_newest(app, sandbox, sender, options):
    index, runs = define(app, sandbox, **options)
    app.operations.queues.pause("celery")
    results = send_bursts(sandbox, index, [PILING_SENDERS[sender]] * 6)
    sandbox.advance(1000)  # after which the newest call must not be taken for lost
    app.operations.queues.resume("celery")
    sandbox.advance(10)
    assert revisions_of(runs) == [0, 5]
    if sender == "workflow":
        assert [result.result for result in results] == [0, 5, 5, 5, 5, 5]
    else:
        assert [result.state for result in results] == ["SUCCESS", *["REVOKED"] * 4, "SUCCESS"]
        assert (
            f"superseded (debounce) by the later call {results[5].id}" in app.operations.tasks.why(results[1].id).text
        )


def test_the_calls_of_a_backlog_do_not_give_way_to_a_later_burst_in_another_queue(app, sandbox):
    index, runs = define(app, sandbox)
    app.operations.queues.pause("celery")
    app.operations.queues.pause("nightly")
    at_night = [lambda task, revision: task.apply_async([revision], queue="nightly")]
    send_bursts(sandbox, index, [SENDERS["delay"]] * 3 + at_night)
    app.operations.queues.resume("celery")
    sandbox.advance(10)
    assert revisions_of(runs) == [0, 2]


def send_burst(sandbox, task, expiries, sender="plain"):
    """Send a call each second, with these values of `expires`."""
    results = []
    for revision, expires in enumerate(expiries):
        own_id = {"task_id": f"call-{revision}"} if sender == "own id" else {}
        results.append(task.apply_async([revision], expires=expires, **own_id))
        sandbox.advance(1)
    return results


@pytest.mark.parametrize("ignore_result", [False, True])
@pytest.mark.parametrize("sender", ["plain", "own id"])
@pytest.mark.parametrize(
    ("expiries", "expected"),
    [
        ([None, 20], [0]),
        ([500, 20], [0]),
        ([None, None, 20], [1]),
        ([None, 20, None, 20], [2]),
        ([None, *[20] * 8], [0]),
        ([20, 20], []),
    ],
    ids=str,
)
def test_the_newest_call_that_has_not_expired_runs_for_its_burst(
    app, sandbox, sender, ignore_result, expiries, expected
):
    index, runs = define(app, sandbox, ignore_result=ignore_result)
    send_burst(sandbox, index, expiries, sender)
    app.operations.queues.pause("celery")
    sandbox.advance(60)
    app.operations.queues.resume("celery")
    sandbox.advance(10)
    assert revisions_of(runs) == expected
    sandbox.advance(1000)
    assert revisions_of(runs) == expected


@pytest.mark.parametrize("sender", ["plain", "own id"])
@pytest.mark.parametrize(
    "expiries", [[60] * 9, [FAR_AHEAD] * 9, [None, 60] * 4, [None, *[60] * 8], [90, 80, 70, 60], [60, None]], ids=str
)
def test_a_burst_of_calls_that_may_expire_still_gives_one_run(app, sandbox, sender, expiries):
    index, runs = define(app, sandbox)
    results = send_burst(sandbox, index, expiries, sender)
    sandbox.advance(10)
    last = len(expiries) - 1
    assert runs == [(last + 5, last)]
    assert [result.state for result in results] == ["REVOKED"] * last + ["SUCCESS"]


@pytest.mark.parametrize("expiries", [[60], [None, 60], [None, *[60] * 9]], ids=str)
def test_an_endless_stream_of_calls_that_may_expire_runs_once_in_each_debounce_max(app, sandbox, expiries):
    index, runs = define(app, sandbox, debounce_max=20)
    send_burst(sandbox, index, itertools.islice(itertools.cycle(expiries), 60))
    sandbox.advance(1000)
    assert revisions_of(runs) == [19, 39, 59]


@pytest.mark.parametrize("sender", ["plain", "own id"])  # the sender records the first kind, and a worker the second
@pytest.mark.parametrize(
    ("earlier", "later", "gives_way"),
    [
        ({}, {"expires": 500}, False),
        ({"expires": 500}, {"expires": 400}, False),
        ({"expires": 500}, {"expires": 500}, True),
        ({"expires": 500}, {"expires": 497}, True),  # it is sent six seconds later
        ({"expires": 500}, {}, True),
        ({"expires": FAR_AHEAD}, {"expires": FAR_AHEAD}, True),
        ({"expires": FAR_AHEAD}, {"expires": FAR_AHEAD - timedelta(minutes=1)}, False),
        ({}, {"priority": "low"}, False),
        ({"priority": 7}, {"priority": 6}, False),
        ({"priority": 7}, {"priority": 7}, True),
        ({"priority": 5}, {}, True),
        ({}, BY_ROUTE, False),
    ],
    ids=str,
)
def test_a_call_gives_way_only_to_a_later_burst_that_is_as_sure_to_run(app, sandbox, sender, earlier, later, gives_way):
    def route(name, args, kwargs, options, **_):
        return {"priority": 1} if later is BY_ROUTE and list(args) == [3] else None

    def send_with(options):
        if sender == "plain":
            return lambda task, revision: task.apply_async([revision], **options)
        return lambda task, revision: task.apply_async([revision], task_id=f"call-{revision}", **options)

    app.conf.task_routes = [route]
    index, runs = define(app, sandbox, rate_limit="1/m")
    send_bursts(sandbox, index, [send_with(earlier)] * 3 + [send_with(later)])
    sandbox.advance(300)
    assert sorted(revisions_of(runs)) == ([0, 1, 3] if gives_way else [0, 1, 2, 3])


@pytest.mark.parametrize(
    ("later", "expected"), [({}, [0, 1]), ({"expires": 9}, [0, 0, 1]), ({"priority": 1}, [0, 0, 1])]
)
def test_a_retry_gives_way_only_to_a_waiting_call_that_is_as_sure_to_run(app, sandbox, later, expected):
    runs = []

    @app.task(bind=True, debounce=5, debounce_by="doc")
    def index(self, revision, doc=1):
        runs.append(revision)
        if len(runs) == 1:
            raise self.retry(countdown=3)

    index.delay(0)
    sandbox.advance(6)
    index.apply_async([1], **later)
    sandbox.advance(20)
    assert runs == expected


@pytest.mark.parametrize(
    ("url", "ascending"),
    [
        ("memory://", [0, "low", None, "high", 9]),
        ("redis://", [9, 6, 3, None, "high"]),
        ("amqp://", [None, "low", "normal", "high"]),
        ("amqp://", [0, 3, 200, "high"]),
    ],
)
def test_the_broker_says_which_priority_is_lower(url, ascending):
    with Celeriac(broker=url, set_as_current=False) as app:
        is_lower = app._celeriac.producer.unopened_broker().is_lower_priority
    for lower, higher in itertools.combinations(ascending, 2):
        assert is_lower(lower, higher)
        assert not is_lower(higher, lower)


def test_identical_calls_of_a_backlog_give_way_but_not_to_another_key(app, sandbox):
    index, runs = define(app, sandbox, debounce_by=None)
    app.operations.queues.pause("celery")
    send_bursts(sandbox, index, [lambda task, _: task.delay("same")] * 5 + [lambda task, _: task.delay("other")])
    app.operations.queues.resume("celery")
    sandbox.advance(10)
    assert revisions_of(runs) == ["same", "same", "other"]


@pytest.mark.parametrize("interval_s", [60, 3600])
@pytest.mark.parametrize("scope", ["worker", "global"])
@pytest.mark.parametrize("sender", PILING_SENDERS)
def test_calls_that_give_way_behind_a_rate_limit_take_no_turn(app, sandbox, sender, scope, interval_s):
    index, runs = define(app, sandbox, rate_limit=f"{3600 // interval_s}/h", rate_scope=scope)
    results = send_bursts(sandbox, index, [PILING_SENDERS[sender]] * 7)
    sandbox.advance(2 * interval_s)
    assert [(round(at), revision) for at, revision in runs] == [(5, 0), (5 + interval_s, 1), (5 + 2 * interval_s, 6)]
    sandbox.advance(2 * interval_s)
    assert len(runs) == 3
    assert all(result.ready() for result in results)


@pytest.mark.parametrize("sender", ["delay", "workflow"])
def test_an_endless_stream_behind_a_rate_limit_gets_every_turn(app, sandbox, sender):
    index, runs = define(app, sandbox, rate_limit="2/m")
    send_bursts(sandbox, index, [PILING_SENDERS[sender]] * 40)
    assert [round(at) for at, _ in runs] == [*range(5, 240, 30)]
    ages_s = [at - 6 * revision for at, revision in runs]
    assert max(ages_s) <= 2 * 30


def test_at_most_once_calls_that_wait_for_a_rate_limit_all_run(app, sandbox):
    index, runs = define(app, sandbox, rate_limit="1/m", acks_late=False)
    send_bursts(sandbox, index, [SENDERS["delay"]] * 5)
    sandbox.advance(220)
    assert revisions_of(runs) == [*range(5)]


def move_calls(app, source, target):
    """Move the waiting calls of a queue. A test holds calls back in a paused queue, as a backlog in their own would."""
    app.operations.queues.moving(source, WaitingFilter(), to=target).run()


@pytest.mark.parametrize(("offset_s", "expected"), [(0, [0, 5, 10, 15]), (-60, [0, 15])])
def test_an_endless_stream_runs_although_each_call_has_a_later_one_behind_it(app, sandbox, offset_s, expected):
    index, runs = define(app, sandbox)
    for revision in range(20):  # each call spends 24 seconds in the backlog
        app.operations.queues.pause(f"queue{revision}")
        with clock_off_by(sandbox, offset_s):
            index.delay(revision)
        move_calls(app, "celery", f"queue{revision}")
        sandbox.advance(3)
        if revision >= 4:
            move_calls(app, f"queue{revision - 4}", "celery")
        sandbox.advance(3)
    assert revisions_of(runs) == expected


@pytest.mark.parametrize("ignore_result", [False, True])
@pytest.mark.parametrize("end", ["cancelled", "expired", "lost"])
@pytest.mark.parametrize("sender", ["delay", "workflow"])
def test_the_next_newest_call_runs_if_the_workflow_of_the_newest_never_does(app, sandbox, sender, end, ignore_result):
    index, runs = define(app, sandbox, ignore_result=ignore_result)
    app.operations.queues.pause("celery")
    send_bursts(sandbox, index, [PILING_SENDERS[sender]] * 4)
    for queue in ("earlier", "last"):
        app.operations.queues.pause(queue)
    move_calls(app, "celery", "earlier")
    app.operations.queues.resume("celery")

    last = in_workflow(index, 4, expires=30 if end == "expired" else None)
    sandbox.drain()
    app.operations.queues.pause("celery")
    sandbox.advance(6)
    move_calls(app, "celery", "last")
    move_calls(app, "earlier", "celery")
    app.operations.queues.resume("celery")
    sandbox.advance(40)
    assert revisions_of(runs) == ([0, 3] if end == "expired" else [0])  # none waits for a call that expires earlier

    if end == "cancelled":
        app.control.revoke(last.id)
    if end == "lost":
        app._celeriac.producer.broker().admin.purge("last")
    app.operations.queues.resume("last")
    sandbox.advance(600)
    assert revisions_of(runs) == [0, 3]


def test_a_workflow_goes_on_if_all_later_calls_are_lost(app, sandbox):
    index, runs = define(app, sandbox)
    app.operations.queues.pause("lost")
    app.operations.queues.pause("celery")
    index.delay(0)
    sandbox.advance(6)
    waiting = in_workflow(index, 1)
    lost_ids = [index.delay(2).id]
    sandbox.advance(6)
    lost_ids.append(index.delay(3).id)
    assert app.operations.queues.moving("celery", lost_ids, to="lost").run().count == 2
    app._celeriac.producer.broker().admin.purge("lost")
    app.operations.queues.resume("celery")
    assert waiting.get(600) == 1
    assert revisions_of(runs) == [0, 1]


@pytest.mark.parametrize("end", ["cancelled", "rolled back"])
def test_a_backlog_does_not_give_way_to_a_call_that_is_already_gone(app, sandbox, end):
    index, runs = define(app, sandbox)
    app.operations.queues.pause("celery")
    send_bursts(sandbox, index, [SENDERS["delay"]] * 4)
    if end == "cancelled":
        index.delay(4).revoke()
    else:
        with pytest.raises(ZeroDivisionError):
            in_transaction(index, 4, before_commit=lambda: 1 / 0)
    app.operations.queues.resume("celery")
    sandbox.advance(10)
    assert revisions_of(runs) == [0, 3]


def test_cancelling_the_newest_call_does_not_bring_back_those_that_gave_way(app, sandbox):
    index, runs = define(app, sandbox)
    app.operations.queues.pause("celery")
    send_bursts(sandbox, index, [SENDERS["delay"]] * 3)
    last = index.delay(3)
    app.operations.queues.resume("celery")
    sandbox.advance(2)
    last.revoke()
    sandbox.advance(600)
    assert revisions_of(runs) == [0]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"max_concurrency": 1}, {"rate_limit": "1/h"}, {"acks_late": False}], ids=str)
@pytest.mark.parametrize(("sender", "messages"), [("delay", 1), ("batch", 2), ("transaction", 2)])
def test_a_due_call_runs_without_returning_to_its_queue(app, sandbox, sender, messages, options):
    index, runs = define(app, sandbox, **options)
    *_, last = [SENDERS[sender](index, revision) for revision in range(4)]
    sandbox.advance(5)
    assert runs == [(5, 3)]
    assert [sent.message.id for sent in sandbox.sent].count(last.id) == messages


@pytest.mark.parametrize("options", [{}, {"acks_late": False}, {"limit_by": "revision"}], ids=str)
def test_due_calls_keep_to_their_rate_limit(app, sandbox, options):
    index, runs = define(app, sandbox, rate_limit="6/m", **options)
    for doc in [*range(8)] * 2:
        index.delay(doc=doc)
    sandbox.advance(100)
    assert [round(at) for at, _ in runs] == [*range(5, 85, 10)]


def test_a_call_supersedes_another_before_a_worker_has_seen_it(app, sandbox):
    index, runs = define(app, sandbox)
    app.operations.queues.pause("slow")
    first = index.delay(1)
    index.apply_async([2], queue="slow")
    sandbox.advance(60)
    assert (first.state, runs) == ("REVOKED", [])
    app.operations.queues.resume("slow")
    sandbox.advance(5)
    assert [revision for _, revision in runs] == [2]


def test_a_superseded_call_does_not_wait_for_the_later_run(app, sandbox):
    index, runs = define(app, sandbox)
    arrives_late = in_transaction(index, 1, before_commit=lambda: index.delay(2))
    sandbox.drain()
    assert (arrives_late.state, runs) == ("REVOKED", [])


def test_the_id_of_a_superseded_call_can_be_used_again(app, sandbox):
    index, runs = define(app, sandbox)
    first = index.apply_async([1], task_id="own")
    index.delay(2).get()
    assert first.state == "REVOKED"
    again = index.apply_async([3], task_id="own")
    sandbox.advance(5)
    assert (runs, again.get()) == ([(5, 2), (10, 3)], 3)


def test_an_eager_call_runs_at_once(app):
    app.conf.task_always_eager = True
    task = app.task(name="one", debounce=60, debounce_by=())(lambda number: number)
    assert [task.delay(number).get() for number in (1, 2)] == [1, 2]


def test_periodic_calls_are_debounced(app, sandbox):
    _, runs = define(app, sandbox, debounce_max=20)
    app.conf.beat_schedule = {"often": {"task": "index", "schedule": 2}}
    sandbox.advance(45)
    assert len(runs) == 2


def test_a_copy_of_a_superseded_periodic_call_supersedes_nothing(app, sandbox):
    index, runs = define(app, sandbox)
    tick = {"task_id": "tick", "headers": {TICK_HEADER: {"id": "tick", "copy": "a", "keep_s": 60}}}
    index.apply_async((1,), **tick)
    index.delay(2)
    tick["headers"][TICK_HEADER]["copy"] = "b"
    index.apply_async((1,), **tick)
    sandbox.advance(5)
    assert runs == [(5, 2)]


def test_a_burst_from_before_a_change_of_the_options_holds_up_no_call(app, sandbox):
    index, runs = define(app, sandbox, debounce=1000)
    index.delay(1)
    index.debounce = 1
    index.delay(2)
    index.delay(3)
    sandbox.advance(1)
    assert runs == [(1, 3)]


def test_why_reports_the_debounce_wait_and_the_superseding_call(app, sandbox):
    index, _ = define(app, sandbox)
    first, last = index.delay(1), index.delay(2)
    sandbox.drain()
    why = app.operations.tasks.why
    assert "waits for its debounce time (5 s)" in why(last.id).text
    assert why(first.id).kind == "superseded"
    sandbox.advance(5)
    assert f"superseded (debounce) by the later call {last.id}" in why(first.id).text


class Killed(BaseException):
    """Ends a sender between two requests."""


def before_request(patch, app, number, action):
    """Call `action` before the sender's request with this number. Return a list that is true once that has happened."""
    store, broker = app._celeriac.state_store.open("a test"), app._celeriac.producer.broker()
    count, happened = itertools.count(), []

    def watch(owner, name):
        def request(*args):
            if next(count) == number:
                happened.append(name)
                action()
            return real(*args)

        real = getattr(owner, name)
        patch.setattr(owner, name, request)

    for name in ("get_many", "compare_and_set", "set_many"):
        watch(store, name)
    watch(broker, "publish")
    return happened


@pytest.mark.parametrize("number", range(4))
@pytest.mark.parametrize("error", [Killed, BackendUnavailable])
def test_a_sender_that_fails_at_any_step_loses_no_call(app, sandbox, monkeypatch, error, number):
    index, runs = define(app, sandbox)
    index.delay(1)

    def fail():
        raise error("at this step")

    last = 1
    with monkeypatch.context() as patch, suppress(error):
        happened = before_request(patch, app, number, fail)
        index.delay(2)
        last = 2
    assert happened
    assert last == 2 or error is Killed or happened == ["publish"]
    sandbox.advance(5)
    assert runs[-1][1] >= last


@pytest.mark.slow
@pytest.mark.parametrize("number", range(4))
@pytest.mark.parametrize("stall_s", [0, 4, 6])
def test_a_run_follows_a_call_that_is_made_while_another_sender_stalls(app, sandbox, monkeypatch, stall_s, number):
    index, runs = define(app, sandbox)
    index.delay(1)

    def overtake():
        sandbox.advance(stall_s)
        index.delay(3)

    with monkeypatch.context() as patch:
        happened = before_request(patch, app, number, overtake)
        index.delay(2)
    sandbox.advance(60)
    assert happened
    assert any(at >= stall_s and revision > 1 for at, revision in runs)
    if number > 1:  # the stalled call has its logical time, so the other is the later one
        assert runs[-1] == (stall_s + 5, 3)
    if not stall_s:
        assert len(runs) == 1

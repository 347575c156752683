"""What a worker and an operator do with the calls and notes of a bundle, with the sandbox as the worker."""

from __future__ import annotations

import time
from contextlib import nullcontext

import pytest

from celeriac import Celeriac, Limit, durable
from celeriac._core.model.marks.bundles import NOTE_TASK
from celeriac._core.model.message import Bury, Settlement
from celeriac._core.monitoring.worker_registry import LOST_S, WorkerRecord, WorkerRegistry
from celeriac.cli import main
from celeriac.exceptions import Ignore, ImproperlyConfigured, Reject
from celeriac.operations import FailureFilter, InvalidArgument, WaitingFilter
from support.lock_programs import CoarseSandbox

pytestmark = pytest.mark.slow

DAY_S = 86400
LOCK = Limit("lock", max_concurrency=1)
LOCK_BY_KEY = Limit("lock", max_concurrency=1, by="key")


@pytest.fixture
def app(tmp_path):
    with Celeriac("bundles", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


@pytest.fixture
def sandbox(app):
    with CoarseSandbox(app, concurrency=1) as opened:
        yield opened


@pytest.fixture
def runs():
    return []


@pytest.fixture
def reports():
    """The counts that each `on_end` has got, without those that are zero."""
    return []


@pytest.fixture
def bundle(app, sandbox, reports):
    @app.task(name="report", shared=False)
    def report(counts):
        reports.append({name: count for name, count in counts.items() if count})

    return app.bundle("campaign", on_end=report.s())


def define(app, runs, name="send", **options):
    @app.task(name=name, shared=False, **options)
    def send(key, number=0):
        runs.append(number)

    return send


def raising(error):
    def body():
        raise error

    return body


class TestAnEndIsCounted:
    @pytest.mark.parametrize("options", [{}, {"acks_late": False}, {"ignore_result": True}, {"durable": True}], ids=str)
    @pytest.mark.parametrize(
        ("body", "count"),
        [
            (int, "succeeded"),
            (raising(KeyError), "failed"),
            (raising(Reject()), "failed"),
            (raising(Ignore), "succeeded"),
        ],
        ids=["return", "error", "reject", "ignore"],
    )
    def test_of_a_run(self, app, sandbox, bundle, reports, body, count, options):
        task = app.task(name="send", shared=False, **options)(lambda: body())  # noqa: PLW0108
        with bundle:
            task.delay()
        sandbox.advance(60)
        assert reports == [{count: 1}]

    @pytest.mark.parametrize("acks_late", [True, False])
    def test_only_after_the_run_that_follows_a_requeue(self, app, sandbox, bundle, reports, runs, acks_late):
        @app.task(name="send", shared=False, acks_late=acks_late)
        def send():
            runs.append(len(reports))
            if len(runs) == 1:
                raise Reject(requeue=True)

        with bundle:
            send.delay()
        sandbox.advance(60)
        assert (runs, reports) == (([0, 0], [{"succeeded": 1}]) if acks_late else ([0], [{"failed": 1}]))

    @pytest.mark.parametrize("options", [{}, {"acks_late": False}, {"durable": True}], ids=str)
    def test_after_crashes(self, app, sandbox, bundle, reports, runs, options):
        send = define(app, runs, **options)
        sandbox.crash_at("before_body", send, times=99)
        with bundle:
            send.delay("a")
        sandbox.advance(3600)
        assert reports == [{"failed": 1}]

    @pytest.mark.parametrize("options", [{}, {"durable": True}, {"unique_for": 60}], ids=str)
    @pytest.mark.parametrize("cause", ["expiry", "revocation"])
    def test_of_a_call_that_is_discarded(self, app, sandbox, bundle, reports, runs, cause, options):
        send = define(app, runs, **options)
        app.operations.queues.pause("celery")
        with bundle:
            result = send.apply_async(["a"], expires=5 if cause == "expiry" else None)
        sandbox.advance(10)
        if cause == "revocation":
            result.revoke()

        app.operations.queues.resume("celery")
        sandbox.advance(60)
        assert (runs, reports) == ([], [{"cancelled": 1}])

    @pytest.mark.parametrize("terminate", [False, True])
    def test_of_a_durable_task_that_is_revoked_in_a_wait(self, app, sandbox, bundle, reports, terminate):
        task = app.task(name="send", shared=False, durable=True)(lambda: durable.sleep("nap", 600))
        with bundle:
            result = task.delay()
        sandbox.advance(10)
        result.revoke(terminate=terminate)
        sandbox.advance(60)
        assert reports == [{"cancelled": 1}]

    @pytest.mark.parametrize("ignore_result", [False, True])
    @pytest.mark.parametrize(
        ("options", "counts"),
        [({"unique_for": 60}, {"succeeded": 3}), ({"debounce": 5}, {"succeeded": 1, "cancelled": 2})],
        ids=["unique", "debounce"],
    )
    def test_of_equal_calls(self, app, sandbox, bundle, reports, runs, options, counts, ignore_result):
        send = define(app, runs, ignore_result=ignore_result, **options)
        with bundle:
            for _ in range(3):
                send.delay("a")
        sandbox.advance(120)
        assert (runs, reports) == ([0], [counts])

    def test_of_each_item_of_a_batch(self, app, sandbox, bundle, reports):
        @app.batch_task(name="send", shared=False, size=10, wait=1)
        def send(numbers):
            return [KeyError() if number else None for number in numbers]

        with bundle:
            send.delay_many([(0,), (1,), (2,)])
        sandbox.advance(60)
        assert reports == [{"succeeded": 1, "failed": 2}]

    def test_of_a_body_that_cannot_be_decoded(self, app, sandbox, bundle, reports, runs):
        with bundle:
            define(app, runs).apply_async(["a"], serializer="pickle")
        sandbox.advance(60)
        assert reports == [{"failed": 1}]

    def test_of_a_call_that_never_fits_its_task(self, app, sandbox, bundle, reports, runs):
        with bundle:
            define(app, runs, typing=False).delay(1, 2, 3)
        sandbox.advance(2 * 3600)
        assert reports == [{"failed": 1}]

    def test_of_a_parked_call_once_it_is_dropped(self, app, sandbox, bundle, reports):
        with bundle:
            result = app.send_task("unknown")
        sandbox.advance(60)
        assert not reports

        app.operations.failures.deleting([result.id]).run()
        sandbox.advance(60)
        assert reports == [{"cancelled": 1}]

    def test_of_an_unknown_task_that_fails(self, app, reports):
        app.conf.task_unknown = "fail"
        with CoarseSandbox(app) as sandbox:
            with app.bundle("campaign") as bundle:
                app.send_task("unknown")
            sandbox.advance(60)
            assert (bundle.state, bundle.counts()["failed"]) == ("ended", 1)


class TestAPause:
    @pytest.mark.parametrize(
        "options",
        [
            {},
            {"acks_late": False},
            {"rate_limit": "1/s"},
            {"rate_limit": "1/m", "limit_by": "key"},
            {"limits": [LOCK]},
            {"fair_by": "key"},
            {"fair_by": "key", "then_by": "number"},
            {"fair_by": "key", "limits": [Limit("rate", rate="1/s"), Limit("domain", rate="1/s", by="number")]},
            {"ordered_by": "key"},
            {"durable": True},
            {"unique_for": 60},
            {"debounce": 5},
        ],
        ids=str,
    )
    def test_holds_the_calls_as_blocked_while_others_run(self, app, sandbox, bundle, reports, runs, options):
        send = define(app, runs, **options)
        with bundle:
            send.delay_many([("acme", number) for number in range(5)])
        bundle.pause()
        send.delay("globex", 9)
        sandbox.advance(120)
        assert runs == [9]

        queues = app.operations.queues
        (counts,) = queues.list("celery", exact=True)
        assert (counts.ready, queues.oldest_age_s(counts) or 0, queues.paused_tasks()) == (0, 0, [])

        bundle.resume()
        sandbox.advance(600)
        assert (sorted(runs), reports) == ([0, 1, 2, 3, 4, 9], [{"succeeded": 5}])

    def test_holds_a_retry_a_next_step_and_a_delayed_item_of_a_batch(self, app, sandbox, bundle, reports, runs):
        @app.task(name="flaky", shared=False, bind=True)
        def flaky(self):
            if not self.request.retries:
                raise self.retry(countdown=30)
            runs.append("retry")

        items = app.batch_task(name="items", shared=False, size=10, wait=20)(lambda numbers: runs.extend(numbers))  # noqa: PLW0108
        send = define(app, runs)
        with bundle:
            flaky.delay()
            (send.si("a", "first") | send.si("a", "step").set(countdown=30)).delay()
            items.apply_async(["item"], countdown=30)
        sandbox.advance(1)
        bundle.pause()
        sandbox.advance(120)
        assert runs == ["first"]

        bundle.resume()
        sandbox.advance(120)
        assert (sorted(runs), reports) == (["first", "item", "retry", "step"], [{"succeeded": 3}])

    def test_holds_the_tasks_that_a_durable_call_sends(self, app, sandbox, bundle, reports, runs):
        send = define(app, runs)

        @app.task(name="order", shared=False, durable=True)
        def order():
            durable.step("pause", bundle.pause)
            durable.call("send", send.s("a"))

        with bundle:
            order.delay()
        sandbox.advance(120)
        assert not runs

        bundle.resume()
        sandbox.advance(120)
        assert (runs, reports) == ([0], [{"succeeded": 1}])

    @pytest.mark.parametrize("lock", [LOCK, LOCK_BY_KEY], ids=["one", "by-key"])
    @pytest.mark.parametrize("cause", ["crash", "step"])
    def test_leaves_a_durable_task_its_lock_for_weeks(self, app, sandbox, bundle, runs, cause, lock):
        def ask():
            runs.append("ask")
            if runs.count("ask") == 1:
                raise KeyError

        @app.task(name="deposit", shared=False, durable=True, limits=[lock])
        def deposit(key):
            durable.step("pause", bundle.pause)
            durable.step(durable.Step("ask", autoretry_for=(KeyError,), default_retry_delay=60), ask)
            durable.step("write", runs.append, "write")

        other = define(app, runs, limits=[lock])
        if cause == "crash":
            sandbox.crash_at("after_record", step="pause")
        with bundle:
            deposit.delay("a")
        sandbox.advance(90)

        sandbox.clock.move_to(sandbox.clock.monotonic() + 20 * DAY_S)
        other.delay("a", "other")
        sandbox.advance(600)
        assert not {"write", "other"} & set(runs)

        bundle.resume()
        sandbox.advance(200)
        assert runs[-2:] == ["write", "other"]

    def test_does_not_hold_the_undos_of_a_cancelled_bundle(self, app, sandbox, bundle, reports, runs):
        undo = define(app, runs)

        @app.task(name="order", shared=False, durable=True)
        def order():
            with durable.undo("reserve", undo.si("a", "undone")):
                durable.step("reserve", int)
                durable.sleep("nap", 30)

        with bundle:
            order.delay()
        sandbox.advance(1)
        bundle.pause()
        sandbox.advance(120)

        bundle.cancel()
        sandbox.advance(120)
        assert (runs, reports) == (["undone"], [{"cancelled": 1}])

    def test_leaves_a_paused_key_paused_after_its_end(self, app, sandbox, bundle, runs):
        send = define(app, runs, fair_by="key")
        with bundle:
            send.delay_many([("acme", 1), ("globex", 2)])
        bundle.pause()
        sandbox.advance(1)

        app.operations.queues.pause("celery", key="key=acme")
        bundle.resume()
        sandbox.advance(1)
        assert runs == [2]

    @pytest.mark.parametrize(
        ("options", "countdown", "needs_worker"),
        [
            ({}, 0, False),
            ({"ordered_by": "key"}, 0, False),
            ({"fair_by": "key"}, 9, False),
            ({"fair_by": "key"}, 0, True),
        ],
        ids=["plain", "ordered", "delayed", "in a shared lane"],
    )
    def test_needs_no_worker_unless_other_calls_may_be_behind(
        self, app, bundle, runs, options, countdown, needs_worker
    ):
        send = define(app, runs, **options)
        with bundle:
            send.apply_async(["a"], countdown=countdown)
        views = [
            view for view in app._celeriac.producer.broker().admin.peek("celery", 9) if view.message.task == "send"
        ]
        assert app.operations.queues.needs_worker(views)

        bundle.pause()
        assert app.operations.queues.needs_worker(views) == needs_worker


ACTIONS = {
    "purge": lambda queues: queues.purge("celery"),
    "planned purge": lambda queues: queues.purging("celery").run().count,
    "delete": lambda queues: queues.deleting("celery", WaitingFilter()).run().count,
    "cancel": lambda queues: queues.cancelling("celery", WaitingFilter()).run().count,
    "move": lambda queues: queues.moving("celery", WaitingFilter(), to="other").run().count,
}


class TestANote:
    @pytest.mark.parametrize("calls", [0, 3])
    @pytest.mark.parametrize("action", ACTIONS)
    def test_outlasts_an_action_on_its_queue(self, app, sandbox, bundle, reports, runs, action, calls):
        with bundle:
            define(app, runs).delay_many([("a",)] * calls)
        assert ACTIONS[action](app.operations.queues) == calls

        sandbox.advance(60)
        count = "succeeded" if action == "move" else "cancelled"
        assert reports == [{count: calls} if calls else {}]

    def test_outlasts_the_deletion_of_all_parked_calls(self, app, sandbox, bundle, reports):
        with bundle:
            pass
        broker = app._celeriac.producer.broker()
        (note,) = broker.take(["celery"], 1, 0)
        broker.settle([Settlement(note.receipt, Bury("an old worker has no such task", parked=True))])

        app.operations.failures.deleting(FailureFilter(parked=True)).run()
        broker.admin.revive(parked_tasks=[NOTE_TASK])
        sandbox.advance(60)
        assert reports == [{}]

    def test_cannot_be_paused(self, app, sandbox):
        with pytest.raises(InvalidArgument, match="pause a bundle instead"):
            app.operations.queues.pause_task(NOTE_TASK)

    def test_is_no_key_of_its_queue_whereas_the_bundle_is_one(self, app, bundle, runs):
        with bundle:
            define(app, runs).delay("a")
        bundle.pause()

        (key,) = app.operations.queues.keys("celery")
        assert (key.bundle, key.waiting, key.is_bundle_paused) == ("campaign", 1, True)
        assert len(app.operations.queues.search("celery", WaitingFilter(search=key.key)).tasks) == 1

    @pytest.mark.parametrize(
        "settings",
        [
            {"task_annotations": {"*": {"rate_limit": "1/h"}}},
            {"task_annotations": {"*": {"expires": 1}}},
            {"task_default_rate_limit": "1/h"},
            {"task_routes": {"celeriac.*": {"queue": "nowhere", "expires": 1}}},
        ],
        ids=str,
    )
    def test_is_not_subject_to_the_settings_for_all_tasks(self, app, runs, settings):
        app.conf.update(settings)
        with CoarseSandbox(app) as sandbox:
            app.operations.queues.pause("celery")
            for name in "ab":
                with app.bundle(name, keep_open=True):
                    define(app, runs, name).delay("a")
                app.bundle(name).close()
            assert app.operations.queues.list("nowhere")[0].waiting == 0
            sandbox.advance(5)

            app.operations.queues.resume("celery")
            sandbox.advance(5)
            assert [app.bundle(name).state for name in "ab"] == ["ended", "ended"]


def test_a_purge_counts_the_calls_in_an_app_without_a_result_store(tmp_path):
    url = f"sqlite:///{tmp_path}/queue.db"
    with Celeriac(broker=url, backend="disabled", set_as_current=False) as app:
        app.conf.state_backend = url
        with app.bundle("campaign") as bundle:
            app.send_task("send")

        assert app.operations.queues.purge("celery") == 1
        assert bundle.counts()["cancelled"] == 1


def test_a_migration_copies_the_counts_and_the_pause(tmp_path):
    source, destination = (f"sqlite:///{tmp_path}/{name}.db" for name in ("old", "new"))
    with Celeriac(broker=source, backend=source, set_as_current=False) as app:
        with app.bundle("campaign") as bundle:
            app.send_task("send")
        bundle.pause()
        assert main(["migrate", source, destination, "--yes"], app=app) == 0

    with Celeriac(broker=destination, backend=destination, set_as_current=False) as app:
        bundle = app.bundle("campaign")
        assert (bundle.state, bundle.counts()["waiting"]) == ("paused", 1)


@pytest.mark.parametrize(
    ("changes", "is_refused"),
    [
        ({}, True),
        ({"knows_bundles": True}, False),
        ({"queues": ("other",)}, False),
        ({"has_stopped": True}, False),
        ({"seen_at": time.time() - LOST_S - 1}, False),
    ],
    ids=["old", "new", "on another queue", "stopped", "lost"],
)
def test_a_block_sends_nothing_while_an_old_worker_lives_on_its_queue(app, sandbox, changes, is_refused):
    record = WorkerRecord(**{"name": "celery@old", "queues": ("celery",), "seen_at": time.time(), **changes})
    WorkerRegistry(app._celeriac.state_store.open("a test")).write(record)

    refusal = pytest.raises(ImproperlyConfigured, match=r"celery@old \(queue celery\)\. Upgrade or stop")
    with refusal if is_refused else nullcontext(), app.bundle("campaign"):
        app.send_task("send")

    assert len(sandbox.sent) == (0 if is_refused else 1)
    assert app.bundle("campaign").state == ("open" if is_refused else "closed")

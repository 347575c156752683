"""A periodic run knows its due time, counts until it has finished, and is not sent during a pause."""

from __future__ import annotations

from datetime import timedelta

import msgspec
import pytest
from msgspec.structs import replace

from celeriac import Celeriac, durable
from celeriac._core.model.marks.ticks import TICK_HEADER
from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
from celeriac.exceptions import WorkerLostError
from celeriac.schedules import BaseSchedule
from celeriac.testing import Sandbox
from support.signers import make_signer

DAY_S = 86400
KINDS = ["plain", "coroutine", "durable", "new headers", "no throw"]


@pytest.fixture
def app():
    with Celeriac("runs", broker="memory://", set_as_current=False) as app:
        yield app


def retrying_once(app, kind="plain", delay_s=250):
    """Register the task `job`, whose very first attempt asks for a retry. Return the due times that its attempts see."""
    seen = []
    options = {"new headers": {"headers": {"own": 1}}, "no throw": {"throw": False}}.get(kind, {})

    def attempt(task):
        seen.append(task.request.due_at)
        if len(seen) == 1:
            task.retry(countdown=delay_s, **options)

    async def on_loop(task):
        attempt(task)

    def in_step(task):
        durable.step("attempt", lambda: attempt(task))

    body = {"coroutine": on_loop, "durable": in_step}.get(kind, attempt)
    app.task(name="job", bind=True, durable=kind == "durable", ignore_result=True)(body)
    return seen


def offsets_s(seen):
    return [round((due_at - seen[0]).total_seconds()) for due_at in seen]


@pytest.mark.parametrize("ending", ["resume", "enabled"])
def test_a_pause_outlasts_the_replacement_of_its_entry(app, ending):
    seen = retrying_once(app)
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 60, replace=True)
        app.schedules.pause("entry")
        for interval_s in (60, 100):
            app.schedules.add("entry", "job", interval_s, replace=True)
            sandbox.advance(150)
        assert seen == []
        if ending == "resume":
            app.schedules.resume("entry")
        else:
            app.schedules.add("entry", "job", 100, replace=True, enabled=True)
        sandbox.advance(90)
        app.schedules.add("entry", "job", 100, replace=True)
        sandbox.advance(20)
    assert len(seen) == 1


def test_a_pause_stays_when_an_entry_moves_from_the_code_to_the_store(app):
    retrying_once(app)
    app.conf.beat_schedule = {"entry": {"task": "job", "schedule": 60}}
    with Sandbox(app):
        app.schedules.pause("entry")
        app.conf.beat_schedule = {}
        assert not app.schedules.add("entry", "job", 60, replace=True).entry.enabled


@pytest.mark.parametrize("kind", KINDS)
def test_the_due_time_is_in_the_zone_of_the_entry_without_jitter_and_stays_in_a_retry(app, kind):
    seen = retrying_once(app, kind, delay_s=1.5 * DAY_S)
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", "0 2 * * *", timezone="Asia/Tokyo", jitter_s=600)
        first, second = app.schedules.next("entry", 2)
        sandbox.advance("3 days")
    assert seen[:3] == [first, second, first]
    assert {(due_at.hour, due_at.utcoffset()) for due_at in seen} == {(2, timedelta(hours=9))}


def test_a_run_without_a_planned_time_is_due_when_it_is_sent(app):
    class Asked(BaseSchedule):
        def is_due(self, last_run_at):
            return sandbox.clock.wall() - last_run_at.timestamp() >= 100, 30

    ages_s = []

    @app.task(name="job", bind=True, schedule=Asked())
    def job(task):
        ages_s.append(round(sandbox.clock.wall() - task.request.due_at.timestamp()))

    with Sandbox(app) as sandbox:
        sandbox.advance(150)
        app.schedules.trigger("job").get()
    assert ages_s == [0, 0]


def test_a_run_keeps_its_due_time_if_an_override_applies_it_with_other_headers(app):
    seen = []

    class Inline(app.Task):
        def apply_async(self, args=None, kwargs=None, **options):
            return self.apply(args, kwargs, **{**options, "headers": {"tenant": "acme"}})

    @app.task(name="job", base=Inline, bind=True, schedule=60)
    def job(task):
        seen.append(task.request.due_at)

    with Sandbox(app) as sandbox:
        sandbox.advance(121)
    assert offsets_s(seen) == [0, 60]


def test_other_calls_do_not_inherit_the_due_time_of_a_run(app):
    app.conf.timezone = "America/New_York"
    seen = []

    @app.task(bind=True)
    def other(task):
        seen.append(task.request.due_at)

    @app.task(name="job", bind=True)
    def job(task):
        seen.append(task.request.due_at)
        sandbox.advance(20)
        other()
        other.apply()
        other.apply_async(headers=task.request.headers)
        return task.replace(other.s())

    with Sandbox(app) as sandbox:
        app.schedules.add("entry", job, DAY_S)
        app.schedules.trigger("entry").get()
        sandbox.drain()
    assert offsets_s(seen) == [0, 20, 20, 20, 20]


@pytest.mark.parametrize("kind", KINDS)
def test_a_call_that_no_schedule_has_sent_is_due_when_it_runs(app, kind):
    app.conf.timezone = "Asia/Tokyo"
    seen = retrying_once(app, kind)
    with Sandbox(app) as sandbox:
        sandbox.advance("30 days")
        sent_at = sandbox.clock.wall()
        app.tasks["job"].delay()
        sandbox.advance(300)
    assert [round(due_at.timestamp() - sent_at) for due_at in seen] == [0, 250]
    assert {due_at.utcoffset() for due_at in seen} == {timedelta(hours=9)}


def test_each_plain_call_has_one_due_time_of_its_own(app):
    @app.task(bind=True)
    def slow(task):
        before = task.request.due_at
        sandbox.advance(10)
        return [before, task.request.due_at]

    with Sandbox(app) as sandbox:
        assert slow.request.due_at.tzinfo is not None
        sandbox.advance(100)
        started_at = sandbox.clock.wall()
        seen = slow() + slow()
    assert [round(due_at.timestamp() - started_at) for due_at in seen] == [0, 0, 10, 10]


def test_a_header_named_due_at_stays_readable_as_an_attribute(app):
    @app.task(bind=True)
    def read(task):
        return task.request.due_at

    with Sandbox(app):
        assert read.apply_async(headers={"due_at": "its own header"}).get() == "its own header"


@pytest.mark.slow
def test_the_due_time_of_a_signed_message_cannot_be_changed_removed_or_added(app, tmp_path, request):
    pytest.importorskip("cryptography")
    request.addfinalizer(enable_insecure_serializers)
    request.addfinalizer(lambda: unregister("auth"))
    app.conf.update(make_signer(tmp_path, "shop").settings())
    app.setup_security()
    seen = retrying_once(app)
    forged = "2001-01-01T00:00:00+00:00"

    def forge(message, changes):
        headers = msgspec.json.decode(message.headers) | changes
        return replace(message, headers=msgspec.json.encode(headers))

    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", DAY_S)
        app.schedules.trigger("entry")
        app.send_task("job")
        periodic, plain = (each.message for each in sandbox.sent)
        mark = msgspec.json.decode(periodic.headers)[TICK_HEADER] | {"due_at": forged}
        app.control.purge()
        app._celeriac.producer.broker().publish(
            [
                forge(periodic, {TICK_HEADER: mark}),
                forge(periodic, {TICK_HEADER: None}),
                forge(plain, {TICK_HEADER: mark | {"id": plain.id}, "due_at": forged}),
            ]
        )
        sandbox.drain()
        assert ["changed in transit" in letter.reason for letter in sandbox.dead()] == [True, True]
        assert [round(sandbox.clock.wall() - due_at.timestamp()) for due_at in seen] == [0]


@pytest.mark.parametrize(("kind", "options"), [*((kind, {}) for kind in KINDS), ("plain", {"task_id": "fixed"})])
def test_a_run_counts_while_it_waits_for_its_retry(app, kind, options):
    seen = retrying_once(app, kind)
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 100, overlap="skip", options=options)
        sandbox.advance(150)
        app.schedules.trigger("entry")  # only the worker can leave this one out
        sandbox.advance(260)
        assert app.schedules.get("entry").total_run_count == 2
    assert offsets_s(seen) == [0, 0, 300]


def latest(app):
    result = app.AsyncResult("latest")
    return result.state, type(result.result) if result.failed() else result.result


@pytest.mark.parametrize("kind", ["plain", "coroutine", "unique", "replaced"])
def test_an_entry_with_a_fixed_id_shows_its_latest_outcome(app, kind):
    outcomes = iter([1, 2, None, 4])

    def fetch():
        return next(outcomes) + 0  # None fails

    async def on_loop():
        return fetch()

    def replaced():
        return job.replace(app.task(name="fetch")(fetch).s())

    options = {"unique_for": 30} if kind == "unique" else {}
    job = app.task(name="job", **options)({"coroutine": on_loop, "replaced": replaced}.get(kind, fetch))
    seen = []
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 100, options={"task_id": "latest"})
        for _ in range(4):
            sandbox.advance(100)
            seen.append(latest(app))
    assert seen == [("SUCCESS", 1), ("SUCCESS", 2), ("FAILURE", TypeError), ("SUCCESS", 4)]


def test_an_entry_with_a_fixed_id_shows_the_failure_of_a_run_that_keeps_crashing(app):
    job = app.task(name="job")(lambda: 1)
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 100, options={"task_id": "latest"})
        sandbox.advance(100)
        sandbox.crash_at("before_body", job, times=3)
        sandbox.advance(150)
        assert latest(app) == ("FAILURE", WorkerLostError)


def test_the_last_success_of_a_fixed_id_stays_until_the_next_run_has_an_outcome(app):
    seen = []

    @app.task(name="job", bind=True)
    def job(self):
        seen.append(latest(app))
        if len(seen) == 2:
            self.retry(countdown=50)
        return len(seen)

    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 100, overlap="skip", options={"task_id": "latest"})
        sandbox.advance(210)
        app.schedules.trigger("entry")  # this run is skipped
        sandbox.advance(50)
        assert seen == [("PENDING", None), ("SUCCESS", 1), ("SUCCESS", 1)]
        assert latest(app) == ("SUCCESS", 3)


@pytest.mark.parametrize("kind", ["plain", "durable"])
def test_a_dropped_copy_does_not_end_the_wait_of_its_run(app, kind):
    seen = retrying_once(app, kind)
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 100, overlap="skip")
        sandbox.advance(150)
        mark = sandbox.sent[0].fields.headers[TICK_HEADER]
        app.send_task("job", task_id=mark["id"], headers={TICK_HEADER: {**mark, "copy": "second"}})
        sandbox.advance(260)
    assert offsets_s(seen) == [0, 0, 300]


@pytest.mark.parametrize(("fate", "next_s"), [("purged", 320), ("revoked", 20), ("deleted", 20), ("expires", 20)])
def test_a_retry_that_will_never_run_stops_counting(app, fate, next_s):
    seen = retrying_once(app)
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 20, overlap="skip", options={"expires": 20} if fate == "expires" else {})
        sandbox.advance(25)
        task_id = app.schedules.get("entry").last_task_id
        if fate == "purged":
            app.control.purge()
        elif fate == "revoked":
            app.AsyncResult(task_id).revoke()
        elif fate == "deleted":
            app.operations.queues.deleting("celery", task_id).run()
        sandbox.advance(next_s)
    assert offsets_s(seen) == [0, next_s]


def test_a_durable_run_that_is_lost_counts_for_a_day(app):
    seen = retrying_once(app, "durable")
    with Sandbox(app) as sandbox:
        app.schedules.add("entry", "job", 5 * 3600, overlap="skip")
        sandbox.advance(5 * 3600 + 1)
        app._celeriac.producer.broker().admin.purge("celery")
        sandbox.advance(25 * 3600)
    assert offsets_s(seen) == [0, 25 * 3600]

"""A sandbox whose clock is set with `now`: every datetime is a time on that clock."""

from __future__ import annotations

from datetime import datetime, timedelta, timezone
from zoneinfo import ZoneInfo

import pytest

from celeriac import Celeriac, durable
from celeriac.exceptions import WaitTimeout
from celeriac.operations import FailureFilter
from celeriac.schedules import crontab
from celeriac.testing import Sandbox

HOUR = timedelta(hours=1)
STARTS = {
    "past": datetime(2001, 2, 3, 4, 5, 6, 789123, tzinfo=timezone.utc),
    "future": datetime(2090, 1, 15, 3, tzinfo=ZoneInfo("Asia/Tokyo")),
}


@pytest.fixture
def app():
    with Celeriac("set", broker="memory://", set_as_current=False, timezone="Europe/Berlin") as app:
        yield app


@pytest.fixture(params=STARTS)
def start(request):
    return STARTS[request.param]


@pytest.fixture
def celery_sandbox_app(app):
    return app


@pytest.fixture
def celery_sandbox_parameters(start):
    return {"now": start}


@pytest.fixture
def sandbox(celery_sandbox):
    return celery_sandbox


@pytest.fixture
def tell_time(app):
    return app.task(name="tell_time", shared=False)(lambda: app.now())  # noqa: PLW0108 - a task needs a function


def is_real(moment):
    return abs(moment - datetime.now(timezone.utc)) < HOUR


def test_app_now_follows_the_clock_in_the_zone_of_the_app(app, sandbox, start, tell_time):
    assert (app.now(), str(app.now().tzinfo)) == (start, "Europe/Berlin")
    sandbox.advance("1 hour")
    assert app.now() == tell_time.delay().get() == start + HOUR


def test_an_eta_is_a_time_on_the_clock(app, sandbox, start, tell_time):
    sandbox.advance("1 day")
    results = [tell_time.apply_async(eta=eta) for eta in (app.now() + HOUR, start + 25 * HOUR)]

    sandbox.assert_sent(tell_time, eta=start + 25 * HOUR, times=2)
    sandbox.assert_not_sent(tell_time, eta=start + 26 * HOUR)
    assert sandbox.advance(3599) == []
    assert len(sandbox.advance(1)) == 2
    assert [result.get() for result in results] == [start + 25 * HOUR] * 2


def test_the_eta_of_a_retry_and_of_a_later_step_is_a_time_on_the_clock(app, sandbox, start, tell_time):
    @app.task(bind=True, shared=False)
    def again(self):
        if not self.request.retries:
            raise self.retry(eta=app.now() + HOUR)
        return app.now()

    assert again.delay().get() == start + HOUR
    assert (tell_time.si() | tell_time.si().set(eta=start + 5 * HOUR)).delay().get() == start + 5 * HOUR


def test_expires_is_a_time_on_the_clock(sandbox, start, tell_time):
    results = [tell_time.apply_async(countdown=delay_s, expires=start + HOUR) for delay_s in (3599, 3601)]

    sandbox.assert_sent(tell_time, expires=start + HOUR, times=2)
    sandbox.advance("2 hours")
    assert [result.state for result in results] == ["SUCCESS", "REVOKED"]


def test_the_waits_of_a_durable_task_end_on_the_clock(app, sandbox, start):
    @app.task(durable=True, shared=False)
    def wait():
        durable.sleep("a duration", HOUR)
        first = durable.step("first", app.now)
        durable.sleep("a time", start + 48 * HOUR)
        second = durable.step("second", app.now)
        with pytest.raises(WaitTimeout):
            durable.wait_for("nothing", timeout=start + 50 * HOUR)
        return [first, second, app.now()]

    assert wait.delay().get() == [start + hours * HOUR for hours in (1, 48, 50)]


def test_a_schedule_goes_by_the_clock(app, sandbox, start, tell_time):
    app.add_periodic_task(crontab(hour=7, minute=30), tell_time.s())

    (run,) = (run for run in sandbox.advance("1 day") if run.task == tell_time.name)
    ran = app.AsyncResult(run.id).get()
    assert start < ran < start + 24 * HOUR
    assert f"{ran.astimezone(app.timezone):%H:%M}" == "07:30"


def test_a_cancelled_retry_frees_its_key_at_once(app, sandbox):
    @app.task(bind=True, ordered_by="account", shared=False)
    def post(self, account, is_stuck):
        if is_stuck:
            raise self.retry(countdown=3600)

    stuck, later = post.delay(7, True), post.delay(7, False)
    sandbox.drain()
    stuck.revoke()
    sandbox.drain()
    assert later.state == "SUCCESS"


def test_failures_have_their_age_and_expiry_by_the_clock(app, sandbox, start):
    fail = app.task(name="fail", shared=False)(lambda: 1 / 0)
    for hours in (1, 3):
        fail.apply_async(expires=start + hours * HOUR)
    sandbox.advance("2 hours")

    failures = app.operations.failures
    assert failures.retry(FailureFilter(since=HOUR)).count == 0
    assert failures.retry(FailureFilter(since=3 * HOUR)).count == 1


def test_app_now_is_real_again_after_the_sandbox(app, start):
    with pytest.raises(ZeroDivisionError), Sandbox(app, now=start):
        raise ZeroDivisionError
    assert is_real(app.now())


def test_without_now_datetimes_stay_on_the_real_clock(app, tell_time):
    with Sandbox(app) as sandbox:
        sandbox.advance("1 day")
        assert is_real(app.now())
        tell_time.apply_async(eta=app.now() + HOUR)
        assert (len(sandbox.advance(3500)), len(sandbox.advance(101))) == (0, 1)


@pytest.mark.parametrize(
    ("now", "error", "text"),
    [
        (STARTS["past"].replace(tzinfo=None), ValueError, "has no time zone"),
        (STARTS["past"].date(), TypeError, "is not a datetime"),
        ("2030-01-15T09:00Z", TypeError, "is not a datetime"),
        (0, TypeError, "is not a datetime"),
    ],
)
def test_now_must_be_a_datetime_with_a_zone(app, now, error, text):
    with pytest.raises(error, match=f"now=.* {text}"):
        Sandbox(app, now=now)

"""Run now, for each wait of a durable task, in the sandbox."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from celeriac import Celeriac, Limit, durable
from celeriac.operations import WaitingFilter
from celeriac.testing import Sandbox

DAY_S = 86400
RETRIES = {"autoretry_for": (ConnectionError,), "default_retry_delay": DAY_S}
by_id_and_all = pytest.mark.parametrize("selection", ["job", WaitingFilter()], ids=["id", "all"])


class Provider:
    """A service that refuses requests until it has recovered."""

    def __init__(self) -> None:
        self.has_recovered = False
        self.served: list[str] = []

    def ask(self, name: str) -> None:
        if not self.has_recovered:
            raise ConnectionError("429")
        self.served.append(name)

    async def ask_after(self, name: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        self.ask(name)


@pytest.fixture
def provider() -> Provider:
    return Provider()


@pytest.fixture
def app(provider) -> Iterator[Celeriac]:
    with Celeriac("shop", set_as_current=False) as app:
        once = app.task(name="once", shared=False)(provider.ask)
        patient = app.task(name="patient", shared=False, **RETRIES)(provider.ask)

        @app.task(name="flow", shared=False, durable=True, **RETRIES)
        def flow(what):
            if what == "step":
                durable.step("ask", provider.ask, what)
            elif what == "body":
                provider.ask(what)
            elif what == "call":
                durable.call(durable.Step("ask", **RETRIES), once.s(what), timeout=2 * DAY_S)
            elif what == "member":
                durable.call("ask", patient.s(what))
            elif what == "undo":
                with durable.undo("charge", once.s(what)):
                    durable.step("charge", str)
                    durable.cancel("out of stock")
            elif what == "event":
                durable.wait_for("approval", timeout=DAY_S)
            elif what == "limit":
                for _ in range(2):
                    durable.step(durable.Step("ask", limits=[Limit("api", rate="1/d")]), str)
            else:
                durable.sleep("trial", DAY_S)

        @app.task(name="branches", shared=False, durable=True, **RETRIES)
        async def branches(what):
            # The second step fails first, and a replay gets to the first step first.
            await asyncio.gather(
                durable.astep("first", provider.ask_after, "first", 0.02),
                durable.astep("second", provider.ask_after, "second", 0.01),
            )
            if what == "then sleep":
                await durable.asleep("trial", DAY_S)

        yield app


@pytest.fixture
def sandbox(app) -> Iterator[Sandbox]:
    with Sandbox(app) as sandbox:
        yield sandbox


def start(app, sandbox, what, task="flow"):
    result = app.tasks[task].apply_async((what,), task_id="job")
    sandbox.drain()
    return result


def retry_now_of(app, task_id):
    """Return the queue and the id that the button "Retry now" sends, or None if the page has no such button."""
    retrying = app.operations.timelines.read(task_id).retrying
    return (retrying.backoff_queue, retrying.task_id) if retrying and retrying.backoff_queue else None


@by_id_and_all
@pytest.mark.parametrize(
    ("task", "what", "served", "state"),
    [
        ("flow", "step", ["step"], "SUCCESS"),
        ("flow", "body", ["body"], "SUCCESS"),
        ("flow", "call", ["call"], "SUCCESS"),
        ("flow", "undo", ["undo"], "REVOKED"),
        ("branches", "two backoffs", ["first", "second"], "SUCCESS"),
        ("patient", "ordinary", ["ordinary"], "SUCCESS"),
    ],
)
def test_a_backoff_is_ended_but_not_by_the_preview(app, sandbox, provider, selection, task, what, served, state):
    result = start(app, sandbox, what, task)
    provider.has_recovered = True
    action = app.operations.queues.running_now("celery", selection)

    preview = action.preview()
    assert (preview.count, sandbox.drain(), retry_now_of(app, "job")) == (1, [], ("celery", "job"))

    report = action.run(preview)
    assert (report.count, report.warnings, report.skipped, retry_now_of(app, "job")) == (1, {}, {}, None)
    sandbox.drain()
    assert (sorted(provider.served), result.state) == (served, state)


@by_id_and_all
@pytest.mark.parametrize(
    ("what", "reason"), [("sleep", "sleeps"), ("event", "waits for an event"), ("limit", "waits for its rate limit")]
)
def test_another_wait_goes_on_and_is_not_counted(app, sandbox, provider, selection, what, reason):
    result = start(app, sandbox, what)
    provider.has_recovered = True
    action = app.operations.queues.running_now("celery", selection)

    for report in (action.preview(), action.run()):
        (text,) = report.skipped.values() if selection == "job" else report.warnings
        assert (report.count, reason in text) == (0, True)
    assert (sandbox.drain(), provider.served, result.ready(), retry_now_of(app, "job")) == ([], [], False, None)


def test_the_sleep_after_an_ended_backoff_lasts_its_whole_time(app, sandbox, provider):
    result = start(app, sandbox, "then sleep", "branches")
    provider.has_recovered = True

    assert app.operations.queues.running_now("celery", "job").run().count == 1
    sandbox.advance(DAY_S - 1)
    assert (sorted(provider.served), result.ready()) == (["first", "second"], False)
    sandbox.advance(2)
    assert result.state == "SUCCESS"


def test_the_page_of_a_caller_ends_the_backoff_of_its_member(app, sandbox, provider):
    result = start(app, sandbox, "member")
    provider.has_recovered = True
    report = app.operations.queues.running_now("celery", "job").run()
    assert (report.count, "the tasks that it has called" in report.skipped["job"]) == (0, True)

    assert app.operations.queues.running_now(*retry_now_of(app, "job")).run().count == 1
    sandbox.drain()
    assert (provider.served, result.state) == (["member"], "SUCCESS")


def test_a_step_that_fails_again_waits_for_its_next_retry(app, sandbox):
    start(app, sandbox, "step")
    app.operations.queues.running_now("celery", "job").run()
    assert [run.state for run in sandbox.advance(60)] == ["RETRY"]
    assert app.operations.timelines.read("job").retrying.attempt == 3


@by_id_and_all
def test_the_spent_timer_of_a_cancelled_task_is_not_counted(app, sandbox, provider, selection):
    result = start(app, sandbox, "step")
    result.revoke()
    sandbox.drain()
    provider.has_recovered = True

    report = app.operations.queues.running_now("celery", selection).run()
    sandbox.drain()
    assert (report.count, [*report.skipped]) == (0, ["job"] if selection == "job" else [])
    assert (provider.served, result.state) == ([], "REVOKED")


def test_a_spent_timer_does_not_hide_the_backoff_that_follows_it(app, sandbox, provider):
    @app.task(shared=False, durable=True, **RETRIES)
    def approved():
        durable.wait_for("approval", timeout=60)
        durable.step("ask", provider.ask, "approved")

    result = approved.delay()
    sandbox.drain()
    result.notify("approval")
    sandbox.drain()
    provider.has_recovered = True

    report = app.operations.queues.running_now("celery", result.id).run()
    sandbox.drain()
    assert (report.count, report.skipped, provider.served) == (1, {}, ["approved"])

"""The sandbox blocks real brokers, runs schedules, and can raise what tasks raise."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from celeriac import Celeriac, chain, chord, group
from celeriac.schedules import crontab
from celeriac.testing import Sandbox, start_worker
from support.waiting import limit_s


@pytest.fixture
def app():
    with Celeriac("sandboxed", broker="amqp://nobody.invalid", backend="rpc://", set_as_current=False) as app:
        yield app


@pytest.fixture
def real(tmp_path):
    with Celeriac("real", broker=f"sqlite:///{tmp_path}/real.db", set_as_current=False) as real:
        real.task(name="one")(lambda *_: 1)
        yield real


def in_batch(app):
    with app.batch():
        app.send_task("one")


USES = {
    "delay": lambda app: app.tasks["one"].delay(),
    "by name": lambda app: app.send_task("one", countdown=5),
    "coroutine": lambda app: asyncio.run(app.asend_task("one")),
    "batch": in_batch,
    "group": lambda app: group(app.signature("one"), app.signature("one")).delay(),
    "broadcast": lambda app: app.control.broadcast("shutdown"),
    "revoke": lambda app: app.control.revoke("some-id"),
    "purge": lambda app: app.control.purge(),
    "operations": lambda app: app.operations.queues.purge("celery"),
    "backlog": lambda app: app._celeriac.producer.broker().backlog.measure("celery"),
    "connection": lambda app: app.connection_for_write().broker.admin.purge("celery"),
    "new broker": lambda app: app._celeriac.make_broker().open(),
}


def waiting(app):
    return sum(depth.ready + depth.delayed for depth in app._celeriac.producer.broker().admin.depth())


@pytest.mark.slow
@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_another_app_cannot_use_its_broker_on_any_thread(app, real, use, is_connected):
    if is_connected:
        use(real)
        real.send_task("one")
    before = waiting(real) if is_connected else 0
    with Sandbox(app), ThreadPoolExecutor(1) as pool, pytest.raises(RuntimeError, match="celery_sandbox_app"):
        pool.submit(use, real).result()
    assert waiting(real) == before
    use(real)


@pytest.mark.slow
@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_the_sandboxed_app_leaves_its_real_broker_alone(real, use):
    real.send_task("one")
    earlier = real.operations
    with Sandbox(real):
        use(real)
        with pytest.raises(RuntimeError, match="before the sandbox"):
            earlier.queues.purge("celery")
    assert waiting(real) == 1


def test_a_worker_outlives_a_sandbox_and_two_apps_can_have_one_each(app, real):
    with start_worker(real, perform_ping_check=False):
        with Sandbox(app), Sandbox(real) as inner:
            app.send_task("elsewhere")
            assert (real.send_task("one").get(), len(inner.sent)) == (1, 1)
        assert real.send_task("one").get(limit_s(10)) == 1


@pytest.mark.parametrize("schedules", [True, False])
def test_advance_runs_schedules_at_their_times(app, schedules, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    app.task(name="nightly", schedule={"schedule": crontab(0, 3), "missed": "skip"})(lambda: None)
    poll = app.task(name="poll")(lambda: None)
    with Sandbox(app, schedules=schedules) as sandbox:
        assert [run.at % 86400 for run in sandbox.advance("2 days")] == [3 * 3600] * 2 * schedules
        app.schedules.pause("nightly")
        app.schedules.add("stored", poll, 3600)
        app.add_periodic_task(7200, poll.s(), name="declared")
        assert sandbox.drain() == []
        assert [run.task for run in sandbox.advance("1 day")] == ["poll"] * 36 * schedules
    assert not list(tmp_path.iterdir())


@pytest.fixture
def fail(app):
    @app.task(throws=(PermissionError,), autoretry_for=(OSError,), dont_autoretry_for=(PermissionError,), max_retries=1)
    def fail(kind):
        raise {"key": KeyError, "expected": PermissionError, "retried": OSError}[kind]

    return fail


def test_propagate_raises_final_failures_that_the_test_has_not_retrieved(app, fail):
    done = app.task(name="done")(lambda *_: 1)
    with Sandbox(app, propagate=True) as sandbox:
        fail.delay("key")
        with pytest.raises(KeyError) as raised:
            sandbox.drain()
        assert raised.traceback[-1].name == "fail"
        fail.delay("expected")
        fail.delay("retried")
        sandbox.drain()
        with pytest.raises(OSError):
            sandbox.advance("1 hour")
        for call in (fail.s("key"), chain(fail.s("key"), done.s()), chord([fail.s("key")], done.s())):
            with pytest.raises(KeyError):
                call.delay().get()
    with pytest.raises(KeyError), Sandbox(app, propagate=True):
        fail.delay("key")
        assert done.delay().get() == 1


def test_a_coroutine_gets_the_exception_once_and_can_close_the_sandbox(app):
    @app.task
    async def fail():
        raise KeyError

    async def main():
        with Sandbox(app, propagate=True), pytest.raises(KeyError):
            await (await fail.adelay())

    asyncio.run(main())


@pytest.mark.parametrize("is_step", [False, True])
def test_an_expected_failure_does_not_excuse_that_of_another_task(app, fail, is_step):
    other = app.task(name="other")(lambda: 1 / 0)
    with Sandbox(app, propagate=True) as sandbox:
        other.delay()
        with pytest.raises(KeyError):
            (fail.s("key") | other.si() if is_step else fail.s("key")).delay().get()
        with pytest.raises(ZeroDivisionError):
            sandbox.drain()


def test_a_failure_during_one_wait_can_be_received_by_the_next(app, fail):
    with Sandbox(app, propagate=True):
        failed = fail.delay("key")
        assert app.task(name="done")(lambda: 1).delay().get() == 1
        with pytest.raises(KeyError):
            failed.get()


def test_results_are_kept_although_the_app_has_no_result_store():
    with Celeriac("bare", backend="disabled", set_as_current=False) as app, Sandbox(app):
        assert app.task(name="done")(lambda: 1).delay().get() == 1

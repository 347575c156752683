"""A durable task has an application context for its body, and a new one for each step."""

import asyncio
import inspect
from itertools import product

import pytest
from flask import Flask, current_app, g, has_app_context
from flask_sqlalchemy import SQLAlchemy

from celeriac import Celeriac, Task, durable
from celeriac._state import use_as_current
from celeriac.contrib.flask import init_app
from celeriac.testing import Sandbox

pytestmark = pytest.mark.slow

db = SQLAlchemy()


class Account(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    plan = db.Column(db.String)


class CallsSuper(Task):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


class CallsRun(Task):
    """A plain call of such a task is only a call of its function, without a journal or an integration."""

    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


@pytest.fixture
def web(tmp_path):
    web = Flask("shop")
    web.config.update(TRIAL_S=60, SQLALCHEMY_DATABASE_URI=f"sqlite:///{tmp_path}/shop.db")
    db.init_app(web)
    with web.app_context():
        db.create_all()
        db.session.add(Account(id=1, plan="new"))
        db.session.commit()

    yield web

    with web.app_context():
        db.engine.dispose()


@pytest.fixture
def app(web):
    with use_as_current(None), Celeriac("shop", broker="memory://") as app:
        yield init_app(web, app)


def run_in_sandbox(task):
    with Sandbox(task.app) as sandbox:
        result = task.delay()
        sandbox.advance(120)
        return result.get()


def run_eagerly(task):
    return task.apply().get()


def call(task):
    value = task()
    return asyncio.run(value) if inspect.iscoroutine(value) else value


def stored_plan(web):
    with web.app_context():
        return db.session.get_one(Account, 1).plan


def change_plan():
    db.session.get_one(Account, 1).plan = "paid"


def change_plan_with_sql():
    db.session.execute(db.update(Account).values(plan="paid"))


def commit_plan():
    change_plan()
    db.session.commit()


def one_step(app, function, *, is_async):
    """Declare a durable task that has only this step."""

    def body():
        durable.step("change", function)

    async def async_body():
        await durable.astep("change", function)

    return app.task(async_body if is_async else body, durable=True)


@pytest.mark.parametrize(
    ("run", "base"),
    [*product([run_in_sandbox, run_eagerly], [Task, CallsSuper, CallsRun]), (call, Task), (call, CallsSuper)],
)
@pytest.mark.parametrize("is_async", [False, True])
def test_the_body_has_a_context_and_each_step_is_torn_down(web, app, run, base, is_async):
    torn_down = []
    web.teardown_appcontext(lambda _error: torn_down.append(g.get("owner")))

    def mark(name):
        earlier, g.owner = g.get("owner"), name
        return earlier

    def body():
        g.owner = "body"
        first = durable.step("first", mark, "first")
        durable.sleep("trial", current_app.config["TRIAL_S"])
        return [first, durable.step("second", mark, "second"), g.owner, torn_down[-1]]

    async def async_body():
        g.owner = "body"
        first = await durable.astep("first", mark, "first")
        await durable.asleep("trial", current_app.config["TRIAL_S"])
        return [first, await durable.astep("second", mark, "second"), g.owner, torn_down[-1]]

    task = app.task(async_body if is_async else body, durable=True, base=base)

    assert run(task) == [None, None, "body", "second"]
    assert (torn_down.count("first"), torn_down.count("second"), torn_down[-1]) == (1, 1, "body")
    assert not has_app_context()


def test_a_plain_call_and_its_steps_use_the_callers_context(web, app):
    @app.task(durable=True)
    def users():
        return [g.user, durable.step("user", lambda: g.user)]

    with web.app_context():
        g.user = "ann"
        assert users() == ["ann", "ann"]


@pytest.mark.parametrize("run", [run_in_sandbox, run_eagerly])
def test_the_body_may_read_between_steps(web, app, run):
    @app.task(durable=True)
    def upgrade():
        db.session.get_one(Account, 1)
        durable.step("upgrade", commit_plan)
        db.session.scalars(db.select(Account)).all()
        durable.sleep("trial", 60)

    run(upgrade)
    assert stored_plan(web) == "paid"


@pytest.mark.parametrize("change", [change_plan, change_plan_with_sql])
def test_a_step_is_refused_while_the_body_has_uncommitted_changes(app, change):
    @app.task(durable=True)
    def upgrade():
        change()
        durable.step("commit", db.session.commit)

    with pytest.raises(RuntimeError, match="inside the transaction of a SQLAlchemy session"):
        run_in_sandbox(upgrade)


def test_a_step_that_changes_an_instance_of_the_bodys_session_fails(app):
    def upgrade_account(account):
        account.plan = "paid"
        db.session.commit()  # the step's session, which does not have the account

    @app.task(durable=True)
    def upgrade():
        durable.step("upgrade", upgrade_account, db.session.get_one(Account, 1))

    with pytest.raises(RuntimeError, match="commit inside the step's function"):
        run_in_sandbox(upgrade)


@pytest.mark.parametrize("change", [change_plan, change_plan_with_sql])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_step_whose_changes_the_teardown_drops_fails(app, change, is_async):
    with pytest.raises(RuntimeError, match="commit inside the step's function"):
        run_in_sandbox(one_step(app, change, is_async=is_async))


@pytest.mark.parametrize("change", [change_plan, change_plan_with_sql])
@pytest.mark.parametrize("is_async", [False, True])
def test_a_teardown_function_may_commit_for_a_step(web, app, change, is_async):
    web.teardown_appcontext(lambda _error: db.session.commit())

    run_in_sandbox(one_step(app, change, is_async=is_async))
    assert stored_plan(web) == "paid"

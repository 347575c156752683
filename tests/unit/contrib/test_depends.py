"""FastAPI's dependencies in tasks and steps. The annotations here are text, as in most applications."""

from __future__ import annotations

import asyncio
import inspect
from dataclasses import dataclass
from functools import lru_cache, partial, wraps
from typing import Annotated

import fast_depends
import pytest
from fastapi import BackgroundTasks, Cookie, Depends, Header, Query, Request, Response
from fastapi.security import OAuth2PasswordBearer
from pydantic import BaseModel
from typing_extensions import TypeAliasType

from celeriac import Celeriac, durable
from celeriac.contrib.depends import inject, override
from celeriac.testing import Sandbox

events = []


@pytest.fixture
def app():
    with Celeriac("depends", broker="memory://", set_as_current=False) as app:
        yield app


@pytest.fixture
def sandbox(app):
    events.clear()
    with Sandbox(app) as box:
        yield box


def run(sandbox, task, *args, **kwargs):
    result = task.delay(*args, **kwargs)
    sandbox.drain()
    return result.get()


class Order(BaseModel):
    tenant: str


def get_url():
    return "real"


def get_session(url: Annotated[str, Depends(get_url)]):
    events.append("open")
    try:
        yield f"{url} session"
        events.append("commit")
    finally:
        events.append("close")


async def get_async_session(url: Annotated[str, Depends(get_url)]):
    events.append("open")
    try:
        yield f"{url} session"
        events.append("commit")
    finally:
        events.append("close")


SessionDep = Annotated[str, Depends(get_session)]
AliasedSession = TypeAliasType("AliasedSession", SessionDep)


def test_callers_pass_only_the_arguments_which_are_checked_and_converted(app, sandbox):
    @app.task(fair_by="order.tenant")
    @inject
    def store(session: SessionDep, order: Order, copies: int = 1):
        return [session, order.tenant, copies]

    assert run(sandbox, store, Order(tenant="acme")) == ["real session", "acme", 1]
    assert run(sandbox, store, order=Order(tenant="acme"), copies=2) == ["real session", "acme", 2]
    assert events == ["open", "commit", "close"] * 2

    for wrong in ({}, {"order": Order(tenant="acme"), "session": "mine"}):
        with pytest.raises(TypeError, match=r"order|session"):
            store.delay(**wrong)


def test_all_kinds_of_parameter_and_any_name_reach_the_task(app, sandbox):
    @app.task(bind=True)
    @inject
    def collect(self, first, /, session: AliasedSession, *more, stack, call=0, **rest):
        return [self.name == collect.name, first, session, more, stack, call, rest]

    expected = [True, 1, "real session", [2, 3], 4, 0, {"nested": 5}]
    assert run(sandbox, collect, 1, 2, 3, stack=4, nested=5) == expected


@pytest.mark.parametrize("dependency", [get_session, get_async_session])
def test_a_coroutine_gets_a_new_session_for_each_attempt(app, sandbox, dependency):
    @app.task(bind=True)
    @inject
    async def fetch(self, page: int, session: str = Depends(dependency)):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return f"{page} {session}"

    assert run(sandbox, fetch, 1) == "1 real session"
    assert events == ["open", "close", "open", "commit", "close"]


def test_an_error_in_the_clean_up_fails_the_task(app, sandbox):
    def get_failing():
        yield
        raise OSError("the commit has failed")

    @app.task
    @inject
    def write(session=Depends(get_failing)): ...

    with pytest.raises(OSError, match="commit"):
        run(sandbox, write)


@dataclass
class Repository:
    session: SessionDep


class Checker:
    def __call__(self, session: SessionDep):
        yield f"checked {session}"


@lru_cache
def get_settings():
    return "settings"


def get_labelled(label: str, session: SessionDep):
    return f"{label} {session}"


def test_classes_objects_and_partials_share_one_session(app, sandbox):
    checker = Checker()
    get_mine = partial(get_labelled, label="mine")

    @app.task
    @inject
    def use(
        repository: Annotated[Repository, Depends()],
        checked=Depends(checker),
        settings=fast_depends.Depends(get_settings),
        labelled=Depends(get_mine),
    ):
        return [repository.session, checked, settings, labelled]

    assert run(sandbox, use) == ["real session", "checked real session", "settings", "mine real session"]
    assert events == ["open", "commit", "close"]


def test_a_dependency_without_the_cache_is_opened_for_each_use(app, sandbox):
    @app.task
    @inject
    def use(a: SessionDep, b=Depends(get_session, use_cache=False), c=Depends(get_session, use_cache=False)): ...

    run(sandbox, use)
    assert events.count("open") == 3


def test_equal_names_do_not_mix_up_dependencies_and_arguments(app, sandbox):
    @app.task
    @inject
    def use(url: str, session=Depends(lambda: "replica"), repository: Repository = Depends()):
        return [url, session, repository.session]

    assert run(sandbox, use, "mine") == ["mine", "replica", "real session"]


def get_account(account_id: int, session: SessionDep, currency: str = "EUR"):
    return f"{account_id} {currency} {session}"


def test_a_plain_parameter_of_a_dependency_gets_the_argument_of_its_name(app, sandbox):
    @app.task
    @inject
    def bill(account_id: int = 7, account=Depends(get_account)):
        return account

    assert run(sandbox, bill, 3) == "3 EUR real session"
    assert run(sandbox, bill) == "7 EUR real session"


def test_overrides_nest_and_end_with_their_blocks(app, sandbox):
    @app.task
    @inject
    def show(session: SessionDep):
        return session

    with override(get_url, lambda: "outer"):
        with override(get_url, lambda: "inner"):
            assert run(sandbox, show) == "inner session"
        assert show() == "outer session"
    assert run(sandbox, show) == "real session"


def with_request(request: Request): ...
def with_response(response: Response): ...
def with_background(later: BackgroundTasks): ...
def with_header(request: Annotated[str | None, Header()] = None): ...
def with_cookie(token: str = Cookie("")): ...
def with_query(limit: int = Query(10)): ...
def with_scheme(token: str = Depends(OAuth2PasswordBearer("token"))): ...


@pytest.mark.parametrize(
    "dependency", [with_request, with_response, with_background, with_header, with_cookie, with_query, with_scheme]
)
def test_a_dependency_that_needs_a_request_is_refused_at_the_definition(dependency):
    async def report(request: Order, value=Depends(dependency)): ...

    with pytest.raises(TypeError, match=r"report: the dependency \w+ needs a request for its parameter \w+\. Pass"):
        inject(report)


@pytest.mark.parametrize(
    ("dependency", "message"),
    [
        (get_account, "get_account has a parameter account_id .* Give the task a parameter named account_id"),
        (get_async_session, "get_async_session is asynchronous. Write the task as `async def`"),
    ],
)
def test_other_dependencies_that_cannot_work_are_refused_at_the_definition(dependency, message):
    def report(value=Depends(dependency)): ...

    with pytest.raises(TypeError, match=message):
        inject(report)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("option", "value", "advice"), [("scope", "lifespan", "preload="), ("max_concurrency", 2, "Limit")]
)
def test_an_option_that_spans_runs_is_refused_at_the_definition(option, value, advice, is_nested):
    if option not in inspect.signature(Depends).parameters:
        pytest.skip("this FastAPI lacks the option")
    marker = Depends(partial(get_session), **{option: value})

    def get_repository(session=marker): ...
    def report(value=Depends(get_repository) if is_nested else marker): ...

    with pytest.raises(TypeError, match=f"report: the dependency get_session has {option}.*{advice}"):
        inject(report)


@pytest.mark.skipif("scope" not in inspect.signature(Depends).parameters, reason="this FastAPI lacks the option")
@pytest.mark.parametrize("scope", ["function", "request"])
def test_a_scope_within_a_run_is_accepted(sandbox, scope):
    @inject
    def show(session=Depends(get_session, scope=scope)):
        return session

    assert show() == "real session"
    assert events == ["open", "commit", "close"]


def get_forgetful_session():
    try:
        yield
    except BaseException:
        events.append("rollback")


async def get_forgetful_async_session():
    try:
        yield
    except BaseException:
        events.append("rollback")


def test_a_dependency_that_catches_everything_stops_no_retry_and_lets_no_other_commit(app, sandbox):
    @app.task(autoretry_for=[OSError], default_retry_delay=0, bind=True)
    @inject
    def fetch(self, session: SessionDep, forgetful=Depends(get_forgetful_session)):
        if self.request.retries == 0:
            raise OSError
        if self.request.retries == 1:
            raise self.retry(countdown=0)
        return "fetched"

    assert run(sandbox, fetch) == "fetched"
    assert events == ["open", "rollback", "close"] * 2 + ["open", "commit", "close"]


@pytest.mark.parametrize("inner", [get_forgetful_session, get_forgetful_async_session])
@pytest.mark.parametrize("outer", [get_session, get_async_session])
@pytest.mark.parametrize("ending", ["wait", "cancellation"])
def test_an_interrupted_coroutine_closes_the_last_dependency_first(app, sandbox, ending, outer, inner):
    @app.task(durable=ending == "wait")
    @inject
    async def sync(session=Depends(outer), forgetful=Depends(inner)):
        if ending == "wait":
            await durable.asleep("pause", 3600)
        else:
            asyncio.current_task().cancel()
            await asyncio.Event().wait()

    if ending == "wait":
        result = sync.delay()
        sandbox.drain()
        assert not result.ready()
    else:
        with pytest.raises(asyncio.CancelledError):
            asyncio.run(sync.run())
    assert events == ["open", "rollback", "close"]


def test_a_decorator_that_would_end_the_session_before_the_coroutine_runs_is_refused(app, sandbox):
    def logged(function):
        return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))  # noqa: PLW0108 - it is the wrapper

    async def report(session: SessionDep):
        events.append("body")

    with pytest.raises(TypeError, match=r"get_session would be closed before .* Write @inject directly above"):
        inject(logged(report))

    run(sandbox, app.task(logged(inject(report))))
    assert events == ["open", "body", "commit", "close"]


def test_the_wrong_order_of_decorators_is_refused(app):
    @app.task
    def report(session: SessionDep): ...

    with pytest.raises(TypeError, match=r"write it below @app\.task"):
        inject(report)


def test_a_step_commits_its_session_before_the_task_waits(app, sandbox):
    @inject
    def write(page: int, session: SessionDep):
        return f"{page} {session}"

    @app.task(durable=True)
    def sync():
        first = durable.step("first", write, 1)
        durable.sleep("pause", 3600)
        return [first, durable.step("second", write, 2)]

    result = sync.delay()
    sandbox.drain()
    assert events == ["open", "commit", "close"]

    sandbox.advance(3600)
    assert result.get() == ["1 real session", "2 real session"]
    assert events == ["open", "commit", "close"] * 2


@pytest.mark.parametrize("dependency", [get_session, get_async_session])
def test_a_wait_closes_the_dependencies_of_a_durable_coroutine(app, sandbox, dependency):
    @app.task(durable=True)
    @inject
    async def sync(session=Depends(dependency)):
        await durable.asleep("pause", 3600)
        return session

    result = sync.delay()
    sandbox.drain()
    assert events == ["open", "close"]

    sandbox.advance(3600)
    assert result.get() == "real session"

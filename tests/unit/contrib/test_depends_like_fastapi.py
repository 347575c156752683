"""Each kind of dependency, in each wrapper, with each ending: in a task, and in an endpoint of FastAPI as the control."""

from __future__ import annotations

import asyncio
import inspect
import traceback
from contextlib import asynccontextmanager, contextmanager, nullcontext
from functools import lru_cache, partial, update_wrapper, wraps
from typing import Annotated

import pytest
from asgiref.sync import markcoroutinefunction, sync_to_async
from fastapi import Depends, FastAPI

from celeriac import Celeriac
from celeriac.contrib.depends import inject

pytestmark = pytest.mark.slow

events = []


class CommitError(Exception):
    pass


@pytest.fixture(scope="module")
def app():
    with Celeriac("depends", broker="memory://", set_as_current=False) as app:
        yield app


# ---------------------------------------------------------------- the dependencies


def get_host():
    return "db1"


Host = Annotated[str, Depends(get_host)]


@contextmanager
def session_on(name, host, ending):
    events.append("open")
    if ending == "guard raises":
        raise PermissionError

    try:
        yield f"{name} on {host}"
    except ValueError as exc:
        events.append("rollback")
        if ending == "error is replaced":
            raise CommitError from exc
        if ending != "error is swallowed":
            raise
    else:
        events.append("commit")
        if ending == "commit fails":
            raise CommitError


def functions_for(ending):
    """Return a new function of each kind."""

    def plain(name: str = "live", *, host: Host):
        with session_on(name, host, ending if ending == "guard raises" else "") as session:
            return session

    async def coroutine(name: str = "live", *, host: Host):
        return plain(name, host=host)

    def generator(name: str = "live", *, host: Host):
        with session_on(name, host, ending) as session:
            yield session

    async def async_generator(name: str = "live", *, host: Host):
        with session_on(name, host, ending) as session:
            yield session

    return {"plain": plain, "coroutine": coroutine, "generator": generator, "async generator": async_generator}


def object_for(kind, ending, decorator=lambda method: method):
    """Return an object whose `__call__` is of this kind."""
    functions = functions_for(ending)

    def plain(self, name: str = "live", *, host: Host):
        return functions["plain"](name, host=host)

    async def coroutine(self, name: str = "live", *, host: Host):
        return functions["plain"](name, host=host)

    def generator(self, name: str = "live", *, host: Host):
        with session_on(name, host, ending) as session:
            yield session

    async def async_generator(self, name: str = "live", *, host: Host):
        with session_on(name, host, ending) as session:
            yield session

    methods = {"plain": plain, "coroutine": coroutine, "generator": generator, "async generator": async_generator}
    return type("Opener", (), {"__call__": decorator(methods[kind])})()


def decorated(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def decorated_for_keywords(function):
    @wraps(function)
    def wrapper(**kwargs):
        return function(**kwargs)

    return wrapper


def decorated_with_parameters(function):
    @wraps(function)
    def wrapper(name=None, host=None):
        return function(name, host=host)

    return wrapper


def decorated_with_coroutine(function):
    @wraps(function)
    async def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


class Decorated:
    def __init__(self, function):
        update_wrapper(self, function)

    def __call__(self, *args, **kwargs):
        return self.__wrapped__(*args, **kwargs)


def marked_as_coroutine(function):
    def start(name: str = "live", *, host: Host):
        return function(name, host=host)

    return markcoroutinefunction(start)


KINDS = ("plain", "coroutine", "generator", "async generator")
GENERATORS = KINDS[2:]

# These take a function. A name with "archive" binds that value in place of the default.
WRAPPERS = {
    "none": (KINDS, lambda function: function),
    "partial archive": (KINDS, lambda function: partial(function, "archive")),
    "partial keyword archive": (KINDS, lambda function: partial(function, name="archive")),
    "decorator": (KINDS, decorated),
    "two decorators": (KINDS, lambda function: decorated(decorated(function))),
    "decorator for keywords": (KINDS, decorated_for_keywords),
    "decorator with parameters": (KINDS, decorated_with_parameters),
    "decorator object": (KINDS, Decorated),
    "partial archive of decorator": (KINDS, lambda function: partial(decorated(function), "archive")),
    "decorator of partial archive": (KINDS, lambda function: decorated(partial(function, "archive"))),
    "lru_cache": (["plain"], lru_cache),
    "async decorator": (["plain"], decorated_with_coroutine),
    "async sync_to_async": (["plain"], sync_to_async),
    "mark": (["coroutine"], marked_as_coroutine),
    "contextmanager": (["generator"], contextmanager),
    "asynccontextmanager": (["async generator"], asynccontextmanager),
}
# These take a kind and an ending.
OBJECTS = {
    "object": object_for,
    "method": lambda *cell: object_for(*cell).__call__,
    "decorated __call__": lambda *cell: object_for(*cell, decorated),
    "decorated method": lambda *cell: object_for(*cell, decorated).__call__,
    "decorator of object": lambda *cell: decorated(object_for(*cell)),
    "partial archive of object": lambda *cell: partial(object_for(*cell), "archive"),
}
SHAPES = [
    *((kind, wrapper) for wrapper, (kinds, _) in WRAPPERS.items() for kind in kinds),
    *((kind, wrapper) for wrapper in OBJECTS for kind in KINDS),
]
# FastAPI does not look into a partial that is behind a decorator.
SHAPES_OF_FASTAPI = [(kind, wrapper) for kind, wrapper in SHAPES if wrapper != "decorator of partial archive"]


def make_dependency(kind, wrapper, ending):
    if wrapper in OBJECTS:
        return OBJECTS[wrapper](kind, ending)
    _, wrap = WRAPPERS[wrapper]
    return wrap(functions_for(ending)[kind])


# ---------------------------------------------------------------- the runs


def body(session, ending):
    events.append(session)
    if ending.startswith("error"):
        raise ValueError("in the body")


def expected_runs(kind, wrapper):
    """Return the events and the type of the error, by ending."""
    session = "archive on db1" if "archive" in wrapper else "live on db1"
    if kind not in GENERATORS:
        return {
            "success": (["open", "commit", session], None),
            "guard raises": (["open"], PermissionError),
            "error": (["open", "commit", session], ValueError),
        }
    return {
        "success": (["open", session, "commit"], None),
        "guard raises": (["open"], PermissionError),
        "commit fails": (["open", session, "commit"], CommitError),
        "error": (["open", session, "rollback"], ValueError),
        "error is swallowed": (["open", session, "rollback"], ValueError),
        "error is replaced": (["open", session, "rollback"], CommitError),
    }


def make_function(dependency, ending, is_async):
    def plain(session=Depends(dependency)):
        body(session, ending)

    async def coroutine(session=Depends(dependency)):
        body(session, ending)

    return coroutine if is_async else plain


def request(endpoint):
    """Serve one request, and return the error that reaches the server."""

    async def ignore(*_): ...

    site = FastAPI(openapi_url=None)
    site.get("/")(endpoint)
    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": []}
    try:
        asyncio.run(site(scope, ignore, ignore))
    except Exception as exc:
        return exc
    return None


@pytest.mark.parametrize("is_async", [False, True], ids=["def", "async def"])
@pytest.mark.parametrize(("kind", "wrapper"), SHAPES)
def test_a_task_runs_the_dependency_or_is_refused(app, kind, wrapper, is_async):
    needs_loop = kind in ("coroutine", "async generator") or wrapper.startswith("async ")
    if needs_loop and not is_async:
        with pytest.raises(TypeError, match="is asynchronous"):
            inject(make_function(make_dependency(kind, wrapper, "success"), "success", is_async))
        return

    for ending, (expected_events, error_type) in expected_runs(kind, wrapper).items():
        function = make_function(make_dependency(kind, wrapper, ending), ending, is_async)
        task = app.task(name=f"{kind} {wrapper} {is_async} {ending}", shared=False)(inject(function))
        events.clear()
        result = task.apply()

        assert (events, result.result and type(result.result)) == (expected_events, error_type), ending
        if error_type is ValueError:
            assert "in body" in result.traceback, ending


@pytest.mark.skipif("max_concurrency" not in inspect.signature(Depends).parameters, reason="this FastAPI is too old")
@pytest.mark.parametrize(("kind", "wrapper"), SHAPES_OF_FASTAPI)
def test_fastapi_runs_the_dependency_in_the_same_way(kind, wrapper):
    for ending, (expected_events, error_type) in expected_runs(kind, wrapper).items():
        endpoint = make_function(make_dependency(kind, wrapper, ending), ending, is_async=True)
        events.clear()
        error = request(endpoint)

        assert events == expected_events, ending
        if ending == "error is swallowed":  # FastAPI fails too, but with an error of its own
            assert "except" in "".join(traceback.format_exception_only(error))
        else:
            assert (error and type(error)) == error_type, ending


# ---------------------------------------------------------------- what must not be entered or awaited


@pytest.mark.parametrize("kind", GENERATORS)
def test_a_generator_inside_a_coroutine_is_refused(kind):
    dependency = decorated_with_coroutine(functions_for("success")[kind])
    with pytest.raises(TypeError, match="is a generator inside a coroutine"):
        inject(make_function(dependency, "success", is_async=True))


class Client:
    def __init__(self, host: Host):
        self.host = host

    async def __call__(self): ...


@pytest.mark.parametrize("wrap", [lambda cls: cls, partial, decorated])
def test_a_class_is_only_instantiated(wrap):
    dependency = wrap(Client)

    @inject
    def show(client=Depends(dependency)):
        return client.host

    assert show() == "db1"


@pytest.mark.parametrize("wrap", [lambda function: function, decorated, lru_cache])
def test_a_manager_that_a_plain_function_returns_is_not_entered(wrap):
    manager = nullcontext("entered")
    dependency = wrap(lambda: manager)

    @inject
    def show(session=Depends(dependency)):
        return session

    assert show() is manager

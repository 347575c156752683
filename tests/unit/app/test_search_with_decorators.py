"""A search must not select a call by the name of a neighbouring parameter."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

import pytest

from celeriac import Celeriac
from celeriac._core.monitoring.search import Match, Search


def with_session(function: Callable[..., None]) -> Callable[..., None]:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        function("session", *args, **kwargs)

    return wrapper


def passing_on(function: Callable[..., None]) -> Callable[..., None]:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        function(*args, **kwargs)

    return wrapper


def with_user(function: Callable[..., None]) -> Callable[..., None]:
    @wraps(function)
    def wrapper(user: str, *args: Any, **kwargs: Any) -> None:
        function(*args, **kwargs)

    return wrapper


def without_first(function: Callable[..., None]) -> Callable[..., None]:
    @wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> None:
        function(*args[1:], **kwargs)

    return wrapper


def required(session: str, tenant: str, to: str) -> None: ...
def optional(session: str, tenant: str, to: str = "") -> None: ...
def optional_tenant(session: str, tenant: str = "") -> None: ...
def long(session: str, tenant: str, to: str, text: str) -> None: ...
def tenant_first(tenant: str, to: str = "") -> None: ...


@pytest.mark.parametrize(
    ("function", "args", "kwargs", "matches", "shown"),
    [
        (with_session(required), "('globex', 'acme')", "{}", Match.UNKNOWN, "'globex', 'acme'"),
        (with_session(required), "('acme', 'globex')", "{}", Match.UNKNOWN, "'acme', 'globex'"),
        (with_session(required), "('globex', 'initech')", "{}", Match.NO, "'globex', 'initech'"),
        (with_session(required), "()", "{'tenant': 'acme', 'to': 'globex'}", Match.YES, "tenant='acme', to='globex'"),
        (with_session(required), "()", "{'tenant': 'globex', 'to': 'acme'}", Match.NO, "tenant='globex', to='acme'"),
        (with_session(optional), "('globex', 'acme')", "{}", Match.UNKNOWN, "'globex', 'acme'"),
        (with_session(optional), "('acme', 'globex')", "{}", Match.UNKNOWN, "'acme', 'globex'"),
        (with_session(long), "('globex', 'acme', 'xx...", "{}", Match.UNKNOWN, "'globex', 'acme', 'xx..."),
        (with_user(tenant_first), "('acme', 'globex')", "{}", Match.UNKNOWN, "'acme', 'globex'"),
        (without_first(tenant_first), "('acme', 'globex', 'x')", "{}", Match.UNKNOWN, "'acme', 'globex', 'x'"),
        (without_first(tenant_first), "('acme', 'globex')", "{}", Match.UNKNOWN, "'acme', 'globex'"),
        (passing_on(required), "(1, 'acme', 'globex')", "{}", Match.YES, "session=1, tenant='acme', to='globex'"),
        (passing_on(required), "(1, 'globex', 'acme')", "{}", Match.NO, "session=1, tenant='globex', to='acme'"),
        (passing_on(required), "(1, 'acme')", "{'to': 'xx...", Match.YES, "session=1, tenant='acme', to='xx..."),
        (passing_on(required), "(1, 'acme', 'xx...", "{}", Match.YES, "session=1, tenant='acme', to='xx..."),
        (with_session(optional_tenant), "('acme',)", "{}", Match.UNKNOWN, "'acme'"),
        (lambda *args: None, "('acme',)", "{}", Match.UNKNOWN, "'acme'"),
        (passing_on(lambda tenant, *rest: None), "('acme', 1)", "{}", Match.YES, "tenant='acme', 1"),
        (passing_on(lambda url: None), "('acme.example',)", "{}", Match.NO, "url='acme.example'"),
        (passing_on(tenant_first), "('acme',)", "{}", Match.YES, "tenant='acme'"),
        (optional, "(1, 'acme')", "{}", Match.YES, "session=1, tenant='acme'"),
    ],
)
def test_arguments_that_a_decorator_may_shift_have_no_names(
    app: Celeriac, function: Callable[..., None], args: str, kwargs: str, matches: Match, shown: str
) -> None:
    app.task(name="transfer", typing=False)(function)

    search = Search("tenant=acme", app._celeriac.load_tasks)

    assert search.compare("transfer", args, kwargs, ()) is matches
    assert search.with_names("transfer", args, kwargs) == shown


@pytest.mark.parametrize(("args", "kwargs"), [("(1, 'acme', 'xx...", "{}"), ("(1, 'acme')", "{'to': 'xx...")])
def test_a_checked_call_keeps_its_names_if_required_arguments_are_cut_off(
    app: Celeriac, args: str, kwargs: str
) -> None:
    app.task(name="transfer")(passing_on(long))

    assert Search("tenant=acme", app._celeriac.load_tasks).compare("transfer", args, kwargs) is Match.YES


def test_a_count_tells_an_argument_without_a_name_from_one_that_is_not_given(app: Celeriac) -> None:
    transfer = app.task(name="transfer")(with_session(optional))
    transfer.delay("session", "acme")
    transfer.delay("session", tenant="acme")
    transfer.delay(session="x" * 5000, tenant="acme")
    app.task(name="other")(passing_on(lambda url: None)).delay("acme")

    counted = app.operations.queues.count("celery", by="tenant")

    assert counted.counts == {"acme": 1, None: 1}
    assert counted.unreadable == 2

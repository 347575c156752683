"""Each route of the console for each role: behind nginx, and in Django under WSGI and ASGI."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from types import SimpleNamespace

import httpx
import pytest
from starlette.applications import Starlette
from starlette.routing import Mount, Route

from celeriac import Celeriac
from celeriac.console import Access, console_app
from celeriac.console.application import action_names
from celeriac.exceptions import ImproperlyConfigured
from support.console import serving
from support.logins import GuardedConsole, site_with_login
from support.paths import ROOT
from support.waiting import WAIT_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="needs gunicorn, and the address 127.0.0.2"),
]

everywhere = pytest.mark.parametrize("site", ["nginx", "wsgi", "asgi"], indirect=True)
in_django = pytest.mark.parametrize("site", ["wsgi", "asgi"], indirect=True)
behind_nginx = pytest.mark.parametrize("site", ["nginx"], indirect=True)
PAUSE = {"queue": "celery"}


@pytest.fixture(scope="module")
def sites(tmp_path_factory) -> Iterator[dict[str, GuardedConsole]]:
    """Starts each kind of site when it is first looked up."""

    class Sites(dict):
        def __missing__(self, kind):
            self[kind] = stack.enter_context(site_with_login(kind, tmp_path_factory.mktemp(kind)))
            return self[kind]

    with ExitStack() as stack:
        yield Sites()


@pytest.fixture
def site(request, sites) -> GuardedConsole:
    return sites[request.param]


@pytest.fixture(scope="module")
def routes() -> list[tuple[str, str]]:
    """The method and path of everything that the console serves, so that a new route is tested too."""
    with Celeriac(broker="memory://", set_as_current=False) as app:
        found = console_app(app).routes
    assert [each.path for each in found if not isinstance(each, Route)] == ["/static"]
    listed = [
        (method, each.path[1:]) for each in found if isinstance(each, Route) for method in each.methods - {"HEAD"}
    ]
    return [*listed, ("GET", "static/main.js")]


def statuses(client: httpx.Client, routes) -> dict[str, object]:
    """Request each route. An endpoint that is reached refuses the unknown field, so nothing changes or waits."""
    found = {}
    for method, path in routes:
        response = client.request(
            method, path, params={"unknown": 1}, json={"unknown": 1} if method == "POST" else None
        )
        is_served = response.status_code == 200 or (
            response.status_code == 400 and "no such parameter" in response.text
        )
        found[path] = "served" if is_served else response.status_code
    return found


def is_paused(site: GuardedConsole) -> bool:
    with Celeriac(broker=f"sqlite:///{site.folder}/tasks.db", set_as_current=False) as app:
        return any(each.paused for each in app.operations.queues.list())


@pytest.mark.proof_variants("(typo|unlisted)-.*sgi|(support|stranger)-.*wsgi")
@everywhere
@pytest.mark.parametrize(
    ("user", "reading", "writing"),
    [
        ("writer", "served", "served"),
        ("reader", "served", 403),
        ("support", "served", 403),
        ("stranger", 403, 403),
        ("typo", 500, 500),
        ("unlisted", 500, 500),
    ],
)
def test_each_route_follows_the_role(site, routes, user, reading, writing):
    expected = {path: reading if method == "GET" else writing for method, path in routes}
    expected["healthz"] = "served"
    if user == "support":
        expected["api/queues/pause"] = "served"
    with site.client(user) as client:
        assert statuses(client, routes) == expected


@everywhere
@pytest.mark.parametrize(
    ("headers", "opened"),
    [
        ({}, {"healthz"}),
        ({"X-Forwarded-User": "writer", "X-Forwarded-For": "127.0.0.2"}, {"healthz"}),
        ({"Authorization": "Bearer wrong"}, {"healthz"}),
        ({"Authorization": "Bearer scrape"}, {"healthz", "metrics"}),
    ],
)
def test_without_a_login_only_the_probe_and_the_metrics_are_served(site, routes, headers, opened):
    with httpx.Client(
        base_url=site.direct_url, headers=headers, timeout=WAIT_S, trust_env=False, verify=False
    ) as client:
        found = statuses(client, routes)
    assert {path for path, status in found.items() if status not in {302, 401, 403}} == opened
    assert all(found[path] == "served" for path in opened)


@everywhere
def test_the_pages_are_told_the_user_and_the_actions(site):
    for user, actions in {"writer": action_names(), "support": ["queues/pause"], "reader": []}.items():
        with site.client(user) as client:
            info = client.get("api/info").json()
        assert (info["user"], info["actions"], info["read_only"]) == (user, actions, not actions)


@everywhere
def test_actions_and_refusals_are_logged_with_the_user(site):
    with site.client("support") as support, site.client("writer") as writer:
        assert support.post("api/queues/pause", json=PAUSE).status_code == 200
        assert support.post("api/queues/resume", json=PAUSE).status_code == 403
        assert is_paused(site)
        assert writer.post("api/queues/resume", json=PAUSE).status_code == 200
        assert not is_paused(site)
        assert writer.post("api/queues/pause/", json=PAUSE).status_code == 404
    log = site.server.log.read_text()
    assert "User 'support' at 127.0.0.1: queues/pause {'queue': 'celery'}: done" in log
    assert "User 'support' at 127.0.0.1: queues/resume: refused" in log


@everywhere
@pytest.mark.parametrize(
    ("user", "text"), [("typo", "returned 'admin'"), ("forgotten", "returned None"), ("unlisted", "raised KeyError")]
)
def test_a_bad_role_is_named(site, user, text):
    with site.client(user) as client:
        assert f"authorize: it {text} for user '{user}'" in client.get("").json()["error"]


@everywhere
def test_an_action_from_another_site_is_refused(site):
    with site.client("writer") as client:
        response = client.post("api/queues/pause", json=PAUSE, headers={"Origin": "http://other.example"})
    assert response.status_code == 403
    assert not is_paused(site)


@behind_nginx
def test_a_client_cannot_name_itself_through_the_proxy(site):
    with site.client("reader") as client:
        assert client.get("api/info", headers={"X-Forwarded-User": "writer"}).json()["user"] == "reader"


@in_django
def test_an_action_needs_the_csrf_token_that_the_pages_are_given(site):
    with site.client("writer") as client:
        del client.headers["X-CSRFToken"], client.headers["X-XSRF-Token"]
        assert client.post("api/queues/pause", json=PAUSE).status_code == 403
        assert not is_paused(site)
        headers = client.get("api/info").json()["post_headers"]
        assert client.post("api/queues/resume", json=PAUSE, headers=headers).status_code == 200
        assert client.post("api/queues/resume", content=b" " * 2**20 + b"{}", headers=headers).status_code == 413


@in_django
def test_one_line_serves_superusers_and_nobody_else(site, routes):
    for user, expected in {"owner": "served", "stranger": 403, "customer": 403}.items():
        with site.client(user) as client:
            client.base_url = client.base_url.join("/plain/")
            assert set(statuses(client, [each for each in routes if each[1] != "healthz"]).values()) == {expected}
    with site.client("customer") as client:
        assert client.get("").status_code == 403  # before the function, which would raise for this name
    with site.client(None) as client:
        assert client.get("").headers["location"] == "/admin/login/?next=/console/"


def test_an_enclosing_application_names_the_user():
    async def enclosing(scope, receive, send):
        if name := dict(scope.get("headers", ())).get(b"x-test-user"):
            scope["user"] = SimpleNamespace(display_name=name.decode())
        await site(scope, receive, send)

    with Celeriac(broker="memory://", set_as_current=False) as app:
        console = console_app(app, access=Access(authenticated_elsewhere=True), authorize=lambda user, _: user)
        site = Starlette(routes=[Mount("/tasks", console)])
        with serving(enclosing) as client:
            client.auth = ("write", "not verified")
            assert client.get("/tasks/api/info").status_code == 403
            for role, status in {"read": 403, "write": 400}.items():
                assert client.post("/tasks/api/queues/pause", headers={"X-Test-User": role}).status_code == status


def test_a_server_that_believes_x_forwarded_for_does_not_make_a_client_a_proxy():
    access = Access(user_header="X-User", trusted_proxies="10.0.0.5")
    with Celeriac(broker="memory://", set_as_current=False) as app, serving(console_app(app, access=access)) as client:
        response = client.get("/api/info", headers={"X-User": "ann", "X-Forwarded-For": "10.0.0.5"})
    assert response.status_code == 403
    assert "--no-proxy-headers" in response.text


def test_the_guide_lists_every_action():
    table = (ROOT / "docs/operating/console.md").read_text().partition("| Subject | Actions |")[2].partition("\n\n")[0]
    assert sorted(re.findall(r"`(\S+)`", table)) == action_names()


async def _async_role(user, action):
    return "read"


@pytest.mark.parametrize(
    ("authorize", "message"),
    [
        ("read", "must be a function"),
        (lambda user: "read", r"takes \(user, action\)"),
        (_async_role, "without async"),
        (lambda user, action: "read", "nothing says who the user is"),
    ],
)
def test_an_unusable_function_is_refused_at_the_start(authorize, message):
    with Celeriac(broker="memory://", set_as_current=False) as app, pytest.raises(ImproperlyConfigured, match=message):
        console_app(app, access=Access(token="secret"), authorize=authorize)

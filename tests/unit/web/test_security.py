"""The checks that the gateway and the console share."""

import asyncio

import httpx
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from celeriac.exceptions import ImproperlyConfigured
from celeriac.web.security import Access, AccessMiddleware, RequestError, serve

TOKEN = Access(token="s3cret")
PROXY = Access(user_header="X-User", trusted_proxies=["10.0.0.0/24", "fd00::1"])
ANN = {"x-user": "ann"}
REMOTE = "192.0.2.7"


async def hello(request):
    if "bad" in request.query_params:
        raise RequestError("bad", "leave it out")
    return PlainTextResponse("hello")


def ask(access, method="GET", path="/", client="127.0.0.1", **options):
    app = Starlette(
        routes=[Route("/", hello, methods=["GET", "POST"])], middleware=[Middleware(AccessMiddleware, access=access)]
    )

    async def request():
        transport = httpx.ASGITransport(app, client=(client, 4000))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost:5555") as http:
            return await http.request(method, path, **options)

    return asyncio.run(request())


@pytest.mark.parametrize(
    ("access", "options"),
    [
        (Access(), {}),
        (Access(), {"client": "::ffff:127.0.0.1", "headers": {"host": "[::1]:5555"}}),
        (Access(), {"method": "POST", "headers": {"origin": "http://localhost:5555"}}),
        (Access(allowed_hosts=["Tasks.example"]), {"headers": {"host": "tasks.example:80"}}),
        (Access(allowed_hosts="tasks.example"), {"headers": {"origin": "https://tasks.example"}}),
        (Access(authenticated_elsewhere=True), {"client": REMOTE}),
        (Access(read_only=True), {}),
        (Access(allowed_hosts="tasks.example:8080"), {"headers": {"origin": "http://tasks.example:8080"}}),
        (Access(allowed_hosts="tasks.example:8080"), {"headers": {"host": "tasks.example:8080"}}),
        (Access(), {"headers": {"origin": "https://tasks.example:8443", "sec-fetch-site": "same-origin"}}),
        (PROXY, {"client": "10.0.0.5", "headers": ANN}),
        (PROXY, {"client": "::ffff:10.0.0.5", "headers": ANN}),
        (PROXY, {"client": "fd00::1", "headers": {**ANN, "x-forwarded-for": "fd00::1"}}),
        (TOKEN, {"client": REMOTE, "headers": {"authorization": "Bearer s3cret"}}),
        (TOKEN, {"client": REMOTE, "auth": ("anyone", "s3cret")}),
    ],
)
def test_an_allowed_request_is_served(access, options):
    response = ask(access, **options)
    assert (response.status_code, response.text) == (200, "hello")
    assert response.headers["x-content-type-options"] == "nosniff"


@pytest.mark.parametrize(
    ("access", "options", "status", "field"),
    [
        (Access(), {"headers": {"host": "other.example"}}, 400, "Host"),
        (Access(), {"headers": {"host": "["}}, 400, "Host"),
        (Access(), {"headers": {"origin": "http://other.example"}}, 403, "Origin"),
        (Access(), {"headers": {"origin": "http://localhost:3000"}}, 403, "Origin"),
        (Access(), {"headers": {"origin": "null"}}, 403, "Origin"),
        (Access(), {"client": REMOTE}, 403, "Authorization"),
        (Access(), {"path": "/?bad=1"}, 400, "bad"),
        (Access(read_only=True), {"method": "POST"}, 403, "method"),
        (Access(allowed_hosts="tasks.example"), {"headers": {"origin": "http://tasks.example:8080"}}, 403, "Origin"),
        (Access(), {"headers": {"origin": "https://other.example", "sec-fetch-site": "same-site"}}, 403, "Origin"),
        (PROXY, {"headers": ANN}, 403, "X-User"),
        (PROXY, {"client": REMOTE, "headers": {**ANN, "x-forwarded-for": "10.0.0.5"}}, 403, "X-User"),
        (PROXY, {"client": "10.0.0.5"}, 403, "X-User"),
        (PROXY, {"client": "10.0.0.5", "headers": {"x-user": " "}}, 403, "X-User"),
        (PROXY, {"client": "10.0.0.5", "headers": {"x-user": b"\xff"}}, 403, "X-User"),
        (PROXY, {"client": "10.0.0.5", "headers": [("x-user", "ann"), ("x-user", "bob")]}, 403, "X-User"),
        (PROXY, {"client": "10.0.0.5", "headers": {**ANN, "x-forwarded-for": "10.0.0.5:4000"}}, 403, "X-Forwarded-For"),
        (Access(token="s3cret", metrics_token="scrape"), {"auth": ("", "scrape")}, 401, "Authorization"),
        (TOKEN, {}, 401, "Authorization"),
        (TOKEN, {"headers": {"authorization": "Bearer wrong"}}, 401, "Authorization"),
        (TOKEN, {"headers": {"authorization": "Basic !"}}, 401, "Authorization"),
        (TOKEN, {"auth": ("s3cret", "")}, 401, "Authorization"),
    ],
)
def test_a_refusal_names_the_field(access, options, status, field):
    response = ask(access, **options)
    assert (response.status_code, response.json()["field"]) == (status, field)
    assert ("www-authenticate" in response.headers) == (status == 401)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "", REMOTE])
def test_an_outside_address_needs_a_token(host):
    with pytest.raises(ImproperlyConfigured, match="needs a token"):
        serve(Starlette(), host, access=Access())


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"token": ""}, "token: it is empty"),
        ({"metrics_token": " "}, "metrics_token: it is empty"),
        ({"token": "same", "metrics_token": "same"}, "metrics_token: it equals"),
        ({"user_header": "X-User"}, "user_header: any client can send it"),
        ({"user_header": "", "trusted_proxies": "::1"}, "user_header: '' is not a name"),
        ({"user_header": "X-User", "trusted_proxies": "::1", "token": "a"}, "user_header: it is the only login"),
        ({"trusted_proxies": "::1"}, "trusted_proxies: name the user's header"),
        ({"user_header": "X-User", "trusted_proxies": "nginx"}, "trusted_proxies: 'nginx'"),
        ({"user_header": "X-User", "trusted_proxies": "0.0.0.0/0"}, "trusted_proxies: 0.0.0.0/0 is every address"),
    ],
)
def test_invalid_access_rules_are_refused(options, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        Access(**options)


@pytest.mark.parametrize("access", [Access(token="x" * 15), Access(token="x" * 16, metrics_token="y" * 15)])
def test_an_outside_address_needs_long_tokens(access):
    option = "--metrics-token" if access.metrics_token else "--token"
    with pytest.raises(ImproperlyConfigured, match=f"{option} needs at least 16"):
        serve(Starlette(), REMOTE, access=access)


def test_wrong_tokens_are_logged_with_a_limit_and_without_their_text(caplog):
    ask(TOKEN)
    ask(TOKEN, auth=("ann", "s3cret"))
    assert "refused" not in caplog.text

    async def guess():
        transport = httpx.ASGITransport(AccessMiddleware(Starlette(), TOKEN), client=(REMOTE, 4000))
        async with httpx.AsyncClient(transport=transport) as http:
            for _ in range(12):
                await http.get("http://localhost/", headers={"authorization": "Bearer hunter2"})

    asyncio.run(guess())
    assert caplog.text.count(f"A login from '{REMOTE}' was refused") == 10
    assert "hunter2" not in caplog.text

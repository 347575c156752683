"""Webhook tasks, run by a real worker against a real web server."""

import asyncio
import logging
import socket
import subprocess
import sys
import threading
import traceback

import pytest

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured, SecurityError
from celeriac.worker.control.snapshot import registered_lines
from integration.web.conftest import WAIT_S
from support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def webhooks():
    """The module. Importing it adds a task to every app of the process, so that is undone."""
    from celeriac import _state

    before = list(_state._app_callbacks)
    from celeriac.web import webhooks

    yield webhooks
    _state._app_callbacks[:] = before


def test_get_sends_the_arguments_in_the_query(site, hook, webhooks):
    result = webhooks.URL(f"{hook.url}/echo?key=1", app=site.app).get_async(x=10, tags=["a", "b"], more={"n": 1})
    answer = result.get(WAIT_S)
    assert answer["method"] == "GET"
    assert answer["query"] == {"key": ["1"], "x": ["10"], "tags": ["a", "b"], "more": ['{"n": 1}']}
    assert hook.requests[result.id] == 1


def test_post_sends_the_arguments_as_a_form(site, hook, webhooks):
    answer = webhooks.URL(f"{hook.url}/echo?key=1", app=site.app).post_async(name="Zoë & co").get(WAIT_S)
    assert (answer["method"], answer["query"], answer["form"]) == ("POST", {"key": ["1"]}, {"name": ["Zoë & co"]})


@pytest.mark.parametrize(
    ("path", "error", "text"),
    [
        ("/failure", "RemoteExecuteError", "^out of stock$"),
        ("/failure-500", "RemoteExecuteError", "^out of stock$"),
        ("/unknown", "UnknownStatusError", "maybe"),
        ("/html", "InvalidResponseError", "expected a JSON object"),
        ("/list", "InvalidResponseError", "expected a JSON object"),
        ("/missing", "InvalidResponseError", r"^GET http://127.0.0.1:\d+/\*\*: HTTP status 404"),
        ("/moved", "InvalidResponseError", "redirects are not followed"),
        ("/large", "InvalidResponseError", "webhook_response_bytes_max"),
    ],
)
def test_a_bad_answer_fails_the_task_without_a_retry(site, hook, webhooks, path, error, text):
    result = webhooks.URL(f"{hook.url}{path}?secret=1", app=site.app).get_async()
    with pytest.raises(getattr(webhooks, error), match=text):
        result.get(WAIT_S)
    assert hook.requests[result.id] == 1


def test_a_host_that_is_not_listed_gets_no_request(site, hook, webhooks):
    result = webhooks.URL(f"http://localhost:{hook.server_port}/echo", app=site.app).get_async()
    with pytest.raises(webhooks.HostNotAllowed, match="webhook_allowed_hosts"):
        result.get(WAIT_S)
    assert result.id not in hook.requests


def test_a_temporary_error_is_retried(site, hook, webhooks):
    flaky = webhooks.URL(f"{hook.url}/flaky", app=site.app).get_async()
    down = site.app.send_task("hooks.down")
    assert flaky.get(WAIT_S)["method"] == "GET"
    with pytest.raises(webhooks.WebhookUnavailable, match="503"):
        down.get(WAIT_S)
    assert (hook.requests[flaky.id], hook.requests[down.id]) == (2, 3)


def test_a_subclass_sends_its_headers_only_to_its_own_url(site, hook, webhooks):
    own = site.app.send_task("hooks.signed", kwargs={"x": 1}).get(WAIT_S)
    assert (own["method"], own["form"], own["authorization"]) == ("POST", {"x": ["1"]}, "Bearer hook")
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=["*"])

    @app.task(base=webhooks.WebhookTask, bind=True, url=hook.url, http_headers={"Authorization": "x"}, shared=False)
    def elsewhere(self):
        return self.request_url(f"{hook.url}/other", None, {})

    assert elsewhere()["authorization"] is None


@pytest.mark.parametrize(
    ("task", "name", "value"),
    [
        ("hooks.signed", "method", "GET"),
        ("hooks.signed", "url", "{}/other"),
        ("hooks.down", "method", "POST"),
        ("hooks.down", "key", "2"),
    ],
)
def test_a_caller_cannot_change_a_fixed_url_or_its_method(site, hook, task, name, value):
    result = site.app.send_task(task, kwargs={name: value.format(hook.url)})
    with pytest.raises(SecurityError, match=f"^{name}: .* fixed"):
        result.get(WAIT_S)
    assert result.id not in hook.requests


def test_an_empty_timeout_selects_the_default(hook, webhooks):
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=["*"], webhook_timeout_s=0)
    assert webhooks.HttpDispatch(f"{hook.url}/echo", "POST", {}, app=app).dispatch()["method"] == "POST"


@pytest.mark.never_rerun
def test_a_caller_may_repeat_the_fixed_values(site, hook):
    assert site.app.send_task("hooks.signed", [f"{hook.url}/echo", "post"]).get(WAIT_S)["method"] == "POST"


@pytest.mark.parametrize("on_loop", [False, True])
@pytest.mark.parametrize("path", ["/slow-headers", "/slow-body"])
def test_the_timeout_ends_a_response_that_keeps_arriving(hook, webhooks, path, on_loop):
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=["*"], webhook_timeout_s=0.3)
    key = f"{path} {on_loop}"
    request = webhooks.HttpDispatch(hook.url + path, "GET", {}, app=app, headers={"Idempotency-Key": key})

    async def in_coroutine():
        request.dispatch()

    with pytest.raises(webhooks.WebhookUnavailable, match="webhook_timeout_s"):
        asyncio.run(in_coroutine()) if on_loop else request.dispatch()
    eventually(lambda: not is_requesting() and (key in hook.hung_up or key not in hook.requests))


def is_requesting():
    return any(thread.name == "webhook" for thread in threading.enumerate())


def test_no_request_follows_a_name_resolution_that_outlasts_the_timeout(hook, webhooks, monkeypatch):
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=["*"], webhook_timeout_s=0.05)
    answers, resolve = threading.Event(), socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args: answers.wait() and resolve(*args))
    with pytest.raises(webhooks.WebhookUnavailable, match="webhook_timeout_s"):
        webhooks.HttpDispatch(hook.url, "GET", {}, app=app, headers={"Idempotency-Key": "late"}).dispatch()
    answers.set()
    eventually(lambda: not is_requesting())
    assert "late" not in hook.requests


@pytest.mark.parametrize(("path", "token"), [("/down", "Tiger"), ("/moved", "Tiger"), ("/echo", "Tiger\n")])
def test_credentials_are_in_no_log_line_and_no_error(hook, webhooks, caplog, path, token):
    """httpx 0.29 logs each URL at the level INFO, and httpcore 1.0 the response's headers at DEBUG (observed)."""
    caplog.set_level(logging.DEBUG)
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=["*"])
    url = f"{hook.url.replace('//', '//shop:Tiger@')}{path}?k=Tiger"
    for target in (url, url.replace("shop:Tiger@", "")):
        with pytest.raises((webhooks.InvalidResponseError, webhooks.WebhookUnavailable, ValueError)) as caught:
            webhooks.HttpDispatch(target, "GET", {}, app=app, headers={"X-Token": token}).dispatch()
        assert "Tiger" not in "".join(traceback.format_exception(caught.value))
    assert "Tiger" not in caplog.text
    webhooks.httpx.get(f"{hook.url}/unrelated")
    assert "/unrelated" in caplog.text


def test_events_and_the_history_get_only_the_host_of_a_callers_url(webhooks):
    url = "https://shop:Tiger@example.com/Tiger?k=Tiger"
    with Celeriac(broker="memory://", set_as_current=False) as app:
        task = app.tasks[webhooks.dispatch.name]
        for send in (webhooks.URL(url, app=app).get_async, lambda: task.delay(url=url), task.s(url).delay):
            (message,) = app._celeriac.producer.collect_messages(send)
            assert b"https://example.com/**" in message.headers
            assert b"Tiger" not in message.headers


def test_a_silent_server_times_out(hook, webhooks):
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=["*"], webhook_timeout_s=0.05)
    with pytest.raises(webhooks.WebhookUnavailable, match="Timeout"):
        webhooks.HttpDispatch(f"{hook.url}/silent", "GET", {}, app=app).dispatch()


@pytest.mark.parametrize(
    ("allowed", "url"),
    [
        ([], "http://example.com"),
        (["*.example.com"], "http://notexample.com"),
        (["example.com:443"], "http://example.com"),
    ],
)
def test_the_list_of_hosts_is_matched_in_full(webhooks, allowed, url):
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=allowed)
    with pytest.raises(webhooks.HostNotAllowed):
        webhooks.HttpDispatch(url, "GET", {}, app=app).dispatch()


def test_an_invalid_url_is_refused_before_sending(webhooks):
    with pytest.raises(ValueError, match="url: expected"):
        webhooks.URL("ftp://example.com/file")


def test_the_task_is_registered_only_on_request():
    program = """
from celeriac import Celeriac
app = Celeriac(broker="memory://")
print("celery.task.http.dispatch" in app._celeriac.load_tasks())
app.conf.imports = ["celeriac.web.webhooks"]
print("celery.task.http.dispatch" in app._celeriac.load_tasks())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["False", "True"]


@pytest.mark.parametrize("entry", ["10.0.*", "*example.test", "10.*.example.test", "10.0.?.example.test"])
def test_a_wildcard_may_only_be_the_first_label(webhooks, entry):
    app = Celeriac(broker="memory://", set_as_current=False, webhook_allowed_hosts=[entry])
    with pytest.raises(ImproperlyConfigured, match="only as its first label"):
        webhooks.HttpDispatch("http://10.0.x.example.test", "GET", {}, app=app).dispatch()


def test_the_list_of_registered_tasks_hides_secrets(webhooks):
    hook = webhooks.WebhookTask()
    vars(hook).update(url="https://example.com/hunter2", http_headers={"Cookie": "hunter2"})
    vars(hook).update(api_key="hunter2", routing_key="hooks")
    (line,) = registered_lines({"hook": hook}, ["routing_key", "url", "http_headers", "api_key", "__dict__"], False)
    assert line.startswith("hook [routing_key=hooks url=***")
    assert "hunter2" not in line

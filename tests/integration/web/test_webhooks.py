"""Webhook tasks, run by a real worker against a real web server."""

import subprocess
import sys

import pytest

from celeriac import Celeriac
from integration.web.conftest import WAIT_S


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
        ("/missing", "InvalidResponseError", "/missing: HTTP status 404"),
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
    down = site.app.send_task("hooks.signed", [f"{hook.url}/down"])
    assert flaky.get(WAIT_S)["method"] == "GET"
    with pytest.raises(webhooks.WebhookUnavailable, match="503"):
        down.get(WAIT_S)
    assert (hook.requests[flaky.id], hook.requests[down.id]) == (2, 3)


def test_a_subclass_sends_its_headers_only_to_its_own_url(site, hook):
    own = site.app.send_task("hooks.signed", kwargs={"x": 1}).get(WAIT_S)
    assert (own["method"], own["form"], own["authorization"]) == ("POST", {"x": ["1"]}, "Bearer hook")
    assert site.app.send_task("hooks.signed", [f"{hook.url}/other"]).get(WAIT_S)["authorization"] is None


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
print("celery.task.http.dispatch" in app.load_tasks())
app.conf.imports = ["celeriac.web.webhooks"]
print("celery.task.http.dispatch" in app.load_tasks())
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["False", "True"]

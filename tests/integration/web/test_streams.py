"""A task's output as server-sent events, and in the console."""

import json
import math
from datetime import date

import pytest
from cryptography.fernet import Fernet

from celeriac import Celeriac, emit
from celeriac.console import console_app
from celeriac.exceptions import ImproperlyConfigured
from celeriac.testing import start_worker
from celeriac.web.asgi import status_app
from support.console import serving
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow

END = ("end", "end", {"status": "SUCCESS"})


def value(offset, emitted):
    return str(offset), "value", {"value": emitted, "source": ""}


RETRIED = [
    value(1, "draft"),
    ("2", "discard", {"discarded": [1]}),
    value(3, {"n": 1}),
    value(4, "é\n\nb"),
    value(5, "."),
    END,
]


def allow(_request, _task_id):
    return True


def has_ticket(request, task_id):
    return request.headers.get("Ticket") == task_id


async def has_ticket_async(request, task_id):
    return has_ticket(request, task_id)


def explains_refusal(request, task_id):
    return has_ticket(request, task_id) or "please log in"


def events_of(response):
    """Yield the id, the name and the data of each event."""
    assert response.status_code == 200
    assert response.headers["Content-Type"].startswith("text/event-stream")
    fields = {}
    for line in response.iter_lines():
        if line:
            name, _, text = line.partition(": ")
            fields[name] = text
        elif "data" in fields:
            yield fields.get("id"), fields["event"], json.loads(fields["data"])
            fields = {}


def read(http, task_id, last_id=""):
    return http.get(f"/{task_id}/stream/", headers={"Last-Event-ID": last_id})


def dictate(site, *attempts):
    result = site.app.send_task("output.dictate", [attempts])
    result.get(WAIT_S)
    return result.id


@pytest.fixture(scope="module")
def http(site):
    with serving(status_app(site.app, streams=True, authorize=allow)) as client:
        yield client


@pytest.fixture(scope="module")
def retried(site):
    return dictate(site, ["draft"], [{"n": 1}, "é\n\nb"])


def test_values_arrive_while_the_task_runs(site, http, tmp_path):
    gate = tmp_path / "gate"
    with http.stream("GET", "/live/stream/") as response:
        events = events_of(response)
        site.app.send_task("output.dictate", [[[date(2030, 1, 2)]], str(gate)], task_id="live")
        try:
            assert next(events) == value(1, "2030-01-02")
        finally:
            gate.touch()
        assert list(events) == [value(2, "."), END]


@pytest.mark.parametrize("last_id", ["", "1", "2", "5"])
def test_a_reader_continues_after_its_last_event(http, retried, last_id):
    assert list(events_of(read(http, retried, last_id))) == RETRIED[int(last_id or 0) :]


def test_a_browser_that_has_seen_the_end_is_told_to_stop(http, retried):
    assert read(http, retried, "end").status_code == 204


@pytest.mark.parametrize(
    ("task_id", "last_id", "field"),
    [("a", "-1", "Last-Event-ID"), ("a", "one", "Last-Event-ID"), ("a" * 300, "", "task_id")],
)
def test_a_bad_request_names_its_field(http, task_id, last_id, field):
    response = read(http, task_id, last_id)
    assert (response.status_code, response.json()["field"]) == (400, field)


def test_an_idle_connection_ends(site):
    with serving(status_app(site.app, streams=True, authorize=allow, stream_timeout_s=0.05)) as http:
        assert list(events_of(read(http, "unknown"))) == []


def test_a_busy_connection_ends_and_the_next_ones_bring_the_rest(site, retried):
    with serving(status_app(site.app, streams=True, authorize=allow, stream_timeout_s=1e-9)) as http:
        connections = [list(events_of(read(http, retried, str(offset)))) for offset in range(5)]
    assert connections == [*([event] for event in RETRIED[:4]), RETRIED[4:]]


@pytest.mark.parametrize("authorize", [has_ticket, has_ticket_async, explains_refusal])
def test_the_access_check_covers_every_view(site, retried, authorize):
    with serving(status_app(site.app, streams=True, authorize=authorize)) as http:
        for view in ("stream", "status", "done"):
            responses = [http.get(f"/{retried}/{view}/", headers={"Ticket": ticket}) for ticket in (retried, "other")]
            assert [response.status_code for response in responses] == [200, 403]


def test_streams_are_served_only_when_enabled(site, retried):
    with serving(status_app(site.app, authorize=allow)) as http:
        assert read(http, retried).status_code == 404


@pytest.mark.parametrize(
    ("option", "setting"),
    [("authorize", None), *(("stream_timeout_s", timeout_s) for timeout_s in (0, None, math.inf))],
)
def test_streams_need_an_access_check_and_a_timeout(site, option, setting):
    with pytest.raises(ImproperlyConfigured, match=option):
        status_app(site.app, streams=True, **{"authorize": allow, option: setting})


def test_a_browser_can_reconnect_after_an_outage():
    with (
        Celeriac("shop", broker="memory://", backend="redis://127.0.0.1:1", set_as_current=False) as app,
        serving(status_app(app, streams=True, authorize=allow, stream_timeout_s=0.2)) as http,
    ):
        ((last_id, name, data),) = events_of(read(http, "any"))
    assert (last_id, name, data["error"]) == (
        None,
        "unavailable",
        "result_backend: the server is unavailable; try again later",
    )


def test_nothing_is_unpickled(tmp_path):
    settings = {"result_serializer": "pickle", "accept_content": ["json", "pickle"]}
    with Celeriac("shop", broker=f"sqlite:///{tmp_path}/shop.db", set_as_current=False, **settings) as app:

        @app.task(shared=False)
        def greet():
            emit("hello")

        with start_worker(app):
            result = greet.delay()
            assert [event.value for event in result.stream(timeout=WAIT_S)] == ["hello"]
        with serving(status_app(app, streams=True, authorize=allow)) as http:
            assert list(events_of(read(http, result.id))) == [("1", "gap", {"reason": "unreadable"}), END]
        with serving(console_app(app)) as console:
            assert console.get("/api/task/output", params={"id": result.id}).json()["parts"] == [{"gap": "unreadable"}]


def test_the_console_does_not_decrypt_output(tmp_path):
    settings = {"result_serializer": "encrypted", "encryption_keys": [Fernet.generate_key()]}
    with Celeriac("shop", broker=f"sqlite:///{tmp_path}/shop.db", set_as_current=False, **settings) as app:

        @app.task(shared=False, store_eager_result=True)
        def greet():
            emit("hello")

        result = greet.apply()
        assert [event.value for event in result.stream()] == ["hello"]
        with serving(console_app(app)) as console:
            assert console.get("/api/task/output", params={"id": result.id}).json()["parts"] == [
                {"text": "<encrypted>"}
            ]


def test_the_console_shows_the_end_of_the_last_attempt(site, retried):
    task_ids = [retried, dictate(site, ["first", "a" + "b" * 19_999]), "unknown"]
    with serving(console_app(site.app)) as console:
        outputs = [console.get("/api/task/output", params={"id": task_id}).json() for task_id in task_ids]
    assert [(output["parts"], output["is_cut"], output["is_finished"]) for output in outputs] == [
        ([{"text": "{'n': 1}\né\n\nb."}], False, True),
        ([{"text": "b" * 19_999 + "."}], True, True),
        ([], False, False),
    ]

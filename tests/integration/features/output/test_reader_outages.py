"""The readers of a stream, while their store is down."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import closing, contextmanager
from urllib.parse import urlsplit

import pytest

from celeriac import Celeriac
from celeriac._features.output import reader
from celeriac.exceptions import BackendUnavailable
from celeriac.web.asgi import status_app
from celeriac_conformance.clients import BackgroundCall
from celeriac_conformance.proxy import FaultyProxy
from support.console import serving
from support.databases import new_url
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

OUTAGE_S = 0.2 * SCALE
"""Long enough for several polls."""
NOWHERE = "redis://127.0.0.1:1"


def read_blocking(app, task_id, events, timeout=None):
    for event in app.AsyncResult(task_id).stream(timeout=timeout):
        events.append((event.offset, event.value))


def read_on_a_loop(app, task_id, events, timeout=None):
    async def read():
        async for event in app.AsyncResult(task_id).astream(timeout=timeout):
            events.append((event.offset, event.value))

    asyncio.run(read())


def read_over_http(app, task_id, events):
    with (
        serving(status_app(app, streams=True, authorize=lambda *_: True)) as http,
        http.stream("GET", f"/{task_id}/stream/") as response,
    ):
        fields = {}
        for line in response.iter_lines():
            name, _, text = line.partition(": ")
            fields[name] = text
            if name == "data" and fields["event"] == "value":
                events.append((int(fields["id"]), json.loads(text)["value"]))
    assert fields["event"] == "end"


@contextmanager
def outage(proxy):
    proxy.refuse()
    yield
    time.sleep(OUTAGE_S)
    proxy.heal()


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("store", "setting"),
    [
        ("redis", "result_backend"),
        ("postgres", "state_backend"),
        *(
            pytest.param(*row, marks=pytest.mark.proof)
            for row in [("redis", "state_backend"), ("postgres", "result_backend"), ("mariadb", "result_backend")]
        ),
    ],
)
def test_every_reader_waits_through_outages_and_goes_on_at_its_offset(request, tmp_path, store, setting):
    """The first outage has begun before the readers connect, and the task ends during the second."""
    url = request.getfixturevalue("redis_url") if store == "redis" else new_url(request, store, tmp_path)
    port = urlsplit(url).port
    with (
        FaultyProxy(("127.0.0.1", port)) as proxy,
        closing(Site(tmp_path, APPS / "output_jobs.py", url)) as site,
        Celeriac("output_jobs", broker=url, set_as_current=False) as app,
    ):
        app.conf.update(result_backend=url, state_backend=url)
        app.conf[setting] = url.replace(f":{port}", f":{proxy.port}")
        site.start_worker("-c", "1")
        result = site.send("speak", "first")
        seen = {read: [] for read in (read_blocking, read_on_a_loop, read_over_http)}
        with outage(proxy):
            calls = [BackgroundCall(lambda read=read: read(app, result.id, seen[read])) for read in seen]
        eventually(lambda: all(seen.values()), WAIT_S)
        with outage(proxy):
            site.release("first")
            result.get(WAIT_S)
        for call in calls:
            call.result(WAIT_S)
    expected = list(enumerate(["first", *range(500)], start=1))
    assert list(seen.values()) == [expected] * 3


@pytest.mark.parametrize("read", [read_blocking, read_on_a_loop])
@pytest.mark.parametrize(("timeout_s", "outage_s_max"), [(0, 3600), (0.2, 3600), (None, 0.2)])
def test_an_outage_is_raised_when_the_timeout_or_its_own_limit_ends(read, timeout_s, outage_s_max, monkeypatch):
    monkeypatch.setattr(reader, "_OUTAGE_S_MAX", outage_s_max)
    with Celeriac("shop", broker="memory://", backend=NOWHERE, set_as_current=False) as app:
        began_at = time.monotonic()
        with pytest.raises(BackendUnavailable):
            BackgroundCall(lambda: read(app, "any", [], timeout_s)).result(WAIT_S)
        assert time.monotonic() - began_at >= (outage_s_max if timeout_s is None else timeout_s)

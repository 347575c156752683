"""FastAPI, Starlette and Tornado."""

import asyncio
import json
from pathlib import Path

import pytest
from starlette.applications import Starlette

from celeriac import Celeriac
from celeriac._state import get_current_app
from celeriac.contrib.starlette import lifespan
from celeriac.exceptions import ImproperlyConfigured
from support.projects import SampleProject
from support.waiting import SCALE, limit_s

pytestmark = pytest.mark.slow

ORDER = {"item": "lamp", "count": 3}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SampleProject(Path(__file__).parent / "projects/coroutines", tmp_path_factory.mktemp("coroutines")) as site:
        site.start_worker("tasks:app")
        yield site


def stop_server(site):
    server = site.processes.pop("server")
    server.terminate()
    server.wait(limit_s(10 * SCALE))
    (site.folder / "port").unlink()


def test_fastapi_awaits_results_reports_errors_and_sends_at_shutdown(site):
    site.start("server", "with_fastapi.py")
    try:
        assert site.post("/total", ORDER) == [12, "EUR"]
        assert site.post("/slow", ORDER, status=504) == {"detail": "The task did not finish in time."}
        assert site.post("/offline", status=503) == {"detail": "The task queue is unavailable."}
    finally:
        stop_server(site)
    assert site.value("at-shutdown") == 4


def test_tornado_awaits_results_reports_errors_and_notices_a_disconnect(site):
    site.start("server", "with_tornado.py")
    try:
        assert site.post("/total", ORDER) == {"total": 12}
        site.post("/total?queue=unserved&timeout=0.01", ORDER, status=504)
        site.post("/offline", status=503)
        connection = site.connect()
        connection.request("POST", "/total?queue=abandoned", json.dumps({"item": "desk", "count": 1}))
        site.wait_for(lambda: "waiting for desk" in site.log("server"))
        connection.close()
        site.wait_for(lambda: "finished /total?queue=abandoned" in site.log("server"))
        assert "CancelledError" not in site.log("server")
    finally:
        stop_server(site)


def start_and_stop(app):
    async def run():
        web = Starlette(lifespan=lifespan(app))
        async with web.router.lifespan_context(web):
            return get_current_app()

    return asyncio.run(run())


def test_starlette_starts_without_the_broker(caplog):
    app = Celeriac(broker="redis://127.0.0.1:1/0", set_as_current=False)
    assert start_and_stop(app) is app
    assert "Starting without a connection to the broker" in caplog.text


def test_starlette_does_not_start_with_a_wrong_broker_url():
    with pytest.raises(ImproperlyConfigured, match="rediz"):
        start_and_stop(Celeriac(broker="rediz://localhost", set_as_current=False))

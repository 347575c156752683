"""One worker with an HTTP port, and one web server for its webhooks, shared by the tests of HTTP access."""

from __future__ import annotations

import json
import re
import shutil
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qs

import httpx
import pytest

from celeriac import Celeriac
from support.waiting import eventually, limit_s
from support.workers import Worker

WAIT_S = limit_s(10)
ANSWERS = {
    "/failure": (200, '{"status": "failure", "reason": "out of stock"}'),
    "/failure-500": (500, '{"status": "failure", "reason": "out of stock"}'),
    "/unknown": (200, '{"status": "maybe"}'),
    "/html": (200, "<html>"),
    "/list": (200, "[]"),
    "/missing": (404, "no"),
    "/moved": (302, ""),
    "/large": (200, json.dumps({"status": "success", "retval": "x" * 2000})),
    "/down": (503, "later"),
}


class Hook(BaseHTTPRequestHandler):
    def do_GET(self):
        path, _, query = self.path.partition("?")
        form = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        key = self.headers["Idempotency-Key"]
        self.server.requests[key] += 1
        if path == "/silent":
            self.rfile.read(1)  # until the client hangs up
            return
        if path in ("/slow-headers", "/slow-body"):
            self.wfile.write(b"HTTP/1.0 200 OK\r\n" + (b"\r\n" if path == "/slow-body" else b"Slow: "))
            with suppress(OSError):
                while True:  # until the client hangs up
                    self.wfile.write(b"x")
                    time.sleep(0.02)
            self.server.hung_up.add(key)
            return
        echo = {"method": self.command, "query": parse_qs(query), "form": parse_qs(form)}
        echo["authorization"] = self.headers["Authorization"]
        code, text = ANSWERS.get(path, (200, json.dumps({"status": "success", "retval": echo})))
        if path == "/flaky" and self.server.requests[key] == 1:
            code, text = ANSWERS["/down"]
        self.send_response(code)
        self.send_header("Location", f"/echo?{query}")
        self.end_headers()
        self.wfile.write(text.encode())

    do_POST = do_GET  # noqa: N815 - the name that http.server looks for

    def log_message(self, *args):
        pass


@pytest.fixture(scope="package")
def hook():
    with ThreadingHTTPServer(("127.0.0.1", 0), Hook) as server:
        server.requests, server.hung_up = Counter(), set()
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server
        server.shutdown()


@contextmanager
def probed_worker(folder: Path, *options: str, url: str = "", hook_url: str = ""):
    """Start a worker whose probes answer; it need not be ready."""
    shutil.copy(Path(__file__).with_name("web_jobs.py"), folder)
    url = url or f"sqlite:///{folder}/celeriac.db"
    backend = "rpc://" if url.startswith("amqp") else url
    environment = {"CELERY_BROKER_URL": url, "CELERY_RESULT_BACKEND": backend, "HOOK_URL": hook_url}
    arguments = ("-c", "1", "--http-port", "0", *options, "--", "worker_http_stall_s=2")
    worker = Worker(folder, *arguments, app="web_jobs", environment=environment)
    app = Celeriac("client", broker=url, backend=backend, set_as_current=False)
    try:
        address = eventually(lambda: re.search(r"metrics at (http://[\d.:]+)\s", worker.output()), 20)[1]
        with httpx.Client(base_url=address, timeout=WAIT_S, trust_env=False, verify=False) as probes:
            yield SimpleNamespace(app=app, worker=worker, folder=folder, probes=probes, environment=environment)
    finally:
        worker.kill_all()
        app.close()


@pytest.fixture(scope="package")
def site(tmp_path_factory, hook):
    with probed_worker(tmp_path_factory.mktemp("web"), hook_url=hook.url) as started:
        started.worker.ready()
        yield started


@pytest.fixture
def held(site, tmp_path):
    """A task that has reported its progress and occupies the worker's only slot until `release` is called."""
    gate = tmp_path / "gate"
    result = site.app.send_task("shop.hold", [str(gate)])
    eventually(lambda: result.state == "PROGRESS")
    yield SimpleNamespace(id=result.id, result=result, release=gate.touch)
    gate.touch()
    result.get(WAIT_S, propagate=False)

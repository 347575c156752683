"""HTTPS and logging of the stores with an HTTP interface, against a server that has no keys and no documents."""

import logging
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.registry import open_backend_class
from celeriac.adapters.simple.http import HttpClient
from support.servers.tls import Authority
from support.waiting import eventually

pytestmark = pytest.mark.slow

DRIVERS = {"consul": "httpx", "couchdb": "httpx", "elasticsearch": "elastic_transport"}


class Empty(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.authorization = self.headers["Authorization"] or self.headers["X-Consul-Token"]
        self.send_response(404 if self.path.startswith("/v1/") else 200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(b"{}")


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    authority, context = Authority(tmp_path_factory.mktemp("tls")), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.certificate("server"))
    with ThreadingHTTPServer(("127.0.0.1", 0), Empty) as made:
        made.socket, made.ca_certs = context.wrap_socket(made.socket, server_side=True), authority.cert
        threading.Thread(target=made.serve_forever, args=(0.05,), daemon=True).start()
        yield made
        made.shutdown()


@pytest.mark.parametrize("scheme", DRIVERS)
def test_https_verifies_the_server_and_requests_are_not_logged(scheme, server, caplog):
    pytest.importorskip(DRIVERS[scheme])
    url = f"{scheme}+https://user:secret@127.0.0.1:{server.server_port}/results"
    with pytest.raises(StoreMisconfigured, match="certificate that is not trusted"):
        open_backend_class(url, {}, {}).open()
    caplog.clear()
    with (
        caplog.at_level(logging.INFO),
        closing(open_backend_class(url, {"ssl_ca_certs": server.ca_certs}, {})) as store,
    ):
        store.open()
    assert server.authorization == ("secret" if scheme == "consul" else "Basic dXNlcjpzZWNyZXQ=")
    assert not caplog.records


def test_a_request_that_overlaps_with_close_leaves_no_connection_open():
    arrived, closed, ended = threading.Event(), threading.Event(), threading.Event()

    class Slow(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self):
            arrived.set()
            closed.wait()
            self.send_response_only(204)
            self.end_headers()

        def finish(self):
            super().finish()
            ended.set()

    with ThreadingHTTPServer(("127.0.0.1", 0), Slow) as made, ThreadPoolExecutor() as pool:
        pool.submit(made.handle_request)
        client = HttpClient(f"http://127.0.0.1:{made.server_port}/", {}, 60)
        answer = pool.submit(client.request, "GET", "")
        try:
            eventually(arrived.is_set)
            client.close()
        finally:
            closed.set()
        assert answer.result().status_code == 204
        eventually(ended.is_set)

"""Systems whose test servers accept any credentials, against a server that refuses every request."""

import importlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from adapters.harness import Place
from celeriac.exceptions import ImproperlyConfigured


class Refusing(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        service = (self.headers["X-Amz-Target"] or "").partition(".")[0]
        code = "InvalidClientTokenId" if service == "AmazonSQS" else "UnrecognizedClientException"
        body = json.dumps({"__type": code} if service else {"error": {"message": "refused"}}).encode()
        self.send_response(400 if service else 401)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_HEAD = do_POST = do_PUT = do_GET  # noqa: N815


@pytest.fixture(scope="module")
def port():
    with ThreadingHTTPServer(("127.0.0.1", 0), Refusing) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.parametrize("name", ["cosmosdb", "dynamodb", "elasticsearch", "gcs", "riak", "sqs"])
def test_a_refused_login_is_a_configuration_error(name, port, tmp_path):
    system = importlib.import_module(f"adapters.test_{name}").SYSTEM
    pytest.importorskip(system.driver)
    with pytest.raises(ImproperlyConfigured):
        system.adapter(system.settings(Place(tmp_path, port))).open()

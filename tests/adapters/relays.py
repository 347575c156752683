"""HTTP servers on loopback that give a real server the peculiarities of another, or stand in for a small service."""

import threading
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

_OF_CONNECTION = {"connection", "content-length", "transfer-encoding", "expect"}


@dataclass
class Request:
    method: str
    path: str
    headers: dict[str, str]
    """By their names in lower case."""
    body: bytes


@dataclass
class Answer:
    status: int
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)


def forward(request, port):
    """Return the answer of the server at a port of 127.0.0.1."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(request.method, request.path, request.body, request.headers)
        answer = connection.getresponse()
        return Answer(answer.status, answer.read(), _passed_on(answer.headers))


def _passed_on(headers):
    return {name.lower(): value for name, value in headers.items() if name.lower() not in _OF_CONNECTION}


@contextmanager
def serving(answer_to):
    """Yield the port of a server that answers each `Request` with the `Answer` of `answer_to`."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def handle(self):
            with suppress(ConnectionError):  # workers are killed at the end of a test
                super().handle()

        def do_GET(self):
            body = self.rfile.read(int(self.headers["Content-Length"] or 0))
            answer = answer_to(Request(self.command, self.path, _passed_on(self.headers), body))

            self.send_response_only(answer.status)
            for name, value in (*answer.headers.items(), ("Content-Length", len(answer.body))):
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(answer.body)

        do_DELETE = do_HEAD = do_POST = do_PUT = do_GET  # noqa: N815

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()

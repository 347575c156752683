"""A flaky payment provider, for development and tests: `python provider.py HOST PORT`.

It loses the first answer to each request after it has moved the money, so a retry without the same idempotency key
would move it twice. It declines the card "declined".
"""

import json
import sys
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock


class Provider(ThreadingHTTPServer):
    """The server. `ledger` has each charge and refund by its idempotency key."""

    def __init__(self, host: str, port: int) -> None:
        super().__init__((host, port), _Handler)
        self.ledger: dict[str, dict[str, str]] = {}
        self.loses_every_answer = False
        self._lock = Lock()

    def answer(self, key: str, request: dict[str, str]) -> HTTPStatus:
        """Carry out a request unless its key is known."""
        if request.get("card") == "declined":
            return HTTPStatus.PAYMENT_REQUIRED
        with self._lock:
            if key in self.ledger and not self.loses_every_answer:
                return HTTPStatus.OK
            self.ledger[key] = request
        return HTTPStatus.SERVICE_UNAVAILABLE


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(self.server.answer(self.headers["Idempotency-Key"], {"path": self.path, **body}))
        self.end_headers()


if __name__ == "__main__":
    Provider(sys.argv[1], int(sys.argv[2])).serve_forever()

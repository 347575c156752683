"""Servers on loopback that keep the mail and the HTTP requests that they receive."""

from __future__ import annotations

import asyncio
import email
import email.policy
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from aiosmtpd.controller import Controller

from support.servers.ports import free_port
from support.waiting import WAIT_S


class Inbox(list[Any]):
    async def handle_DATA(self, _server: Any, _session: Any, envelope: Any) -> str:  # noqa: N802 - aiosmtpd's name
        self.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"


async def drop_connections() -> None:
    """Close the server's connections. `Controller.stop` leaves them open, and they would warn in some later test."""
    transports = asyncio.get_running_loop()._transports
    while True:
        for _ in range(5):  # accepting and closing each take a few turns of the loop
            await asyncio.sleep(0)
        still_open = [
            transport for transport in transports.values() if transport.get_extra_info("socket").fileno() >= 0
        ]
        if not still_open:
            return
        for transport in still_open:
            transport.abort()


@contextmanager
def smtp_server(**options: Any) -> Iterator[tuple[int, Inbox]]:
    port = free_port()
    inbox = Inbox()
    controller = Controller(inbox, "127.0.0.1", port, ready_timeout=WAIT_S, **options)
    controller.start()
    try:
        yield port, inbox
    finally:
        asyncio.run_coroutine_threadsafe(drop_connections(), controller.loop).result(WAIT_S)
        controller.stop()


class Webhook:
    """The requests that a webhook received. It responds with `status`; `bodies` has the accepted requests only."""

    def __init__(self) -> None:
        self.url = ""
        self.status = 200
        self.bodies: list[dict[str, Any]] = []
        self.headers: list[dict[str, str]] = []

    def told(self, kind: str) -> list[tuple[str, list[str]]]:
        return [(body["status"], body["names"]) for body in self.bodies if body["kind"] == kind]


@contextmanager
def webhook_server() -> Iterator[Webhook]:
    webhook = Webhook()

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            webhook.headers.append(dict(self.headers))
            if webhook.status < 300:
                webhook.bodies.append(body)
            self.send_response(webhook.status)
            self.send_header("Location", "/elsewhere")
            self.end_headers()

        def log_message(self, *_args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        webhook.url = f"http://127.0.0.1:{server.server_port}/hooks/s3cret"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield webhook
        finally:
            server.shutdown()

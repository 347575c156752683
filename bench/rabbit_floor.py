"""What RabbitMQ itself takes, measured with bare sockets: `python -m bench.rabbit_floor URL QUEUE_TYPE N`.

Prints one JSON object: `confirm_ms`, a persistent message of a task's size until its confirm; `trip_ms`, the same message
through an echo in a process of its own and its transient answer back, confirm awaited first, as a caller of `delay().get()`
would. Whatever a task queue does comes on top.
"""

from __future__ import annotations

import json
import multiprocessing
import socket
import statistics
import struct
import sys
import time
from typing import Any
from urllib.parse import unquote, urlsplit

from celeriac.adapters.amqp.codec import methods
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.frames import Deliver, FrameParser, Method, PublisherConfirm
from celeriac.adapters.amqp.codec.properties import Properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames

_FRAME_MAX = 131_072
_BODY = b'[[], {}, {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]'
_HEADERS = {f"header-{number}": "a value of some length" for number in range(12)}


class Bare:
    """One connection with one channel, no error handling."""

    def __init__(self, url: str) -> None:
        parts = urlsplit(url)
        self._socket = socket.create_connection((parts.hostname or "127.0.0.1", parts.port or 5672))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._parser = FrameParser(_FRAME_MAX)
        self._events: list[Any] = []
        self.send(methods.PROTOCOL_HEADER)
        self.until(Method)
        self.send(methods.connection_start_ok({}, "PLAIN", b"\0guest\0guest"))
        tuned: Method = self.until(Method)
        channels = struct.unpack_from(">H", tuned.args)[0]
        self.send(
            methods.connection_tune_ok(channels, _FRAME_MAX, 0)
            + methods.connection_open(unquote(parts.path[1:]) or "/")
        )
        self.until(Method)
        self.call(methods.channel_open(1))

    def send(self, data: bytes) -> None:
        """Write."""
        self._socket.sendall(data)

    def call(self, data: bytes) -> Any:
        """Write, and the answer."""
        self.send(data)
        return self.until(Method)

    def until(self, *kinds: type[Any]) -> Any:
        """The next event of one of these kinds; others are left out."""
        while True:
            while self._events:
                event = self._events.pop(0)
                if isinstance(event, kinds):
                    return event
            self._events += self._parser.feed(self._socket.recv(262_144))


def _echo(url: str, queue: str, ready: Any) -> None:
    bare = Bare(url)
    bare.call(methods.basic_consume(1, queue, "echo"))
    ready.set()
    properties = encode_properties(Properties(delivery_mode=1))
    while True:
        event: Deliver = bare.until(Deliver)
        answer = publish_frames(1, "", "floor.answers", properties, b"{}", _FRAME_MAX)
        bare.send(answer + methods.basic_ack(1, event.delivery_tag))


def main(url: str, queue_type: str, n: int) -> dict[str, float]:
    """Measure; medians in milliseconds."""
    sender, listener = Bare(url), Bare(url)
    queue = f"floor.{queue_type}"
    sender.call(methods.queue_declare(1, queue, arguments={"x-queue-type": queue_type}))
    sender.call(methods.confirm_select(1))
    listener.call(methods.queue_declare(1, "floor.answers", durable=False, exclusive=False, auto_delete=True))
    listener.call(methods.basic_consume(1, "floor.answers", "answers", no_ack=True))
    message = publish_frames(
        1,
        "",
        queue,
        encode_properties(Properties(headers=encode_table(_HEADERS), delivery_mode=2, reply_to="floor.answers")),
        _BODY,
        _FRAME_MAX,
        True,
    )
    confirms = []
    for _ in range(n):
        began = time.perf_counter()
        sender.send(message)
        sender.until(PublisherConfirm)
        confirms.append(time.perf_counter() - began)
    sender.call(methods.queue_purge(1, queue))
    ready = multiprocessing.Event()
    echo = multiprocessing.Process(target=_echo, args=(url, queue, ready), daemon=True)
    echo.start()
    ready.wait(10)
    trips = []
    for _ in range(n):
        began = time.perf_counter()
        sender.send(message)
        sender.until(PublisherConfirm)
        listener.until(Deliver)
        trips.append(time.perf_counter() - began)
    echo.kill()
    return {"confirm_ms": statistics.median(confirms) * 1e3, "trip_ms": statistics.median(trips) * 1e3}


if __name__ == "__main__":
    print(json.dumps(main(sys.argv[1], sys.argv[2], int(sys.argv[3]))))

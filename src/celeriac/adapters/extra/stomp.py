"""The ActiveMQ Classic broker: ``stomp://user:password@host:61613``, on stomp.py.

STOMP cannot fetch a message or change a prefetch limit, and ActiveMQ moves a message that is refused to its own dead
letter queue. Each claimed message therefore has a subscription of its own, with a prefetch limit of one. Ending the
subscription returns exactly that message. `receive` opens free subscriptions, the server pushes a message into each,
and `receive` then claims those messages.

A *STOMP receipt* is the confirmation that the server has processed a frame. A *listing* is a subscription that shows
the messages of a queue without claiming them.
"""

from __future__ import annotations

import copy
import itertools
import math
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import quote

import stomp  # pyright: ignore[reportMissingImports]

from celeriac._core.model.stores.urls import Url, parse_urls
from celeriac._core.system.sockets import pack_timeout
from celeriac.adapters.base.errors import STORE_ERRORS, StoreMisconfigured, StoreUnavailable, classified_error
from celeriac.adapters.base.options import parse_seconds_option
from celeriac.adapters.base.tls import FILE_NAMES, TlsOptions, parse_tls_options
from celeriac.adapters.simple.connection_broker import ConnectionBroker
from celeriac.adapters.simple.queues import QueueItem, Received, Traits

_TRAITS = Traits(
    "stomp",
    "power",
    delay_max_s=30 * 86400.0,
    message_bytes_max=16 * 1024 * 1024,  # the server keeps several copies of a message in memory
    connection_lease=True,
    detects_lost_leases=True,
    long_polls=True,
    poll_s=0.05,  # a poll only reads what the server has pushed
    depth_counts_all=False,
)
_FREE_SUBSCRIPTIONS_MAX = 32
_IDLE_S = 1.0
"""After this time without a poll, a queue's free subscriptions end, so that other workers get their messages."""
_DELAY = "AMQ_SCHEDULED_DELAY"

_Frame = tuple[str, dict[str, Any], bytes]


class _Handle(NamedTuple):
    queue: str
    subscription: str
    ack_id: str
    message_id: str


@dataclass
class _Queue:
    subscriptions: dict[str, set[_Handle]] = field(default_factory=dict)
    """The claimed messages of each subscription. One without any is free."""
    pushed: list[Received] = field(default_factory=list)
    """Messages that have arrived in free subscriptions."""
    polled_until: float = 0.0
    """The monotonic time at which the last poll ended. During a poll, it is in the future."""
    may_push: bool = False
    """Whether this connection has done something to which the server may still respond with a message."""

    def free_subscriptions(self) -> list[str]:
        return [one for one, claimed in self.subscriptions.items() if not claimed]


class _Connection:
    """A `QueueConnection`. The driver's thread calls the ``on_`` methods."""

    def __init__(self, options: Mapping[str, Any], timeout_s: float, idle_s: float) -> None:
        self.error: Exception | None = None
        self.has_scheduler = True
        """False once a delayed message has arrived that the server has not delayed."""
        self._options = options
        self._timeout_s = timeout_s
        self._idle_s = idle_s

        self._changed = threading.Condition()
        """Protects the attributes below. It is never held during a write, because the driver's thread needs it."""
        self._writing = threading.RLock()
        """Keeps changes of subscriptions in the order of their frames."""
        self._ids = map(str, itertools.count())
        self._queues: dict[str, _Queue] = defaultdict(_Queue)
        self._subscribed_queues: dict[str, str] = {}
        """The queue of each subscription."""
        self._browsed: dict[str, list[Any]] = {}
        """By the id of its subscription, the frames of each listing in progress."""
        self._answered: set[str] = set()
        """The ids of the receipts that have arrived and of the listings that have ended, until their waits end."""
        self._server: str | None = None
        self._ended = threading.Event()
        self._client: Any = None

    def open(self, url: Url, login: Url, tls: TlsOptions | None) -> None:
        """Connect to the server of `url`, with the credentials of `login`."""
        hosts = [(url.host or "localhost", url.port or 61613)]
        beat_ms = int(parse_seconds_option(self._options, ("heartbeat",), 30.0) * 1000)
        client = stomp.Connection12(
            hosts,
            prefer_localhost=False,
            try_loopback_connect=False,
            reconnect_attempts_max=1,
            timeout=self._timeout_s,
            heartbeats=(beat_ms, beat_ms),
            heart_beat_receive_scale=2.0,
            auto_decode=False,
        )
        self._client = client

        if tls:
            tls.context()  # reports an unusable file by the name of its option
            files = (tls.keyfile or None, tls.certfile or None, tls.ca_certs or None)
            client.set_ssl(hosts, *files, password=tls.keyfile_password or None, verify=tls.verifies)
            client.transport.receive = self._noticing_the_end(client.transport.receive)
        client.set_listener("celeriac", self)

        try:
            client.connect(login.user, login.password)
        except Exception:
            if tls:
                tls.check_certificates(hosts, self._timeout_s)
            raise

        self._wait(lambda: self._server is not None)
        # The server ends a connection at the first late heartbeat, so they are sent more often than promised.
        client.send_sleep = min(client.send_sleep, beat_ms / 3000)
        if not str(self._server).startswith("ActiveMQ/"):
            raise StoreMisconfigured(f"broker_url: stomp:// needs ActiveMQ Classic, but the server is {self._server!r}")

        sock = client.transport.socket
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, pack_timeout(math.ceil(self._timeout_s)))
        threading.Thread(target=self._unsubscribe_idle, name="celeriac-stomp", daemon=True).start()

    def close(self) -> None:
        if self.error is None and self._server is not None:
            with suppress(*STORE_ERRORS):  # the receipt only tells that the server has requeued the messages
                self._wait_for(self._write([("DISCONNECT", {}, b"")]))
        self._fail(StoreUnavailable("the connection to ActiveMQ was closed"))

    def _fail(self, error: Exception) -> None:
        with self._changed:
            is_first = self.error is None
            self.error = self.error or error
            self._changed.notify_all()
        self._ended.set()
        if is_first and self._client is not None:
            with suppress(OSError, TypeError):  # it is closed or None; otherwise the driver would wait for a TLS reply
                socket.socket.shutdown(self._client.transport.socket, socket.SHUT_RDWR)
            with suppress(Exception):  # the driver's own thread may be cleaning up too
                self._client.transport.disconnect_socket()

    def _noticing_the_end(self, read: Callable[[], bytes]) -> Callable[[], bytes]:
        """Wrap the driver's read, which ignores the end of a TLS connection."""

        def checked() -> bytes:
            try:
                data = read()
            except ConnectionError:
                data = b""
            if data == b"":  # None means that nothing has arrived yet
                self.on_disconnected()
            return data

        return checked

    # ---------------------------------------------------------------- frames

    def on_connected(self, frame: Any) -> None:
        with self._changed:
            self._server = frame.headers.get("server", "unnamed")
            self._changed.notify_all()

    def on_disconnected(self) -> None:
        self._fail(StoreUnavailable("the connection to ActiveMQ was lost"))

    on_heartbeat_timeout = on_disconnected

    def on_error(self, frame: Any) -> None:
        text = frame.headers.get("message", "")
        is_refused = "password is invalid" in text or "not authorized" in text
        kind = StoreMisconfigured if is_refused else StoreUnavailable
        self._fail(classified_error(kind, f"ActiveMQ reported an error: {text}"))

    def on_receipt(self, frame: Any) -> None:
        with self._changed:
            self._answered.add(frame.headers["receipt-id"])
            self._changed.notify_all()

    def on_message(self, frame: Any) -> None:
        headers = frame.headers
        subscription = frame.headers.get("subscription")

        with self._changed:
            if subscription in self._browsed and headers.get("browser") == "end":
                self._answered.add(subscription)
            elif subscription in self._browsed:
                self._browsed[subscription].append(frame)
            elif (queue := self._subscribed_queues.get(subscription)) is not None:
                if _DELAY in headers and "scheduledJobId" not in headers:
                    self.has_scheduler = False
                handle = _Handle(queue, subscription, headers["ack"], headers["message-id"])
                deliveries = 2 if headers.get("redelivered") == "true" else 1
                self._queues[queue].pushed.append(Received(handle, frame.body or b"", deliveries))
            self._changed.notify_all()

    def _write(self, frames: Sequence[_Frame]) -> str:
        """Send frames, and return the id of the receipt for the last one."""
        with self._writing:
            receipt = next(self._ids)
            frames[-1][1]["receipt"] = receipt
            try:
                for frame in frames:
                    self._client.send_frame(*frame)
            except (OSError, AttributeError, stomp.exception.StompException) as exc:  # the socket may be None by now
                self._fail(StoreUnavailable(f"the connection to ActiveMQ was lost: {exc!r}"))
        return receipt

    def _wait(self, is_done: Callable[[], object]) -> None:
        with self._changed:
            if self._changed.wait_for(lambda: is_done() or self.error, self._timeout_s) and is_done():
                return
        self._fail(
            StoreUnavailable(f"ActiveMQ did not answer within {self._timeout_s:g} s (broker_connection_timeout)")
        )
        assert self.error is not None
        raise copy.copy(self.error)

    def _wait_for(self, answer: str) -> None:
        """Wait for the receipt with the id `answer`."""
        self._wait(lambda: answer in self._answered)
        self._answered.discard(answer)

    def _destination(self, queue: str) -> str:
        # ActiveMQ gives a meaning to , * > and ? in names.
        return f"/queue/{self._options.get('queue_name_prefix', '')}{quote(queue, safe='')}"

    # ---------------------------------------------------------------- QueueConnection

    def send(self, queue: str, messages: list[QueueItem]) -> None:
        frames: list[_Frame] = []
        for message in messages:
            headers = {"destination": self._destination(queue), "persistent": "true"}
            delay = {_DELAY: math.ceil(message.delay_s * 1000)} if message.delay_s else {}
            frames.append(("SEND", {**headers, **delay, "content-length": len(message.data)}, message.data))
        self._wait_for(self._write(self._together(frames)))
        self._queues[queue].may_push = True

    def _together(self, frames: list[_Frame]) -> list[_Frame]:
        """Put several frames into a transaction, so that the server waits for its disk only once."""
        if len(frames) == 1:
            return frames
        name = {"transaction": next(self._ids)}
        inside = [(command, headers | name, body) for command, headers, body in frames]
        return [("BEGIN", dict(name), b""), *inside, ("COMMIT", dict(name), b"")]

    def receive(self, queue: str, limit: int, wait_s: float) -> Sequence[Received]:
        """Open free subscriptions for up to `limit` messages, and claim what the server has pushed into them."""
        deadline = time.monotonic() + wait_s
        with self._writing:
            with self._changed:
                state = self._queues[queue]
                # This keeps `_unsubscribe_idle` from ending the free ones during the poll.
                state.polled_until = max(state.polled_until, deadline + self._timeout_s)
                subscriptions = [
                    next(self._ids)
                    for _ in range(min(limit, _FREE_SUBSCRIPTIONS_MAX) - len(state.free_subscriptions()))
                ]
                state.subscriptions |= {one: set() for one in subscriptions}
                self._subscribed_queues |= dict.fromkeys(subscriptions, queue)
            headers = {"destination": self._destination(queue), "ack": "client-individual", "activemq.prefetchSize": 1}
            receipt = (
                self._write([("SUBSCRIBE", {**headers, "id": one}, b"") for one in subscriptions])
                if subscriptions
                else None
            )

        if receipt is not None:
            self._wait_for(receipt)
        if (subscriptions or state.may_push) and not state.pushed and not wait_s:
            # The caller does not wait, but a message may be about to be pushed. The server ends a listing only after it
            # has filled the free subscriptions, so a listing that matches no message waits for just that.
            state.may_push = False
            self._list(queue, {"selector": "JMSPriority < 0"})

        with self._changed:
            self._changed.wait_for(lambda: state.pushed or self.error, deadline - time.monotonic())
            received = state.pushed[:limit]
            state.pushed = state.pushed[limit:]
            for each in received:
                state.subscriptions[each.handle.subscription].add(each.handle)
            state.polled_until = time.monotonic()
        return () if self.error else received

    def settle(self, handles: Sequence[Any], requeue: bool) -> None:
        with self._writing:
            with self._changed:
                for handle in handles:
                    state = self._queues[handle.queue]
                    state.subscriptions[handle.subscription].discard(handle)
                    state.may_push = True
            if requeue:
                receipt = self._unsubscribe({handle.subscription for handle in handles})
            else:
                receipt = self._write(self._together([("ACK", {"id": handle.ack_id}, b"") for handle in handles]))
        self._wait_for(receipt)

    def browse(self, queue: str) -> Sequence[bytes]:
        listed = self._list(queue, {})
        with self._changed:
            own = {handle.message_id for claimed in self._queues[queue].subscriptions.values() for handle in claimed}
        return [frame.body or b"" for frame in listed if frame.headers["message-id"] not in own]

    def _list(self, queue: str, headers: Mapping[str, str]) -> list[Any]:
        with self._writing:
            name = next(self._ids)
            self._browsed[name] = []
            frames = self._browsed[name]
            browser = {"destination": self._destination(queue), "id": name, "browser": "true", **headers}
            receipt = self._write([("SUBSCRIBE", browser, b"")])
        self._wait_for(receipt)
        count = 0

        def has_progressed() -> bool:
            return len(frames) > count or name in self._answered

        while name not in self._answered:  # the timeout applies to each message of a long listing
            count = len(frames)
            self._wait(has_progressed)

        self._wait_for(self._write([("UNSUBSCRIBE", {"id": name}, b"")]))
        with self._changed:
            self._answered.discard(name)
            return self._browsed.pop(name)

    def _unsubscribe(self, subscriptions: set[str]) -> str:
        """End subscriptions, which returns their messages. Call it with `_writing`. Return the id of the receipt."""
        with self._changed:
            for subscription in subscriptions:
                state = self._queues[self._subscribed_queues.pop(subscription)]
                del state.subscriptions[subscription]
                state.pushed = [each for each in state.pushed if each.handle.subscription != subscription]
        return self._write([("UNSUBSCRIBE", {"id": one}, b"") for one in subscriptions])

    def _unsubscribe_idle(self) -> None:
        while not self._ended.wait(self._idle_s / 2):
            with self._writing:
                with self._changed:
                    idle = [
                        each for each in self._queues.values() if time.monotonic() > each.polled_until + self._idle_s
                    ]
                    subscriptions = {one for state in idle for one in state.free_subscriptions()}
                receipt = self._unsubscribe(subscriptions) if subscriptions else None
            if receipt is not None:
                with suppress(*STORE_ERRORS):  # the next call reports it
                    self._wait_for(receipt)


class StompBroker(ConnectionBroker):
    """Queues on ActiveMQ Classic. The transport options are ``queue_name_prefix`` and ``heartbeat``."""

    takes_several_urls = True
    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._urls = parse_urls(url)
        wanted = any(each.scheme == "stomp+ssl" for each in self._urls)
        supported = [name for name in FILE_NAMES if name != "check_hostname"]  # the driver always checks it
        self._tls = parse_tls_options(url, options, wanted=wanted, supported=supported)
        hosts = ",".join(sorted(f"{each.host or 'localhost'}:{each.port or 61613}" for each in self._urls))
        super().__init__(url, options, _TRAITS, f"stomp://{hosts}/{options.get('queue_name_prefix', '')}")

    def _connect_to(self, url: Url) -> _Connection:
        connection = _Connection(self.options, self.timeout_s, _IDLE_S + 2 * self._poll_s)
        try:
            connection.open(url, self._urls[0], self._tls)
        except Exception:
            connection.close()
            raise
        return connection

    def _delay_max_s(self, queue: str) -> float:
        # A server without its scheduler ignores delays. The first message that arrives early reveals that.
        connection = getattr(self, "_connection", None)
        return 0.0 if isinstance(connection, _Connection) and not connection.has_scheduler else math.inf

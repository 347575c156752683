"""The AMQP 1.0 broker: ``qpid://user:password@host:5672/vhost``, on Qpid Proton.

Proton's blocking client serves one thread and sends no heartbeats between calls, so this module drives Proton's
protocol engine itself. The engine is not thread-safe: its objects are used, and freed, only under one lock.

In AMQP 1.0, messages travel over *AMQP links*, each of which sends to or receives from one queue. The server sends a
message only while the receiving link has *link credit*, the number of messages that it has asked for. *Draining* a link
makes the server send what it has and use up the rest of the credit. A *delivery* is one transfer of a message, and
*settling* it ends the claim.
"""

from __future__ import annotations

import copy
import itertools
import socket
import ssl
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from urllib.parse import quote

import proton  # pyright: ignore[reportMissingImports]

from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.stores.urls import Url, parse_urls
from celeriac._core.system.sockets import wait_readable
from celeriac.adapters.base.errors import (
    STORE_ERRORS,
    StoreMisconfigured,
    StoreRejected,
    StoreUnavailable,
    classified_error,
)
from celeriac.adapters.base.options import parse_seconds_option
from celeriac.adapters.base.tls import TlsOptions, parse_tls_options
from celeriac.adapters.simple.connection_broker import ConnectionBroker
from celeriac.adapters.simple.queues import QueueItem, Received, Traits

_TRAITS = Traits(
    "qpid",
    "power",
    ordered=True,
    message_bytes_max=16 * 1024 * 1024 - 1024,  # RabbitMQ's default limit; those of Qpid are higher
    connection_lease=True,
    detects_lost_leases=True,
    long_polls=True,
    depth_counts_all=False,
)
_COUNT_MAX = 10_000
_WINDOW = 200
"""The number of messages that are sent, or requested for counting, before waiting for the server."""
_TICK_S = 0.5
_ERRORS = {
    "amqp:unauthorized-access": StoreMisconfigured,
    "amqp:not-allowed": StoreMisconfigured,
    "amqp:not-found": StoreRejected,
    "amqp:link:message-size-exceeded": StoreRejected,
}


def _error(condition: Any, what: str) -> Exception:
    if condition is None:
        return mark_unknown(StoreUnavailable(f"the AMQP 1.0 server ended {what}"))
    kind = _ERRORS.get(condition.name, StoreUnavailable)
    return classified_error(kind, f"{what} failed: {condition.description} ({condition.name})")


class _Connection:
    """A `QueueConnection` with one session, and a thread that reads the socket and sends heartbeats."""

    def __init__(self, url: Url, options: Mapping[str, Any], timeout_s: float, tls: TlsOptions | None) -> None:
        self.error: Exception | None = None
        self._prefix = options.get("queue_name_prefix", "")
        self._timeout_s = timeout_s
        self._changed = threading.Condition()
        """The lock of the engine. It is notified whenever the engine may have changed."""
        self._ids = itertools.count()
        self._senders: dict[str, Any] = {}
        self._receivers: dict[str, Any] = {}
        self._receiving: dict[str, threading.Lock] = defaultdict(threading.Lock)
        """By queue, the lock that lets one thread at a time use the receiving link and its credit."""
        self._claimed: dict[int, Any] = {}
        """By handle, Proton's unsettled deliveries."""

        host = url.host or "localhost"
        context = tls and tls.context()
        engine = proton.Connection()
        self._engine = engine
        engine.container, engine.hostname = f"celeriac-{uuid.uuid4()}", url.path.strip("/") or host
        self._transport = proton.Transport()
        self._transport.idle_timeout = 2 * parse_seconds_option(options, ("heartbeat",), 30.0)

        sasl = self._transport.sasl()
        sasl.allow_insecure_mechs = True
        sasl.allowed_mechs(options.get("login_method") or ("PLAIN" if url.user else "ANONYMOUS"))
        if url.user:
            engine.user = url.user
            engine.password = url.password or ""

        self._transport.bind(engine)
        self._session = engine.session()
        engine.open()
        self._session.open()

        self._socket = socket.create_connection((host, url.port or (5671 if tls else 5672)), timeout_s)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls and context:
            self._socket = context.wrap_socket(self._socket, server_hostname=tls.server_hostname or host)

        threading.Thread(target=self._read, name="celeriac-qpid", daemon=True).start()
        with self._changed:
            self._wait(lambda: self._session.state & proton.Endpoint.REMOTE_ACTIVE)

    def close(self) -> None:
        with self._changed:
            if self.error is None:
                self._engine.close()
                # Wait for the server's reply. It ends the connection, so `_wait` raises as it does for a lost one.
                with suppress(*STORE_ERRORS):
                    self._wait(lambda: False)

    # ---------------------------------------------------------------- the socket

    def _fail(self, error: Exception) -> None:
        self.error = self.error or error
        with suppress(OSError):  # already disconnected
            self._socket.shutdown(socket.SHUT_RDWR)
        self._changed.notify_all()

    def _flush(self) -> None:
        try:
            while self.error is None and (size := self._transport.pending()) > 0:
                self._transport.pop(self._socket.send(self._transport.peek(size)))
        except OSError as exc:
            self._fail(StoreUnavailable(f"the connection to the AMQP 1.0 server was lost: {exc}"))

    def _read(self) -> None:
        fd = self._socket.fileno()
        while self.error is None:
            is_readable = wait_readable([fd], _TICK_S)
            with self._changed:
                try:
                    self._advance(bool(is_readable))
                except Exception as exc:  # noqa: BLE001 - the callers raise it
                    self._fail(StoreUnavailable(f"the connection to the AMQP 1.0 server was lost: {exc}"))
        with self._changed:
            self._socket.close()

    def _advance(self, is_readable: bool) -> None:
        """Pass input to the engine, send its output, and notice the end of the connection."""
        data = b""
        is_over = False
        if is_readable:
            self._socket.setblocking(False)  # a TLS record may be incomplete, or hold no data
            with suppress(BlockingIOError, ssl.SSLWantReadError):
                data = self._socket.recv(1 << 18)
                is_over = not data
            self._socket.settimeout(self._timeout_s)

        while data and (size := self._transport.capacity()) > 0:
            self._transport.push(data[:size])
            data = data[size:]
        self._transport.tick(time.monotonic())
        self._flush()

        ended = [each for each in (self._engine, self._session) if each.state & proton.Endpoint.REMOTE_CLOSED]
        if ended or is_over or self._transport.condition:
            self._fail(_error(ended[0].remote_condition if ended else self._transport.condition, "the connection"))
        for link in self._receivers.values():
            if link.state & proton.Endpoint.REMOTE_CLOSED:  # its messages are no longer held
                self._fail(_error(link.remote_condition, f"receiving from {link.source.address}"))

        self._changed.notify_all()

    def _wait(self, is_done: Callable[[], object], link: Any = None) -> None:
        """Send the engine's output, and wait until `is_done` returns True. The caller must hold the lock.

        A timeout ends the connection. If the server closes `link`, this raises too, but the connection stays open.
        """
        self._flush()

        def is_detached() -> bool:
            return link is not None and bool(link.state & proton.Endpoint.REMOTE_CLOSED)

        self._changed.wait_for(lambda: self.error or is_detached() or is_done(), self._timeout_s)
        if self.error is None and is_detached():
            link.close()
            self._flush()
            raise _error(link.remote_condition, f"the link to {link.target.address or link.source.address}")
        if self.error is None and not is_done():
            self._fail(StoreUnavailable(f"no answer within {self._timeout_s:g} s (broker_connection_timeout)"))
        if self.error is not None:
            raise copy.copy(self.error)

    @contextmanager
    def _using(self) -> Iterator[None]:
        """Hold the lock. Before and after the block, send the engine's output and raise if the connection failed."""
        with self._changed:
            self._wait(lambda: True)
            yield
            self._wait(lambda: True)

    def _link(self, queue: str, is_sender: bool, copies: bool = False) -> Any:
        link = (self._session.sender if is_sender else self._session.receiver)(f"celeriac-{uuid.uuid4()}")
        terminus = link.target if is_sender else link.source
        terminus.address = self._prefix + quote(queue, safe="")
        terminus.durability = proton.Terminus.CONFIGURATION  # a server that creates the queue makes it durable
        terminus.capabilities.put_object(proton.symbol("queue"))
        if copies:
            terminus.distribution_mode = proton.Terminus.DIST_MODE_COPY
        link.snd_settle_mode = proton.Link.SND_UNSETTLED
        link.open()
        return link

    # ---------------------------------------------------------------- QueueConnection

    def send(self, queue: str, messages: list[QueueItem]) -> None:
        with self._using():
            if queue not in self._senders or self._senders[queue].state & proton.Endpoint.REMOTE_CLOSED:
                self._senders[queue] = self._link(queue, is_sender=True)
            while messages:
                self._send_window(self._senders[queue], messages)

    def _send_window(self, link: Any, messages: list[QueueItem]) -> None:
        """Send the first messages of the list, and remove from it those that the server accepts."""
        window = messages[:_WINDOW]
        # Broker-J passes `first_acquirer` on as it was sent. Without it, every delivery would look like a repeated one.
        sent = [
            proton.Message(each.data, durable=True, inferred=True, first_acquirer=True).send(link) for each in window
        ]
        try:
            self._wait(lambda: all(each.settled or each.remote_state for each in reversed(sent)), link)
        finally:
            outcomes = zip(window, sent, strict=True)
            messages[:_WINDOW] = [item for item, each in outcomes if each.remote_state != proton.Delivery.ACCEPTED]

        refused = [each.remote_state for each in sent if each.remote_state != proton.Delivery.ACCEPTED]
        for each in sent:
            each.settle()
        if refused:
            text = f"{link.target.address} did not accept a message ({refused[0]}); it may be full"
            raise mark_unknown(StoreUnavailable(text))

    def receive(self, queue: str, limit: int, wait_s: float) -> Sequence[Received]:
        with self._changed:
            receiving = self._receiving[queue]
        if not receiving.acquire(timeout=wait_s or self._timeout_s):  # a link has one credit for all threads
            return ()

        try:
            with self._using():
                if queue in self._receivers:
                    return self._fetch(self._receivers[queue], limit, wait_s)
                link = self._link(queue, is_sender=False)
                received = self._fetch(link, limit, wait_s)
                self._receivers[queue] = link
                return received
        finally:
            receiving.release()

    def _fetch(self, link: Any, limit: int, wait_s: float) -> list[Received]:
        """Request messages, then withdraw the unused credit, so that none arrives while nobody waits for it."""
        self._wait(lambda: link.state & proton.Endpoint.REMOTE_ACTIVE, link)
        link.flow(limit)
        if wait_s:
            link.drain_mode = False
            self._flush()
            self._changed.wait_for(lambda: link.queued or self.error, wait_s)

        link.drain(0)
        received: list[Received] = []

        def has_message() -> bool:
            return link.current is not None and not link.current.partial

        while link.credit > 0:
            self._wait(lambda: has_message() or link.credit <= 0, link)
            if has_message():
                handle = next(self._ids)
                delivery = link.current
                self._claimed[handle] = delivery
                received.append(_decode(handle, link.recv(delivery.pending) or b""))
                link.advance()
        return received

    def settle(self, handles: Sequence[Any], requeue: bool) -> None:
        with self._using():
            for handle in handles:
                self._claimed[handle].update(proton.Delivery.RELEASED if requeue else proton.Delivery.ACCEPTED)
                self._claimed.pop(handle).settle()

    def browse(self, queue: str) -> Sequence[bytes]:
        with self._using():
            return self._browse(queue)

    def _browse(self, queue: str) -> list[bytes]:
        # A server that cannot send copies sends the messages themselves, so they are released afterwards.
        link = self._link(queue, is_sender=False, copies=True)
        found = list[Received]()
        with suppress(StoreRejected):  # a queue that does not exist is empty
            while len(found) < _COUNT_MAX and (more := self._fetch(link, _WINDOW, 0.0)):
                found += more
        self.settle([each.handle for each in found], requeue=True)
        link.close()
        self._wait(lambda: link.state & proton.Endpoint.REMOTE_CLOSED)
        link.free()
        return [each.data for each in found]


def _decode(handle: int, encoded: bytes) -> Received:
    message = proton.Message()
    try:
        message.decode(encoded)
    except (proton.ProtonException, ValueError, TypeError):  # it becomes a dead letter
        return Received(handle, encoded)
    body = message.body
    data = bytes(body) if isinstance(body, (bytes, memoryview)) else str(body).encode(errors="replace")
    # A server shows an earlier delivery by a count, or only by clearing `first_acquirer`, which then counts as one.
    return Received(handle, data, 1 + max(message.delivery_count, not message.first_acquirer))


class QpidBroker(ConnectionBroker):
    """Queues on an AMQP 1.0 server. The transport options are ``queue_name_prefix``, ``heartbeat`` and ``login_method``."""

    takes_several_urls = True
    handles_tls_options = True

    def __init__(self, url: str, options: Mapping[str, Any]) -> None:
        self._urls, self._tls = parse_urls(url), parse_tls_options(url, options)
        hosts = ",".join(sorted(f"{each.host or 'localhost'}:{each.port or 5672}" for each in self._urls))
        store_id = f"qpid://{hosts}/{self._urls[0].path.strip('/')}/{options.get('queue_name_prefix', '')}"
        super().__init__(url, options, _TRAITS, store_id)

    def _connect_to(self, url: Url) -> _Connection:
        return _Connection(url, self.options, self.timeout_s, self._tls)

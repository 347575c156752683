"""The server of ``celeriac serve``, which carries out remote calls on SQLite files.

Whatever must survive the server, such as the claims of a session, is in the files. A session that was closed, or lost
in a restart, is therefore simply created again by the next request that names it.
"""

from __future__ import annotations

import ipaddress
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import msgspec

from celeriac._core.model.errors import BackendRejected, BrokerRejected, ImproperlyConfigured, OperationalError
from celeriac._core.model.message import Priority
from celeriac._core.model.ports import Subscription
from celeriac._core.model.ports.lanes import LaneWeights
from celeriac._core.model.stores.unknown_errors import is_unknown
from celeriac._core.model.stores.urls import parse_url
from celeriac.adapters.base.errors import StoreMisconfigured, StoreRejected
from celeriac.adapters.extra.remote import calls
from celeriac.adapters.registry import open_served_store

log = logging.getLogger("celeriac.serve")

_PASSWORD_CHARS_MIN = 16
_IDLE_S = 60.0
"""Sessions and subscriptions that are unused for this long are closed."""
_RECONNECT_S = 10.0
"""How long workers have after a start of the server to renew their leases and keep their running tasks."""
_decode_request = msgspec.msgpack.Decoder(calls.RemoteRequest).decode


class _Session:
    """The broker, backend and subscriptions of one client object. Implements `SessionCalls`."""

    def __init__(self, path: Path, session: calls.Session) -> None:
        options = {"lease_s": session.lease_s, "durability": session.durability, "session": session.id}
        self.broker, self.backend = open_served_store(path, {**options, "dead_expires_s": session.dead_expires_s})
        self.targets: dict[calls.Target, object] = {
            "broker": self.broker,
            "admin": self.broker.admin,
            "lanes": self.broker.lanes,
            "backend": self.backend,
            "chords": self.backend.chords,
            "kv": self.backend.kv,
            "session": self,
        }

        self.calls_running = 0
        self.used_at = time.monotonic()
        self._subscriptions: dict[str, tuple[Subscription, float]] = {}
        """By name, each subscription and the monotonic time of its last use."""
        self._skipped_lanes = frozenset[str]()
        self._skipped_up_to: Mapping[str, Priority] = {}
        self.weights_version = 0
        self._lock = threading.Lock()

    def weigh(self, weights: LaneWeights) -> None:
        """Give the broker these weights."""
        with self._lock:
            self.broker.lanes.weigh_lanes(weights)
            self.weights_version = weights.version

    def skip_only(self, lanes: frozenset[str], up_to: Mapping[str, Priority]) -> None:
        """Make the broker skip these lanes and no others. See `Lanes.skip_lanes` for `up_to`."""
        with self._lock:
            with_other_priority = {name for name, _ in up_to.items() ^ self._skipped_up_to.items()}
            self.broker.lanes.skip_lanes((lanes - self._skipped_lanes) | (lanes & with_other_priority), up_to)
            self.broker.lanes.reopen_lanes(self._skipped_lanes - lanes)
            self._skipped_lanes = lanes
            self._skipped_up_to = up_to

    def ping(self) -> None:
        pass

    def broadcast(self, topic: str, data: bytes) -> None:
        self.broker.bus.publish_topic(topic, data)

    def subscribe(self, name: str, topics: Sequence[str]) -> None:
        self._subscription(name, topics)

    def receive(self, name: str, topics: Sequence[str], wait_s: float) -> Sequence[tuple[str, bytes]]:
        return self._subscription(name, topics).receive(wait_s)

    def _subscription(self, name: str, topics: Sequence[str]) -> Subscription:
        with self._lock:
            known = self._subscriptions.get(name)
            subscription: Subscription = known[0] if known else self.broker.bus.subscribe(topics)
            self._subscriptions[name] = subscription, time.monotonic()
        return subscription

    def unsubscribe(self, name: str) -> None:
        with self._lock:
            known = self._subscriptions.pop(name, None)
        if known:
            known[0].close()

    def keys(self, prefix: str) -> Sequence[str]:
        return list(self.backend.kv.scan(prefix))

    def close_subscriptions(self, unused_since: float) -> None:
        for name, (_, used_at) in list(self._subscriptions.items()):
            if used_at <= unused_since:
                self.unsubscribe(name)


class StoreServer:
    """A bound socket that serves the stores in a directory.

    Args:
        url: Where to listen. Its path names the store, and its password is required of all clients.
        listener_class: The transport.
        directory: The store ``NAME`` is the file ``NAME.db`` in this directory.
        any_name: Serve every store that a client names, creating it if necessary.

    Raises:
        StoreMisconfigured: The URL is invalid, or other machines could connect without a password.
        OSError: The address cannot be bound.
    """

    def __init__(self, url: str, listener_class: type[calls.RemoteListener], directory: Path, any_name: bool) -> None:
        self.address = calls.parse_address(url, listener_class.default_port)
        if not _is_loopback(self.address.host) and len(parse_url(url).password or "") < _PASSWORD_CHARS_MIN:
            raise StoreMisconfigured(
                f"other machines can reach {self.address.location}, so the URL needs a password of at least "
                f"{_PASSWORD_CHARS_MIN} characters: {parse_url(url).scheme}://:PASSWORD@{self.address.location}"
            )

        self._directory = directory.absolute()
        self._any_name = any_name
        self._sessions: dict[calls.Session, _Session] = {}
        self._opened: set[str] = set()
        """The names of the stores that were opened since the server started. Their leases are prolonged only once."""
        self._lock = threading.Lock()
        self._expire_at = 0.0
        self._listener = listener_class(self.address, self.handle)

    def run(self, keep_running: Callable[[], bool]) -> None:
        """Serve until `keep_running` returns False, then close the stores."""

        def tick() -> bool:
            if time.monotonic() >= self._expire_at:
                self._expire_at = time.monotonic() + _IDLE_S / 4
                self._close_unused(time.monotonic() - _IDLE_S)
            return keep_running()

        self._listener.run(tick)
        self._close_unused(time.monotonic())

    def handle(self, data: bytes) -> bytes:
        """Carry out an encoded request and return the encoded reply. Never raises an Exception."""
        try:
            reply = self._carry_out(data)
        except Exception as exc:
            failure: calls.Failure = "unavailable"
            if isinstance(exc, (BrokerRejected, BackendRejected)):
                failure = "rejected"
            elif isinstance(exc, ImproperlyConfigured):
                failure = "misconfigured"
            elif not isinstance(exc, OperationalError):
                log.exception("A request failed")
            reply = calls.RemoteReply(
                failure, calls.to_raw(str(exc).encode(errors="replace").decode()), is_unknown(exc)
            )
        return msgspec.msgpack.encode(reply)

    def _carry_out(self, data: bytes) -> calls.RemoteReply:
        try:
            request = _decode_request(data)
        except (msgspec.DecodeError, UnicodeDecodeError):
            request = None
        if request is None or request.version != calls.VERSION or request.method not in calls.METHODS:
            raise StoreMisconfigured("the server does not know this request; use the same version of Celeriac for both")

        method = request.method
        signature = calls.signature_of(method)
        try:
            arguments = dict(zip(signature.names, signature.decode_arguments(request.arguments), strict=True))
        except (msgspec.DecodeError, UnicodeDecodeError) as exc:
            raise StoreRejected(f"invalid arguments of {request.method}({', '.join(signature.names)}): {exc}") from exc
        if "wait_s" in arguments:
            arguments["wait_s"] = min(calls.WAIT_S_MAX, arguments["wait_s"])

        with self._using(request.session) as session:
            if request.skipped_lanes is not None:
                session.skip_only(request.skipped_lanes, request.skipped_up_to)
            if request.weights is not None:
                session.weigh(request.weights)

            target = session.targets[calls.METHODS[method].target]
            result = getattr(target, method)(**arguments)
            return calls.RemoteReply(None, calls.to_raw(result), weights_version=session.weights_version)

    @contextmanager
    def _using(self, wanted: calls.Session) -> Iterator[_Session]:
        with self._lock:
            session = self._sessions.get(wanted) or self._open(wanted)
            session.calls_running += 1
        try:
            yield session
        finally:
            with self._lock:
                session.calls_running -= 1
                session.used_at = time.monotonic()

    def _open(self, wanted: calls.Session) -> _Session:
        name = wanted.store
        if not (calls.STORE_NAME.fullmatch(name) if self._any_name else name == self.address.store):
            raise StoreMisconfigured(f"the server has no store {name!r}; its URL ends in /{self.address.store}")
        session = _Session(self._directory / f"{name}.db", wanted)
        if name not in self._opened:
            # Workers could not renew their leases while the server was down, so all sessions get time to do that.
            session.broker.prolong_sessions(_RECONNECT_S)
            self._opened.add(name)
        self._sessions[wanted] = session
        return session

    def _close_unused(self, since: float) -> None:
        with self._lock:
            for key, session in list(self._sessions.items()):
                session.close_subscriptions(since)
                if session.used_at <= since and not session.calls_running:
                    del self._sessions[key]
                    session.broker.close()
                    session.backend.close()


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False

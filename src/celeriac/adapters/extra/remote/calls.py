"""The remote calls between a client and ``celeriac serve``: addresses, method names and encoding.

A *remote call* is a request to run one method on the server. The methods are those of the ports, such as `Broker` and
`Backend`. Arguments and results are MessagePack, decoded into the types that the port declares and never into anything
else.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple, Protocol, get_type_hints

import msgspec

from celeriac._core.model.message import Priority, Receipt
from celeriac._core.model.ports import (
    AtomicKvStore,
    Backend,
    Broker,
    BrokerAdmin,
    ChordStore,
    Lanes,
)
from celeriac._core.model.ports.lanes import LaneWeights
from celeriac._core.model.stores.urls import mask_url, netloc, parse_url
from celeriac.adapters.base.errors import StoreMisconfigured

VERSION = 1
"""Changes whenever a call changes. Client and server must have the same."""
WAIT_S_MAX = 1.0
"""The longest wait of one call. Longer waits are several calls, so a dead client occupies the server only briefly."""
STORE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


class Address(NamedTuple):
    """The parts of a URL such as ``zeromq://:password@host:5555/name``."""

    host: str
    port: int
    store: str
    key: bytes
    """64 bytes that are derived from the password, or empty if there is none."""

    @property
    def location(self) -> str:
        """``host:port``, with an IPv6 address in brackets."""
        return netloc(self.host, self.port)

    def __repr__(self) -> str:
        return f"<Address {self.location}/{self.store}>"


def parse_address(url: str, default_port: int) -> Address:
    """Return the address in a URL. Raises StoreMisconfigured."""
    parsed = parse_url(url)
    store = parsed.path.strip("/") or "celeriac"
    if not STORE_NAME.fullmatch(store):
        raise StoreMisconfigured(f"{mask_url(url)}: a store's name has up to 64 letters, digits, '_', '-' and '.'")
    if parsed.user and not parsed.password:
        raise StoreMisconfigured(f"write the password after a colon: {parsed.scheme}://:PASSWORD@host")
    host = "127.0.0.1" if parsed.host in {None, "localhost"} else str(parsed.host)
    return Address(host, parsed.port or default_port, store, _derive_key(parsed.password) if parsed.password else b"")


@functools.cache
def _derive_key(password: str) -> bytes:
    return hashlib.pbkdf2_hmac("sha512", password.encode(), b"celeriac serve", 20_000)


class RemoteConnection(Protocol):
    """A client's connection, which one thread uses at a time. The constructor connects and authenticates."""

    def __init__(self, address: Address, timeout_s: float) -> None: ...

    def is_usable(self) -> bool:
        """Return False if the server has closed this idle connection."""
        ...

    def call(self, request: bytes, timeout_s: float) -> bytes:
        """Send a request and return the reply. After any exception, the connection must be closed."""
        ...

    def close(self) -> None:
        """Disconnect."""
        ...


class RemoteListener(Protocol):
    """A server's socket. The constructor binds it, or raises OSError. Only authenticated requests reach `handle`."""

    default_port: int

    def __init__(self, address: Address, handle: Callable[[bytes], bytes]) -> None: ...

    def run(self, keep_running: Callable[[], bool]) -> None:
        """Call `handle` for each request on a thread of its own, and `keep_running` at least once per second."""
        ...


class Session(msgspec.Struct, frozen=True, array_like=True):
    """One broker or backend object of a client. Every request has it, so a restarted server needs no handshake."""

    id: str
    store: str
    lease_s: float
    durability: str
    dead_expires_s: float | None


class RemoteRequest(msgspec.Struct, frozen=True, array_like=True):
    """A call of `method` with an array of arguments."""

    version: int
    session: Session
    method: str
    arguments: msgspec.Raw
    skipped_lanes: frozenset[str] | None = None
    """The lanes that claims leave out. They are sent with each claim, so that a restarted server knows them."""
    skipped_up_to: Mapping[str, Priority] = {}
    """For some of those lanes, the highest priority that is left out."""
    weights: LaneWeights | None = None
    """They may be large, so a claim has them only if the last reply has named another version."""


Failure = Literal["unavailable", "rejected", "misconfigured"]


class RemoteReply(msgspec.Struct, frozen=True, array_like=True):
    """The result of a call or, with `failure`, the text of its error."""

    failure: Failure | None
    value: msgspec.Raw
    is_unknown: bool = False
    """Whether `failure` is only a guess; see `celeriac._core.model.stores.unknown_errors.is_unknown`."""
    weights_version: int = 0
    """The version of the weights that the session has."""


class Leases(Protocol):
    """The broker call that replaces `Broker.extend`."""

    def renew(self, lease_s: float) -> Sequence[Receipt]:
        """Renew the session's lease and return all its claims."""
        ...


class SessionCalls(Protocol):
    """The calls that replace those of the ports that return objects or iterators."""

    def ping(self) -> None:
        """Do nothing."""
        ...

    def broadcast(self, topic: str, data: bytes) -> None:
        """Send `data` to the subscribers of `topic`."""
        ...

    def subscribe(self, name: str, topics: Sequence[str]) -> None:
        """Create the subscription `name` unless it exists."""
        ...

    def receive(self, name: str, topics: Sequence[str], wait_s: float) -> Sequence[tuple[str, bytes]]:
        """Wait for messages, subscribing again if the server has restarted."""
        ...

    def unsubscribe(self, name: str) -> None:
        """End a subscription."""
        ...

    def keys(self, prefix: str) -> Sequence[str]:
        """Return the keys that start with `prefix`."""
        ...


Target = Literal["broker", "admin", "lanes", "backend", "chords", "kv", "session"]
"""The object of a session on which the server calls a method: an adapter, one of its parts, or the session itself."""


class RemoteMethod(NamedTuple):
    """Where a method is carried out, and the class that declares its types."""

    target: Target
    port: type


_PORTS: tuple[tuple[Target, type, str], ...] = (
    ("broker", Broker, "publish take settle report_running sweep"),
    ("broker", Leases, "renew"),
    ("admin", BrokerAdmin, "depth depth_up_to peek purge dead revive drop pause cancel revoked_at"),
    ("lanes", Lanes, "largest_lanes count_lanes lane pause_lanes resume_lanes paused_lanes"),
    ("backend", Backend, "write read forget"),
    ("chords", ChordStore, "register_chords add_header_task add_result seal withdraw_failures"),
    ("kv", AtomicKvStore, "get_many set delete_many add_if_absent incr compare_and_set"),
    ("session", SessionCalls, "ping broadcast subscribe receive unsubscribe keys"),
)
METHODS = {name: RemoteMethod(target, port) for target, port, names in _PORTS for name in names.split()}
"""The only methods that a client can call."""


class CallSignature(NamedTuple):
    """The parameter names of a method, and the decoders of its arguments and its result."""

    names: tuple[str, ...]
    decode_arguments: Callable[[Any], tuple[Any, ...]]
    decode_result: Callable[[Any], Any]


@functools.cache
def signature_of(method: str) -> CallSignature:
    """Return the signature of one of `METHODS`."""
    function = getattr(METHODS[method].port, method)
    hints = get_type_hints(function)
    names = tuple(inspect.signature(function).parameters)[1:]
    # The arguments are decoded as one tuple of their types, such as tuple[Sequence[str], int, float] for `take`.
    array: Any = tuple
    arguments = msgspec.msgpack.Decoder(array[tuple(hints[name] for name in names)])
    return CallSignature(names, arguments.decode, msgspec.msgpack.Decoder(hints["return"]).decode)


def to_raw(value: Any) -> msgspec.Raw:
    """Encode a value as a part of a request or reply."""
    return msgspec.Raw(msgspec.msgpack.encode(value))

"""Access control for the gateway and the console: an ASGI middleware, and a server that applies it."""

from __future__ import annotations

import base64
import hmac
import ipaddress
import json
import socket
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from celeriac.model.errors import CeleriacError, ImproperlyConfigured

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
AsgiApp = Callable[[Scope, Receive, Send], Awaitable[None]]

_READING_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
_RESPONSE_HEADERS = (
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"same-origin"),
    (b"cache-control", b"no-store"),
)
"""Added to every response that does not set them itself."""

_SHUTDOWN_TIMEOUT_S = 2  # requests that wait for a result must not delay the exit


class RequestError(CeleriacError):
    """A request is refused. `AccessMiddleware` answers with `status` and ``{"error": message, "field": field}``.

    Args:
        field: The header, parameter or JSON key that is wrong.
        message: What is wrong with it, and the fix.
        status: The HTTP status code.
    """

    def __init__(self, field: str, message: str, status: int = 400) -> None:
        super().__init__(field, message, status)
        self.field = field
        self.message = message
        self.status = status

    def __str__(self) -> str:
        return f"{self.field}: {self.message}"

    def as_json(self) -> dict[str, str]:
        """Return the body of the response."""
        return {"error": str(self), "field": self.field}


@dataclass(frozen=True)
class Access:
    """Who may use a server, and for what.

    Attributes:
        token: The secret that every request must carry, as a bearer token or as the password of HTTP Basic
            authentication with any user name. Browsers prompt for the latter. Without a token, only clients on this
            machine are served.
        allowed_hosts: The host names that clients use, in addition to ``localhost`` and IP addresses.
        read_only: Refuse every method but GET, HEAD and OPTIONS.
        authenticated_elsewhere: Serve remote clients without a token, because the enclosing application
            authenticates them.
    """

    token: str | None = field(default=None, repr=False)
    allowed_hosts: Sequence[str] = ()
    read_only: bool = False
    authenticated_elsewhere: bool = False

    def __post_init__(self) -> None:
        if self.token is not None and not self.token.strip():
            raise ImproperlyConfigured("token: it is empty; give a long random text, or none")
        if isinstance(self.allowed_hosts, str):
            object.__setattr__(self, "allowed_hosts", [self.allowed_hosts])
        object.__setattr__(self, "allowed_hosts", tuple(_host_name(host) for host in self.allowed_hosts))

    def check(self, method: str, headers: Mapping[str, str], client: str | None) -> None:
        """Check one request.

        Args:
            method: The HTTP method, in upper case.
            headers: The request's headers, with lower-case names.
            client: The client's IP address, or None on a Unix socket.

        Raises:
            RequestError: The request is refused.
        """
        host = headers.get("host", "")
        name = _host_name(host)
        # A foreign site can point its own name at this server (DNS rebinding), but not an IP address.
        if name != "localhost" and name not in self.allowed_hosts and _ip_address(name) is None:
            raise RequestError("Host", f"{host[:100]!r} is not allowed; add it with --allow-host or allowed_hosts")
        origin = headers.get("origin")
        if origin is not None and not self._is_own_origin(origin, host):
            raise RequestError("Origin", f"requests from {origin[:100]!r} are not allowed", 403)
        if self.token is not None:
            _, secret = _credentials(headers.get("authorization", ""))
            if not hmac.compare_digest(secret, self.token.encode()):
                raise RequestError("Authorization", "send the token as `Bearer TOKEN`, or as a Basic password", 401)
        elif client and _ip_address(client) and not is_loopback(client) and not self.authenticated_elsewhere:
            raise RequestError("Authorization", "this server has no token, so it serves only its own machine", 403)
        if self.read_only and method not in _READING_METHODS:
            raise RequestError("method", f"{method} is not allowed, because this server is read-only", 403)

    def _is_own_origin(self, origin: str, host: str) -> bool:
        authority = origin.partition("://")[2].lower()
        # Behind a proxy, the Host header may be the internal address while the origin is the public name.
        return bool(authority) and (authority == host.lower() or authority in self.allowed_hosts)


class AccessMiddleware:
    """ASGI middleware that refuses what `access` does not allow, and turns `RequestError` into a JSON response.

    With Starlette, pass ``middleware=[Middleware(AccessMiddleware, access=access)]``, so that errors of the routes reach it. The
    application finds the `Access` in ``scope["celeriac.access"]``. WebSocket connections are refused.
    """

    def __init__(self, app: AsgiApp, access: Access | None = None) -> None:
        self.app = app
        self.access = access or Access()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one connection."""
        if scope["type"] == "lifespan":
            await self.app(scope, receive, send)
            return
        if scope["type"] != "http":
            await send({"type": "websocket.close"})
            return

        async def send_with_headers(message: MutableMapping[str, Any]) -> None:
            if message["type"] == "http.response.start":
                present = list(message.get("headers", ()))
                names = {name.lower() for name, _ in present}
                message["headers"] = present + [header for header in _RESPONSE_HEADERS if header[0] not in names]
            await send(message)

        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
        client = scope.get("client")
        try:
            self.access.check(scope["method"], headers, client[0] if client else None)
            scope["celeriac.access"] = self.access
            await self.app(scope, receive, send_with_headers)
        except RequestError as error:
            await _send_error(send_with_headers, error)


async def _send_error(send: Send, error: RequestError) -> None:
    body = json.dumps(error.as_json()).encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    if error.status == 401:
        headers.append((b"www-authenticate", b'Basic realm="Celeriac", charset="UTF-8"'))
    await send({"type": "http.response.start", "status": error.status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def user_name(scope: Scope) -> str:
    """Return the user that the enclosing application has authenticated, or else the name given with the password."""
    if name := getattr(scope.get("user"), "display_name", None) or getattr(scope.get("user"), "username", None):
        return str(name)
    given, _ = _credentials(dict(scope["headers"]).get(b"authorization", b"").decode("latin-1"))
    return given.decode(errors="replace") or "anonymous"


def _credentials(authorization: str) -> tuple[bytes, bytes]:
    """Return the user name and the bearer token or Basic password of an Authorization header. Either may be empty."""
    scheme, _, value = authorization.partition(" ")
    if scheme.lower() == "bearer":
        return b"", value.strip().encode("latin-1")
    if scheme.lower() == "basic":
        with suppress(ValueError):  # not base64: the same as a wrong password
            user, _, password = base64.b64decode(value.strip(), validate=True).partition(b":")
            return user, password
    return b"", b""


def _host_name(authority: str) -> str:
    """Return ``host:port`` without the port and brackets, in lower case; empty if it is malformed."""
    try:
        return urlsplit(f"//{authority}").hostname or ""
    except ValueError:
        return ""


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_loopback(host: str) -> bool:
    """Return whether a host name or IP address can be reached only from this machine."""
    address = _ip_address(host)
    return host == "localhost" if address is None else address.is_loopback


def serve(
    asgi_app: AsgiApp,
    host: str = "127.0.0.1",
    port: int = 0,
    *,
    access: Access,
    on_listening: Callable[[str], object] | None = None,
) -> None:
    """Serve an application with uvicorn until SIGINT or SIGTERM.

    Args:
        asgi_app: The application. It is wrapped in a `AccessMiddleware`, in addition to any that it has.
        host: The address to listen on.
        port: The port; 0 selects a free one.
        access: Who may use the server.
        on_listening: Called with the server's URL once connections are accepted.

    Raises:
        ImproperlyConfigured: `host` is not a loopback address and there is no token, or it cannot be bound.
    """
    import uvicorn

    if access.token is None and not is_loopback(host):
        raise ImproperlyConfigured(
            f"--host {host} can be reached from other machines, so it needs a token; set --token or --password"
        )
    ipv6 = ":" in host
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ipv6 else socket.AF_INET)
    except OSError as exc:
        raise ImproperlyConfigured(
            f"cannot listen on {host}:{port}: {exc.strerror or exc}; choose another --port or --host"
        ) from exc
    config = uvicorn.Config(
        AccessMiddleware(asgi_app, access),
        log_level="warning",
        server_header=False,
        ws="none",
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )
    with listener, suppress(KeyboardInterrupt):  # uvicorn raises the signal again after its shutdown
        if on_listening is not None:
            _, bound_port, *_ = listener.getsockname()
            url_host = f"[{host}]" if ipv6 else host
            on_listening(f"http://{url_host}:{bound_port}")
        uvicorn.Server(config).run(sockets=[listener])

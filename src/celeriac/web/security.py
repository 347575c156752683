"""Access control for the gateway and the console: an ASGI middleware, and a server that applies it."""

from __future__ import annotations

import base64
import hmac
import ipaddress
import json
import logging
import re
import socket
import time
from collections.abc import Awaitable, Callable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

from celeriac._core.model.errors import CeleriacError, ImproperlyConfigured
from celeriac._core.runtime.throttle import LogThrottle

log = logging.getLogger("celeriac.web")

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]
AsgiApp = Callable[[Scope, Receive, Send], Awaitable[None]]

READING_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
HEALTH_PATH = "/healthz"
"""Needs no credentials, because probes have none."""
METRICS_PATH = "/metrics"
_HEADER_NAME = re.compile(r"[A-Za-z0-9-]+")
_RESPONSE_HEADERS = (
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"same-origin"),
    (b"cache-control", b"no-store"),
)
"""Added to every response that does not set them itself."""

_TOKEN_CHARS_MIN = 16
_REFUSAL_LOGS_MAX = 10
_REFUSAL_WINDOW_S = 60.0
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
class Visitor:
    """The sender of a request that `Access` has admitted.

    Attributes:
        address: Its IP address, as a trusted proxy reports it if there is one. None on a Unix socket.
        user: The name that a trusted proxy or the enclosing application has verified.
        is_monitor: It is a probe or Prometheus, and was admitted for this path alone.
    """

    address: str | None
    user: str | None = None
    is_monitor: bool = False


@dataclass(frozen=True)
class Access:
    """Who may use a server, and for what.

    Attributes:
        token: The secret that every request must carry, as a bearer token or as the password of HTTP Basic
            authentication with any user name. Browsers prompt for the latter. Without a token, only clients on this
            machine are served.
        allowed_hosts: The host names that clients use, in addition to ``localhost`` and IP addresses. Add the port,
            as in ``tasks.example:8080``, if a proxy on that port replaces the ``Host`` header.
        read_only: Refuse every method but GET, HEAD and OPTIONS.
        authenticated_elsewhere: Serve remote clients without a token, because the enclosing application
            authenticates them.
        user_header: The header in which a proxy names the user who has logged in, such as ``X-Forwarded-User``.
            Requests without it are refused. It replaces `token`.
        trusted_proxies: The IP addresses or networks whose connections may send `user_header`.
        metrics_token: A secret that is sent like `token`, and opens only the console's ``/metrics``.

    Raises:
        ImproperlyConfigured: A value is invalid, or two contradict each other. The message names the attribute.
    """

    token: str | None = field(default=None, repr=False)
    allowed_hosts: Sequence[str] = ()
    read_only: bool = False
    authenticated_elsewhere: bool = False
    user_header: str | None = None
    trusted_proxies: Sequence[str] = ()
    metrics_token: str | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        for name, secret in (("token", self.token), ("metrics_token", self.metrics_token)):
            if secret is not None and not secret.strip():
                raise ImproperlyConfigured(f"{name}: it is empty; give a long random text, or none")
        if self.metrics_token is not None and self.metrics_token == self.token:
            raise ImproperlyConfigured("metrics_token: it equals the token, which opens everything; choose another")
        object.__setattr__(self, "allowed_hosts", tuple(host.lower() for host in _as_tuple(self.allowed_hosts)))
        object.__setattr__(self, "trusted_proxies", _as_tuple(self.trusted_proxies))
        self._validate_proxy()

    def _validate_proxy(self) -> None:
        if self.user_header is None:
            if self.trusted_proxies:
                raise ImproperlyConfigured("trusted_proxies: name the user's header with --user-header or user_header")
            return

        if not _HEADER_NAME.fullmatch(self.user_header):
            raise ImproperlyConfigured(f"user_header: {self.user_header!r} is not a name such as X-Forwarded-User")
        if not self.trusted_proxies:
            raise ImproperlyConfigured(
                "user_header: any client can send it; give the proxy's address with --trusted-proxy or trusted_proxies"
            )
        if self.token is not None or self.authenticated_elsewhere:
            raise ImproperlyConfigured(
                "user_header: it is the only login, so leave out token and authenticated_elsewhere; "
                "for Prometheus, set --metrics-token or metrics_token"
            )

        for proxy in self.trusted_proxies:
            try:
                network = ipaddress.ip_network(proxy)
            except ValueError as exc:
                raise ImproperlyConfigured(f"trusted_proxies: {exc}; give one such as 10.0.0.5 or 10.0.0.0/24") from exc
            if network.prefixlen == 0:
                raise ImproperlyConfigured(f"trusted_proxies: {proxy} is every address; give those of the proxies")

    def admit(self, scope: Scope) -> Visitor:
        """Check one HTTP request, and return who has sent it.

        Raises:
            RequestError: The request is refused.
        """
        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
        address, _ = scope.get("client") or (None, None)
        method = scope["method"]
        path = route_path(scope)
        authorization = headers.get("authorization", "")

        if self.admits_monitor(method, path, authorization):
            return Visitor(address, is_monitor=True)

        self._check_host(headers.get("host", ""))
        # Browsers also send an Origin when they load the console's static scripts. Those files are exempt from the
        # check: they hold no data, and the page needs them to show why a later request is refused.
        if method not in READING_METHODS or not path.startswith("/static/"):
            self._check_origin(headers)

        if self.user_header is None:
            self._check_token(authorization, address)
            visitor = Visitor(address, _enclosing_user(scope))
        else:
            visitor = self._visitor_behind_proxy(scope, self.user_header, headers.get("x-forwarded-for", ""))

        if self.read_only and method not in READING_METHODS:
            raise RequestError("method", f"{method} is not allowed, because this server is read-only", 403)
        return visitor

    def admits_monitor(self, method: str, path: str, authorization: str) -> bool:
        """Return whether a request is a probe, or a scrape with `metrics_token`. `path` is below the mount point."""
        if method not in READING_METHODS:
            return False
        if path == METRICS_PATH and self.metrics_token is not None:
            return _has_secret(authorization, self.metrics_token)
        return path == HEALTH_PATH

    def _is_allowed_name(self, name: str) -> bool:
        return any(name == _host_name(allowed) for allowed in self.allowed_hosts)

    def _check_host(self, host: str) -> None:
        name = _host_name(host)
        # An attacker's site can make its own host name resolve to this server (DNS rebinding), and so get a browser to
        # send requests here. Unknown names are therefore refused. An IP address cannot be redirected in that way.
        if name != "localhost" and not self._is_allowed_name(name) and _ip_address(name) is None:
            raise RequestError("Host", f"{host[:100]!r} is not allowed; add it with --allow-host or allowed_hosts")

    def _check_origin(self, headers: Mapping[str, str]) -> None:
        """Refuse a request that a browser has made for a page of another site."""
        origin = headers.get("origin")
        if origin is None:
            return

        authority = origin.partition("://")[2].lower()  # "example.com:8443" for "https://example.com:8443"
        # Behind a proxy, the Host header may be the internal address while the origin is the public name.
        if authority and authority in {headers.get("host", "").lower(), *self.allowed_hosts}:
            return
        # The browser itself may say that the page comes from this server. That can be trusted, because scripts cannot
        # set this header. Browsers send it only over HTTPS and to their own machine.
        if headers.get("sec-fetch-site") == "same-origin":
            return

        text = f"requests from {origin[:100]!r} are not allowed"
        if authority:
            text += f"; if that is this server's address, add {authority[:100]} with --allow-host or allowed_hosts"
        raise RequestError("Origin", text, 403)

    def _check_token(self, authorization: str, address: str | None) -> None:
        if self.token is not None:
            if not _has_secret(authorization, self.token):
                raise RequestError("Authorization", "send the token as `Bearer TOKEN`, or as a Basic password", 401)
        elif address and _ip_address(address) and not is_loopback(address) and not self.authenticated_elsewhere:
            raise RequestError("Authorization", "this server has no token, so it serves only its own machine", 403)

    def _visitor_behind_proxy(self, scope: Scope, header: str, forwarded_for: str) -> Visitor:
        """Return the user whom `header` names, provided that the connection comes from a trusted proxy."""
        peer, port = scope.get("client") or ("", None)
        hops = [hop.strip() for hop in forwarded_for.split(",")]  # such as "203.0.113.7, 10.0.0.5"
        # An ASGI server may replace the connection's address with one from X-Forwarded-For. The port is then 0, or the
        # address and port are one of the hops. The real peer is unknown in that case, so it cannot be checked.
        if port == 0 or f"{peer}:{port}" in hops or f"[{peer}]:{port}" in hops:
            text = "the server has replaced the connection's address with this header; pass it --no-proxy-headers"
            raise RequestError("X-Forwarded-For", text, 403)

        address = _ip_address(peer)
        if address is None or not any(address in ipaddress.ip_network(proxy) for proxy in self.trusted_proxies):
            text = (
                f"{peer or 'a Unix socket'} is not a trusted proxy; log in through one, or add it with --trusted-proxy"
            )
            raise RequestError(header, text, 403)

        names = [value.strip() for name, value in scope["headers"] if name.lower() == header.lower().encode()]
        if len(names) != 1 or not names[0]:
            raise RequestError(header, "the proxy must send it once, with the name of the user who has logged in", 403)
        try:
            user = names[0].decode()
        except UnicodeDecodeError:
            raise RequestError(header, "the user's name must be in UTF-8", 403) from None

        # The proxy has added the last hop. A client can invent the earlier ones.
        return Visitor(hops[-1] if _ip_address(hops[-1]) else peer, user)


class AccessMiddleware:
    """ASGI middleware that refuses what `access` does not allow, and turns `RequestError` into a JSON response.

    With Starlette, pass ``middleware=[Middleware(AccessMiddleware, access=access)]``, so that errors of the routes reach it. The
    application finds the `Access` in ``scope["celeriac.access"]``, and the `Visitor` in ``scope["celeriac.visitor"]``.
    WebSocket connections are refused.
    """

    def __init__(self, app: AsgiApp, access: Access | None = None) -> None:
        self.app = app
        self.access = access or Access()
        self._refusal_logs = LogThrottle(_REFUSAL_LOGS_MAX, _REFUSAL_WINDOW_S)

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

        try:
            scope["celeriac.visitor"] = self.access.admit(scope)
            scope["celeriac.access"] = self.access
            await self.app(scope, receive, send_with_headers)
        except RequestError as error:
            # A browser's first request has no credentials, and is no attempt to log in.
            if error.field == "Authorization" and b"authorization" in dict(scope["headers"]):
                self._log_refused_login(scope)
            await _send_error(send_with_headers, error)

    def _log_refused_login(self, scope: Scope) -> None:
        now = time.monotonic()
        if not self._refusal_logs.allow(now):
            return
        address, _ = scope.get("client") or ("a Unix socket", None)
        unlogged = self._refusal_logs.pop_suppressed(now)
        log.warning(
            "A login from %r was refused, because its token is wrong.%s",
            address,
            f" {unlogged} more were not logged." if unlogged else "",
            extra={"action": "login_refused"},
        )


async def _send_error(send: Send, error: RequestError) -> None:
    body = json.dumps(error.as_json()).encode()
    headers = [(b"content-type", b"application/json"), (b"content-length", str(len(body)).encode())]
    if error.status == 401:
        headers.append((b"www-authenticate", b'Basic realm="Celeriac", charset="UTF-8"'))
    await send({"type": "http.response.start", "status": error.status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def route_path(scope: Scope) -> str:
    """Return the path of a request below the mount point."""
    path: str = scope["path"]
    root: str = scope.get("root_path", "")
    return path.removeprefix(root) if path.startswith(f"{root}/") else path


def _enclosing_user(scope: Scope) -> str | None:
    """Return the name of the user whom the enclosing application, in which this one is mounted, has logged in."""
    user = scope.get("user")
    name = getattr(user, "display_name", None) or getattr(user, "username", None)
    return str(name) if name and getattr(user, "is_authenticated", True) else None


def user_name(scope: Scope) -> str:
    """Return the verified user of an admitted request, or else the name given with the password."""
    visitor: Visitor = scope["celeriac.visitor"]
    if visitor.user is not None:
        return visitor.user
    given, _ = _credentials(dict(scope["headers"]).get(b"authorization", b"").decode("latin-1"))
    return given.decode(errors="replace") or "anonymous"


def _as_tuple(values: Sequence[str]) -> tuple[str, ...]:
    return (values,) if isinstance(values, str) else tuple(values)


def _has_secret(authorization: str, secret: str) -> bool:
    _, given = _credentials(authorization)
    return hmac.compare_digest(given, secret.encode())


def _credentials(authorization: str) -> tuple[bytes, bytes]:
    """Return the user name and the bearer token or Basic password of an Authorization header. Either may be empty.

    ``Basic YW5uOnNlY3JldA==`` gives ``(b"ann", b"secret")``, and ``Bearer secret`` gives ``(b"", b"secret")``.
    """
    scheme, _, value = authorization.partition(" ")
    if scheme.lower() == "bearer":
        return b"", value.strip().encode("latin-1", errors="replace")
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
        asgi_app: The application. It is wrapped in an `AccessMiddleware`, in addition to any that it has.
        host: The address to listen on.
        port: The port; 0 selects a free one.
        access: Who may use the server.
        on_listening: Called with the server's URL once connections are accepted.

    Raises:
        ImproperlyConfigured: `host` is not a loopback address and there is no login or a token has fewer than 16
            characters, or it cannot be bound.
    """
    import uvicorn

    if access.token is None and access.user_header is None and not is_loopback(host):
        raise ImproperlyConfigured(
            f"--host {host} can be reached from other machines, so it needs a token; set --token or --password"
        )
    for option, secret in (("--token", access.token), ("--metrics-token", access.metrics_token)):
        if secret is not None and len(secret) < _TOKEN_CHARS_MIN and not is_loopback(host):
            raise ImproperlyConfigured(
                f"--host {host} can be reached from other machines, so {option} needs at least {_TOKEN_CHARS_MIN} "
                "characters; use a random one, as from `openssl rand -hex 16`"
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
        # With `user_header`, a trusted proxy is recognized by the address of its connection. uvicorn must then not
        # replace that address with one from X-Forwarded-For.
        proxy_headers=access.user_header is None,
        ws="none",
        timeout_graceful_shutdown=_SHUTDOWN_TIMEOUT_S,
    )

    with listener, suppress(KeyboardInterrupt):  # uvicorn raises the signal again after its shutdown
        if on_listening is not None:
            _, bound_port, *_ = listener.getsockname()
            url_host = f"[{host}]" if ipv6 else host
            on_listening(f"http://{url_host}:{bound_port}")
        uvicorn.Server(config).run(sockets=[listener])

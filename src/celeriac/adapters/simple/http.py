"""Requests to stores that have an HTTP interface and no maintained client library."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import httpx  # pyright: ignore[reportMissingImports]

from celeriac.adapters.base.errors import classified_error
from celeriac.adapters.base.tls import TlsOptions
from celeriac.adapters.simple.stored_fields import error_of_status

_ANSWER_TIMEOUT_S = 60.0


class HttpClient:
    """A pool of connections to one server, through the proxy that the environment names, if any. Thread-safe.

    It uses the transport of httpx directly, because the client of httpx logs every poll at the level INFO.

    Args:
        base: The start of every request's URL, without credentials.
        headers: Sent with every request.
        connect_timeout_s: The limit for connecting.
        tls: The options for an ``https`` URL. By default, the system's certificates are used.
    """

    def __init__(
        self, base: str, headers: Mapping[str, str], connect_timeout_s: float, tls: TlsOptions | None = None
    ) -> None:
        self._base = base
        self._headers = headers
        self._timeouts = httpx.Timeout(_ANSWER_TIMEOUT_S, connect=connect_timeout_s).as_dict()
        # Loading the certificates is slow, and plain HTTP needs none.
        url = urlsplit(base)
        tls = tls or TlsOptions()
        context = tls.new_context() if url.scheme == "https" else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        proxy = None if proxy_bypass(url.netloc) else getproxies().get(url.scheme)
        self._transport = httpx.HTTPTransport(verify=context, proxy=proxy)
        self._lock = threading.Lock()
        self._users = 0
        self._is_closed = False

    def close(self) -> None:
        """Close the connections, at once or else when the requests of other threads have ended."""
        with self._in_use():
            self._is_closed = True

    @contextmanager
    def _in_use(self) -> Iterator[None]:
        # Closing the transport during a request would leak the socket that this request is opening.
        with self._lock:
            self._users += 1
        try:
            yield
        finally:
            with self._lock:
                self._users -= 1
                if self._is_closed and not self._users:
                    self._transport.close()

    def request(self, method: str, path: str, allow: Collection[int] = (), **arguments: Any) -> Any:
        """Send a request and return the `httpx.Response`.

        Args:
            method: The HTTP method.
            path: The percent-encoded rest of the URL.
            allow: Statuses other than success that the caller handles.
            **arguments: ``params``, ``headers``, and ``json`` or ``content``, as in httpx.

        Raises:
            StoreUnavailable, StoreRejected, StoreMisconfigured: Another status; the message has the server's reason.
            httpx.TransportError: There was no answer.
        """
        headers = {**self._headers, **arguments.pop("headers", {})}
        extensions = {"timeout": self._timeouts}
        request = httpx.Request(method, self._base + path, headers=headers, extensions=extensions, **arguments)
        with self._in_use(), closing(self._transport.handle_request(request)) as answer:
            answer.read()
        if not answer.is_success and answer.status_code not in allow:
            reason = f"status {answer.status_code}: {answer.text[:300].strip()}"
            raise classified_error(error_of_status(answer.status_code), f"{method} {self._base}{path}: {reason}")
        return answer

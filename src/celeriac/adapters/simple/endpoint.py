"""The address of an HTTP server, from a URL such as ``couchdb+https://user:password@host:5984``."""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any, NamedTuple

from celeriac._core.model.stores.urls import Url, netloc
from celeriac.adapters.base.tls import CONTEXT_NAMES, TlsOptions, parse_tls_options


class HttpEndpoint(NamedTuple):
    """A host and port, and the TLS options if HTTPS is used."""

    host: str
    port: int
    tls: TlsOptions | None

    @classmethod
    def parse(cls, url: Url, options: Mapping[str, Any], default_port: int) -> HttpEndpoint:
        """A scheme that ends in ``+https``, or any TLS option, selects HTTPS. Raises StoreMisconfigured."""
        tls = parse_tls_options(url.text, options, supported=CONTEXT_NAMES, wanted=url.scheme.endswith("+https"))
        return cls(url.host or "localhost", url.port or default_port, tls)

    @property
    def scheme(self) -> str:
        """``http`` or ``https``."""
        return "http" if self.tls is None else "https"

    @property
    def origin(self) -> str:
        """The URL of the server, without credentials and without a final slash."""
        return f"{self.scheme}://{netloc(self.host, self.port)}"


def basic_authorization(url: Url) -> dict[str, str]:
    """Return the request header for the user and password of a URL, or no header if it has none."""
    if url.user is None:
        return {}
    return {"Authorization": "Basic " + base64.b64encode(f"{url.user}:{url.password or ''}".encode()).decode()}

"""A PyMySQL connection whose attempts to connect load no certificates, and end in time.

PyMySQL makes an SSL context before it opens the socket. Since version 1.2 it does so even without TLS options, and
loads all of the system's authorities. Passing it a context is no remedy, because it then requires TLS, whereas its
default is to use TLS only if the server offers it. So the driver still makes the context by its own rules, and we share
the result.

Its ``connect_timeout`` does not cover the login. An attempt that its caller has given up would keep its connection to a
silent server for the much longer ``read_timeout``, and a busy process would collect hundreds of them.
"""

from __future__ import annotations

import ssl
from functools import partial
from typing import Any

import pymysql

from celeriac.adapters.base.tls_contexts import shared_context

_PATH_KEYS = ("ca", "capath", "cert", "key")


class PyMySqlConnection(pymysql.Connection):  # type: ignore[misc]
    """A connection whose SSL context is shared with those that have the same TLS parameters."""

    _read_timeout: float | None

    def connect(self, sock: Any = None) -> None:
        """Connect and log in. Each stage may take ``connect_timeout`` seconds."""
        read_timeout_s = self._read_timeout
        self._read_timeout = self.connect_timeout
        try:
            super().connect(sock)
        finally:
            self._read_timeout = read_timeout_s

    def _create_ssl_ctx(self, parameters: ssl.SSLContext | dict[str, Any]) -> ssl.SSLContext:
        if isinstance(parameters, ssl.SSLContext):
            return parameters
        settings = ("pymysql", repr(parameters))
        paths = [parameters.get(key) for key in _PATH_KEYS]
        return shared_context(settings, paths, partial(super()._create_ssl_ctx, parameters))  # pyright: ignore[reportAttributeAccessIssue] - private, so the stubs lack it

"""A PyMySQL connection that does not load certificates for each attempt to connect.

PyMySQL makes an SSL context before it opens the socket. Since version 1.2 it does so even without TLS options, and loads
all of the system's authorities. Passing it a context is no remedy, because it then requires TLS, whereas its default is
to use TLS only if the server offers it. So the driver still makes the context by its own rules, and we share the result.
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

    def _create_ssl_ctx(self, parameters: ssl.SSLContext | dict[str, Any]) -> ssl.SSLContext:
        if isinstance(parameters, ssl.SSLContext):
            return parameters
        settings = ("pymysql", repr(parameters))
        paths = [parameters.get(key) for key in _PATH_KEYS]
        return shared_context(settings, paths, partial(super()._create_ssl_ctx, parameters))  # pyright: ignore[reportAttributeAccessIssue] - private, so the stubs lack it

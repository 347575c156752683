"""Parsing of connection URLs and masking of their passwords."""

from __future__ import annotations

import re
from collections.abc import Mapping
from urllib.parse import parse_qsl, unquote, urlsplit

from msgspec import Struct

from celeriac.model.errors import ImproperlyConfigured

_SECRET = re.compile(r"(?<=://)([^:/?#@\s]*):([^@/?#\s]*)@")
_MORE_HOSTS = re.compile(r"^([^/?#]*//(?:[^/?#]*@)?[^/?#@,;]*)[,;][^/?#@]*(?=[/?#]|$)")
_NEXT = re.compile(r";(?=[A-Za-z][A-Za-z0-9+.-]*://)")


class Url(Struct, frozen=True):
    """A parsed connection URL. Percent-escapes in the credentials, host and path are decoded."""

    scheme: str
    user: str | None
    password: str | None
    host: str | None
    port: int | None
    path: str
    """The path without its first slash: ``a.db`` for ``sqlite:///a.db``, ``/tmp/a.db`` for ``sqlite:////tmp/a.db``."""
    query: Mapping[str, str]
    text: str


def parse_url(text: str) -> Url:
    """Parse a URL. Of several URLs (``a;b``) or several hosts (``//a:1,b:2/``), only the first is used.

    Raises:
        ImproperlyConfigured: The text is not a valid URL. The message masks the password.
    """
    scheme, sep, _ = text.partition("://")
    if not sep:
        if not re.fullmatch(r"[A-Za-z][A-Za-z0-9+.-]*", text):
            raise ImproperlyConfigured(f"{mask_url(text)!r} is not a URL; write scheme://host/path")
        return Url(text.lower(), None, None, None, None, "", {}, text)
    try:
        parts = urlsplit(_MORE_HOSTS.sub(r"\1", _NEXT.split(text)[0]))
        port = parts.port
    except ValueError as exc:
        raise ImproperlyConfigured(f"{mask_url(text)!r} is not a valid URL: {exc}") from exc
    return Url(
        scheme=scheme.lower(),
        user=unquote(parts.username) if parts.username else None,
        password=unquote(parts.password) if parts.password else None,
        host=unquote(parts.hostname) if parts.hostname else None,
        port=port,
        path=unquote(parts.path.removeprefix("/")),
        query=dict(parse_qsl(parts.query, keep_blank_values=True)),
        text=text,
    )


def mask_url(text: str) -> str:
    """Return the URL with its password replaced by asterisks."""
    return _SECRET.sub(r"\1:**@", text)

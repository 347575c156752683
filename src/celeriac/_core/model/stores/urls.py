"""Parse connection URLs, and display them without their passwords.

A password with an unescaped ``/``, ``?``, ``#`` or ``;`` would be read as a host, port or path, and error messages show
those. Such a URL is therefore refused, and nothing but its scheme is displayed. All parts of a parsed URL other than
the password and the query are safe to show.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from urllib.parse import parse_qsl, unquote, urlsplit

from msgspec import Struct

from celeriac._core.model.errors import ImproperlyConfigured

_MASK = "**"
_SCHEME = re.compile(r"[A-Za-z][A-Za-z0-9+.-]*(?:_async)?")  # as in SQLAlchemy's postgresql+psycopg_async
_ENTRY = re.compile(
    rf"(?:(?P<scheme>{_SCHEME.pattern})://)?(?:(?P<credentials>[^/?#]*)@)?(?P<hosts>[^/?#]*)(?P<tail>.*)", re.DOTALL
)
"""One of the URLs in a text such as ``redis://a;b``. Its `tail` is the path, the query and the fragment."""
_LOCAL_FILE = re.compile(r"(?:sqlite|file|unix|socket|redis\+socket):///", re.IGNORECASE)
"""A URL that is only a path, in which ``;``, ``:`` and ``@`` are ordinary characters."""
_SECRET_PARAMETER = re.compile(
    r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|(?<!routing_)key|sig|signature|auth|credentials?)\s*(?:=|%3D)",
    re.IGNORECASE,
)
"""The name of a secret in a query, or in a DSN such as ``host=db password=x``, which may be nested in a query."""
_CREDENTIALS = re.compile(r"://|^(?:[^\s:/@]*:|\w+/)\S+@")
"""A URL, or a DSN without a scheme: ``user:password@tcp(host)/db``, ``user/password@host``."""
_TEXT_PARAMETER = re.compile(r"[?&](?:ssl_\w+|\w*(?:name|password|prefix))=[^&]*")
"""Query parameters whose values may contain ``@``, such as ``ssl_ca_certs=/etc/openssl@3/cert.pem``."""
_AZURE_QUEUES = "azurestoragequeues://"
_AZURE_ACCOUNT = re.compile(
    r"(?P<credential>[^;@]+)@(?:https?://)?(?P<host>[\w.-]+)(?::(?P<port>\d{1,5}))?(?:/(?P<path>\w+))?/?(?:#\w*)?"
)
"""What follows that scheme in Celery: a key or token, which is not escaped, and the URL of a storage account."""
_ESCAPING = (
    "percent-encode / ? # ; in the user name and password (urllib.parse.quote(password, safe='')), and write an @ "
    "after the host as %40"
)


class Url(Struct, frozen=True):
    """A connection URL in parts. Percent-escapes in the credentials, host and path are decoded."""

    scheme: str
    user: str | None
    password: str | None
    host: str | None
    port: int | None
    path: str
    """The path without its first slash: ``a.db`` for ``sqlite:///a.db``, ``/tmp/a.db`` for ``sqlite:////tmp/a.db``."""
    query: Mapping[str, str]
    text: str

    def __repr__(self) -> str:
        return f"<Url {mask_url(self.text)}>"


def parse_url(text: str) -> Url:
    """Parse a URL. Of several URLs (``a;b``) or several hosts (``//a:1,b:2/``), the first is returned.

    Raises:
        ImproperlyConfigured: As for `parse_urls`.
    """
    return parse_urls(text)[0]


def parse_urls(text: str) -> list[Url]:
    """Parse one or more URLs separated by semicolons. A later URL without a scheme takes that of the first.

    Args:
        text: The URLs, or a bare scheme such as ``rpc``.

    Returns:
        At least one URL.

    Raises:
        ImproperlyConfigured: The text is malformed. The error and its causes contain no part of a password.
    """
    if _SCHEME.fullmatch(text):
        return [Url(text.lower(), None, None, None, None, "", {}, text)]
    if text.strip().lower().startswith(_AZURE_QUEUES):
        return [_azure_account(text.strip())]

    entries = _entries(text)
    scheme = entries[0]["scheme"] if entries else None
    if scheme is None:
        raise ImproperlyConfigured(f"{mask_url(text)!r} is not a URL; write scheme://host/path")

    urls = _parsed(entries, scheme)
    if urls is None:
        raise ImproperlyConfigured(
            f"{mask_url(text)!r} is not a valid URL (the rest is hidden because it may contain a password); write "
            f"{scheme}://user:password@host:port/path with a numeric port, {_ESCAPING}"
        )
    return urls


def netloc(host: str, port: int | str | None) -> str:
    """Return ``host:port`` for use in a URL, or only the host if there is no port. An IPv6 address gets brackets."""
    return (f"[{host}]" if ":" in host else host) + ("" if port in {None, ""} else f":{port}")


def may_hold_password(text: str) -> bool:
    """Return whether a text of unknown meaning looks like a URL or a DSN, and so needs `mask_url`."""
    return bool(_CREDENTIALS.search(text) or _SECRET_PARAMETER.search(text))


def mask_url(text: str) -> str:
    """Return `text` with its passwords replaced by asterisks. Accepts any text and never raises.

    Everything after a query parameter such as ``password=`` is hidden. Of a malformed URL only the scheme is shown.
    """
    before, found, rest = text.lower().partition(_AZURE_QUEUES)
    if found:
        is_valid = not before.strip() and _AZURE_ACCOUNT.fullmatch(rest.strip())
        return f"{found}{_MASK}@{text.strip().rpartition('@')[2]}" if is_valid else f"{found}{_MASK}"

    entries = _entries(text)
    scheme = entries[0]["scheme"] if entries else None
    if scheme is None:
        return _MASK if "@" in text or "//" in text or _SECRET_PARAMETER.search(text) else text
    if _parsed(entries, scheme) is None:
        return f"{scheme}://{_MASK}"

    # For example, redis://ann:secret@host:6379/0 becomes redis://ann:**@host:6379/0.
    masked = ";".join(map(_without_password, entries))
    secret = _SECRET_PARAMETER.search(masked)
    return masked if secret is None else masked[: secret.end()] + _MASK


def _azure_account(text: str) -> Url:
    """Parse the URL of Azure Storage Queues. The credential becomes the password, as it is written."""
    found = _AZURE_ACCOUNT.fullmatch(text[len(_AZURE_QUEUES) :])
    if found is None:
        if tls := re.search(r"[?&](ssl_[a-z_]+)=", text):
            raise ImproperlyConfigured(f"the TLS option {tls[1]} cannot be applied to Azure Storage Queues; remove it")
        raise ImproperlyConfigured(
            f"{mask_url(text)!r} is not a valid URL (the rest is hidden because it may contain a key); write "
            f"{_AZURE_QUEUES}KEY@https://ACCOUNT.queue.core.windows.net, with the AccountKey and AccountName of a "
            "connection string, or with a SAS token as the key"
        )

    return Url(
        scheme=_AZURE_QUEUES.removesuffix("://"),
        user=None,
        password=found["credential"],
        host=found["host"].lower(),
        port=int(found["port"]) if found["port"] else None,
        path=found["path"] or "",
        query={},
        text=text,
    )


def _entries(text: str) -> list[re.Match[str]]:
    """Split a text at its semicolons, unless it is a local file, and return the match of `_ENTRY` for each URL."""
    # As in urlsplit: a line break at the end of a value that was read from a file is not part of it.
    text = re.sub(r"[\t\r\n]", "", text)
    parts = [text] if _LOCAL_FILE.match(text) else [part.strip() for part in text.split(";")]
    return [entry for part in parts if part and (entry := _ENTRY.fullmatch(part))]


def _parsed(entries: list[re.Match[str]], scheme: str) -> list[Url] | None:
    """Return None for malformed entries. The ValueError of urlsplit quotes its input, so it must not be chained."""
    if _LOCAL_FILE.match(entries[0][0]) or not _is_ambiguous(entries, scheme):
        with suppress(ValueError):
            return [_url(entry, scheme) for entry in entries]
    return None


def _is_ambiguous(entries: list[re.Match[str]], scheme: str) -> bool:
    """Return whether something that reads as a host, port or path could be part of an unescaped password.

    There are two such cases. `before` is the text of the earlier entries, without their schemes.

    - A ``;`` in a password has split the URL, as in ``redis://ann:12;34@host``. The entry after it lacks a scheme of
      the same family, and has the ``@`` that ends the password or follows a secret parameter.
    - A ``/``, ``?`` or ``#`` in a password has ended the host early, as in ``redis://ann:12/34@host``. The ``@`` is
      then in the path or the query, with a colon somewhere before it.
    """
    before = ""
    for entry in entries:
        text = entry[0].removeprefix(f"{entry['scheme']}://")
        if _family(entry["scheme"] or "") != _family(scheme):
            # The semicolon before this entry may belong to a password.
            may_end_password = "@" in entry[0] and ":" in before
            if may_end_password or _SECRET_PARAMETER.search(before):
                return True

        tail = _TEXT_PARAMETER.sub("", entry["tail"])
        if "@" in tail and ":" in before + text.rpartition("@")[0]:
            return True
        before += text
    return False


def _family(scheme: str) -> str:
    """Map schemes that can share a failover list, such as amqp, amqps and pyamqp, to one name."""
    return scheme.lower().replace("librabbitmq", "amqp").removeprefix("py").rstrip("s")


def _url(entry: re.Match[str], first_scheme: str) -> Url:
    scheme = entry["scheme"] or first_scheme
    user, _, password = (entry["credentials"] or "").partition(":")
    parts = urlsplit(f"//{entry['hosts'].partition(',')[0]}{entry['tail']}")

    return Url(
        scheme=scheme.lower(),
        user=unquote(user) or None,
        password=unquote(password) or None,
        host=unquote(parts.hostname) if parts.hostname else None,
        port=parts.port,
        path=unquote(parts.path.removeprefix("/")),
        query=dict(parse_qsl(parts.query, keep_blank_values=True)),
        text=entry[0] if entry["scheme"] else f"{scheme}://{entry[0]}",
    )


def _without_password(entry: re.Match[str]) -> str:
    user, colon, _ = (entry["credentials"] or "").partition(":")
    is_token = bool(user) and (entry["scheme"] or "").lower() in {"http", "https"}  # as in https://token@host
    if not colon and not is_token:
        return entry[0]
    start, end = entry.span("credentials")
    return f"{entry[0][:start]}{user + colon if colon else ''}{_MASK}{entry[0][end:]}"

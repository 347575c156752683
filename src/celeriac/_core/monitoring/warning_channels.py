"""The destinations to which warnings are announced: mail and a webhook."""

from __future__ import annotations

import base64
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any, Literal
from urllib.parse import SplitResult, unquote, urlsplit

import msgspec
from msgspec import Struct

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.runtime.mail import MailOptions, mail_options, send_mail
from celeriac._core.runtime.plain_text import escape_controls

_SUBJECT_CHARS_MAX = 200
_WEBHOOK_TIMEOUT_S = 10.0


class Announcement(Struct, frozen=True, kw_only=True):
    """The beginning or the end of a warning. As JSON, it is the body of the webhook's request."""

    id: str
    """The same in each attempt to deliver it."""
    status: Literal["firing", "resolved"]
    kind: str
    names: Sequence[str]
    """The stores, queues, tasks, workers or schedules for which the warning has begun or ended."""
    text: str
    """The whole message in one line. Chat services show this field."""
    app: str


class WarningChannel(ABC):
    """One destination."""

    setting: str
    """The name of the setting that configures it."""
    address: str
    """Tells this destination from others. It may be secret."""

    @abstractmethod
    def send(self, announcement: Announcement) -> None:
        """Deliver an announcement. Any exception means that it may not have arrived."""


def warning_channels(settings: Mapping[str, Any]) -> list[WarningChannel]:
    """Return the configured destinations.

    Raises:
        ImproperlyConfigured: An address or a URL is invalid.
    """
    channels: list[WarningChannel] = []
    if options := mail_options(settings, _Mail.setting):
        channels.append(_Mail(options))
    if url := settings[_Webhook.setting]:
        channels.append(_Webhook(str(url).strip()))
    return channels


class _Mail(WarningChannel):
    setting = "warning_mail_to"

    def __init__(self, options: MailOptions) -> None:
        self._options = options
        self.address = ",".join(sorted(options.to))

    def send(self, announcement: Announcement) -> None:
        send_mail(self._options, escape_controls(announcement.text)[:_SUBJECT_CHARS_MAX], announcement.text)


class _Webhook(WarningChannel):
    setting = "warning_webhook_url"

    def __init__(self, url: str) -> None:
        self.address = url
        parts = _parse_url(url)
        self._url = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()
        self._headers = {"Content-Type": "application/json", "User-Agent": "celeriac"}
        if parts.username is not None:
            credentials = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
            self._headers["Authorization"] = f"Basic {base64.b64encode(credentials.encode()).decode()}"

    def send(self, announcement: Announcement) -> None:
        from urllib import request  # imported lazily: slow to load

        # Unlike the default opener, this one follows no redirect: that would turn the POST into a GET without a body.
        opener = request.OpenerDirector()
        for handler in (request.ProxyHandler(), request.HTTPHandler(), request.HTTPSHandler()):
            opener.add_handler(handler)
        headers = {**self._headers, "Idempotency-Key": announcement.id}
        post = request.Request(self._url, msgspec.json.encode(announcement), headers)  # noqa: S310 - the scheme was checked
        with opener.open(post, timeout=_WEBHOOK_TIMEOUT_S) as response:
            if response.status >= 300:
                advice = "; redirects are not followed, so use the final URL" if response.status < 400 else ""
                raise OSError(f"HTTP status {response.status}{advice}")


def _parse_url(url: str) -> SplitResult:
    # The URL is not quoted, because its path is often the secret.
    invalid = ImproperlyConfigured(
        f"setting {_Webhook.setting}: expected a URL in ASCII without spaces, such as https://example.com/hook"
    )
    try:
        parts = urlsplit(url)
        has_address = bool(parts.hostname) and parts.port != 0
    except ValueError:
        raise invalid from None
    is_plain = url.isascii() and url.isprintable() and " " not in url
    if parts.scheme not in {"http", "https"} or not has_address or not is_plain:
        raise invalid
    return parts

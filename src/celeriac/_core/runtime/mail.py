"""The mail settings, and sending a mail over SMTP."""

from __future__ import annotations

import os
from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from msgspec import Struct

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.stores.urls import Url, mask_url, parse_url

_DEFAULT_TIMEOUT_S = 10.0
"""Applies if `error_mail_timeout_s` is 0, because every wait is bounded."""
_DEFAULT_PORTS = {"implicit": 465, "starttls": 587, "off": 25}


class MailOptions(Struct, frozen=True):
    """The mail server and the addresses. `tls` is ``starttls``, ``implicit`` or ``off``."""

    to: tuple[str, ...]
    sender: str
    host: str
    port: int
    tls: str
    user: str | None
    password: str | None
    ca_file: str | None
    timeout_s: float
    per_hour_max: int


def failure_mail_options(settings: Mapping[str, Any]) -> MailOptions | None:
    """Return the options for mails about failed tasks, or None if no such mails are sent.

    If ``error_mail_to`` is empty and Celery 3's ``CELERY_SEND_TASK_ERROR_EMAILS`` is on, Celery 3's mail settings
    apply.
    """
    if not settings["error_mail_to"] and settings.get("CELERY_SEND_TASK_ERROR_EMAILS"):
        return _options_of_celery_3(settings)
    return mail_options(settings, "error_mail_to")


def mail_options(settings: Mapping[str, Any], to_setting: str) -> MailOptions | None:
    """Read the ``error_mail_*`` settings, with the addresses in `to_setting`. Return None if there are none.

    Raises:
        ImproperlyConfigured: The server's URL or an address is invalid.
    """
    to = tuple(settings[to_setting])
    if not to:
        return None

    sender = settings["error_mail_from"]
    for address in to:
        _check_address(to_setting, address)
    _check_address("error_mail_from", sender)

    url = _server_url(settings["error_mail_server"])
    ca_file = url.query.get("ca_file")
    if ca_file and not os.access(ca_file, os.R_OK):
        raise ImproperlyConfigured(f"setting error_mail_server: ca_file {ca_file!r} cannot be read")

    tls = url.query.get("tls", _usual_tls(url))
    return MailOptions(
        to=to,
        sender=sender,
        host=url.host or "",
        port=url.port or _DEFAULT_PORTS[tls],
        tls=tls,
        user=url.user,
        password=url.password,
        ca_file=ca_file,
        timeout_s=_timeout_s(settings),
        per_hour_max=settings["error_mail_per_hour"],
    )


def _check_address(setting: str, address: str) -> None:
    if "@" not in address or not address.isprintable():
        raise ImproperlyConfigured(f"setting {setting}: {address!r} is not a mail address")


def _server_url(text: str) -> Url:
    advice = "use smtp://user:password@host:587 or smtps://host; the parameters are tls=starttls, tls=off and ca_file"
    invalid = ImproperlyConfigured(f"setting error_mail_server: {mask_url(text)} is not valid; {advice}")
    try:
        url = parse_url(text)
    except ImproperlyConfigured:
        raise invalid from None

    if url.scheme not in {"smtp", "smtps"} or not url.host or url.query.keys() - {"tls", "ca_file"}:
        raise invalid
    if url.query.get("tls") not in {None, "starttls", "off", _usual_tls(url)}:
        raise invalid
    return url


def _usual_tls(url: Url) -> str:
    if url.scheme == "smtps":
        return "implicit"
    return "off" if url.host == "localhost" else "starttls"


def _timeout_s(settings: Mapping[str, Any]) -> float:
    given = settings["error_mail_timeout_s"]
    seconds = given.total_seconds() if isinstance(given, timedelta) else float(given)
    return seconds or _DEFAULT_TIMEOUT_S


def _options_of_celery_3(settings: Mapping[str, Any]) -> MailOptions | None:
    get = settings.get
    # An administrator is an address, or a pair of a name and an address.
    to = tuple(admin if isinstance(admin, str) else admin[1] for admin in get("ADMINS") or ())
    if not to:
        return None

    if get("EMAIL_USE_SSL"):
        tls = "implicit"
    elif get("EMAIL_USE_TLS"):
        tls = "starttls"
    else:
        tls = "off"

    return MailOptions(
        to=to,
        sender=get("SERVER_EMAIL") or settings["error_mail_from"],
        host=get("EMAIL_HOST") or "localhost",
        port=int(get("EMAIL_PORT") or 25),
        tls=tls,
        user=get("EMAIL_HOST_USER"),
        password=get("EMAIL_HOST_PASSWORD"),
        ca_file=None,
        timeout_s=_timeout_s(settings),
        per_hour_max=settings["error_mail_per_hour"],
    )


def send_mail(options: MailOptions, subject: str, body: str) -> None:
    """Send one plain-text mail. Raises OSError, which includes the errors of `smtplib`."""
    # Imported here because they are slow to load, and most workers never send mail.
    import smtplib
    import ssl
    from email.message import EmailMessage
    from email.utils import formatdate, make_msgid

    mail = EmailMessage()
    mail["Subject"] = subject
    mail["From"] = options.sender
    mail["To"] = ", ".join(options.to)
    mail["Date"] = formatdate(localtime=True)
    mail["Message-ID"] = make_msgid()
    mail["Auto-Submitted"] = "auto-generated"
    mail.set_content(body, cte="quoted-printable")

    context = None if options.tls == "off" else ssl.create_default_context(cafile=options.ca_file)
    server = (
        smtplib.SMTP_SSL(options.host, options.port, timeout=options.timeout_s, context=context)
        if options.tls == "implicit"
        else smtplib.SMTP(options.host, options.port, timeout=options.timeout_s)
    )

    with server:
        if options.tls == "starttls":
            server.starttls(context=context)  # raises if the server does not offer it
        if options.user:
            server.login(options.user, options.password or "")
        server.send_message(mail)

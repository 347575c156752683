"""Webhook tasks, whose work is done by a web server in any language.

The task requests a URL and expects ``{"status": "success", "retval": ...}`` or ``{"status": "failure", "reason": ...}``.
Importing this module registers the task `dispatch`, which requests only the hosts in `webhook_allowed_hosts`.
"""

from __future__ import annotations

import json
import logging
import re
import socket
import ssl
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import cache
from typing import Any, cast

from celeriac import __version__
from celeriac._core.model.advice.extras import importing_extra
from celeriac._core.model.errors import CeleriacError, ImproperlyConfigured, SecurityError
from celeriac._core.runtime.background import run_within
from celeriac._core.wire.saferepr import saferepr
from celeriac._settings.defaults import SETTINGS
from celeriac._state import get_current_app
from celeriac.app.base import Celeriac
from celeriac.app.decorators import shared_task
from celeriac.app.task import Task
from celeriac.result import AsyncResult

with importing_extra("web", needed_by="a webhook task"):
    import httpx

__all__ = [
    "URL",
    "HostNotAllowed",
    "HttpDispatch",
    "HttpDispatchTask",
    "InvalidResponseError",
    "RemoteExecuteError",
    "UnknownStatusError",
    "WebhookTask",
    "WebhookUnavailable",
    "dispatch",
]

_METHODS = ("GET", "POST", "PUT", "PATCH", "DELETE")
_HOST_ENTRY = re.compile(r"\*|(\*[.:])?[^*?]*")
_DEFAULT_PORTS = {"http": 80, "https": 443}
_TRY_AGAIN = (408, 429)
"""The status codes below 500 after which a request is repeated."""

_in_request = ContextVar("in_webhook_request", default=False)
# These loggers write the whole URL and the headers of the response, which may contain secrets. They are silenced during
# the request of a webhook, and only then.
for _name in ("httpx", "httpcore.http11"):
    logging.getLogger(_name).addFilter(lambda _record: not _in_request.get())


class RemoteExecuteError(CeleriacError):
    """The server answered with the status ``failure``. The text is its ``reason``."""


class InvalidResponseError(CeleriacError):
    """The response is not a JSON object with a ``status``, or is too large."""


class UnknownStatusError(InvalidResponseError):
    """The ``status`` of the response is neither ``success`` nor ``failure``."""


class WebhookUnavailable(CeleriacError):
    """The server could not be reached, timed out, or reported a temporary error. The task is retried."""


class HostNotAllowed(SecurityError):
    """The URL's host is not in `webhook_allowed_hosts`. No request was made."""


class HttpDispatch:
    """One request to a webhook, made in this process.

    Args:
        url: An http or https URL. Its query is kept.
        method: GET sends the arguments in the query. POST, PUT, PATCH and DELETE send them as a form.
        task_kwargs: The arguments. A list repeats its key, and a nested value is sent as JSON text.
        app: The app whose ``webhook_*`` settings apply. Defaults to the current app.
        headers: Further request headers.
        **_options: Ignored; accepted for compatibility with Celery.

    Raises:
        ValueError: The URL, the method or a header is invalid.
    """

    timeout: float | None = None
    """The limit for the whole request in seconds. None uses `webhook_timeout_s`."""
    user_agent = f"celeriac/{__version__}"

    def __init__(
        self,
        url: str,
        method: str,
        task_kwargs: Mapping[str, Any],
        *,
        app: Celeriac | None = None,
        headers: Mapping[str, str] | None = None,
        **_options: Any,
    ) -> None:
        self.url = url
        self.method = str(method).upper()
        self.task_kwargs = task_kwargs
        self.headers = dict(headers or {})
        self._app = app or get_current_app()
        self._target = _parse_url(url)
        self._shown = f"{self.method} {_without_secrets(url)}"

        if self.method not in _METHODS:
            raise ValueError(f"method: expected one of {', '.join(_METHODS)}, not {method!r}")
        for name, value in self.headers.items():
            # httpx would refuse such a value too, but its error would quote the value, which may be a secret.
            if not (value.isascii() and value.isprintable() and value == value.strip()):
                raise ValueError(f"header {name}: use printable ASCII, without line breaks or spaces at either end")

    def dispatch(self) -> Any:
        """Make the request and return the ``retval`` of the response. Redirects are not followed.

        Raises:
            HostNotAllowed: The host is not in `webhook_allowed_hosts`.
            ImproperlyConfigured: That setting has an invalid pattern.
            WebhookUnavailable: The connection failed or timed out, or the HTTP status is 408, 429 or at least 500.
            RemoteExecuteError: The server reported a failure, with any HTTP status.
            InvalidResponseError: The response has another format, or is larger than `webhook_response_bytes_max`.
        """
        _check_host(self._target, self._app.conf["webhook_allowed_hosts"])
        timeout_s = self.timeout or self._app.conf.seconds("webhook_timeout_s") or SETTINGS["webhook_timeout_s"].default

        try:
            code, body = _Exchange(timeout_s).run(self._request)
        except httpx.TimeoutException:
            raise WebhookUnavailable(f"{self._shown}: Timeout after {timeout_s:g} s (webhook_timeout_s)") from None
        except httpx.TransportError as exc:
            raise WebhookUnavailable(f"{self._shown}: {type(exc).__name__}: {exc}") from None

        try:
            answer = json.loads(body)
        except (ValueError, RecursionError):
            answer = None
        status = answer.get("status") if isinstance(answer, dict) else None

        # A reported failure comes before the HTTP status, so that one with the status 500 is not tried again.
        if isinstance(answer, dict) and status == "failure":
            raise RemoteExecuteError(answer.get("reason"))
        if code >= 500 or code in _TRY_AGAIN:
            raise WebhookUnavailable(f"{self._shown}: HTTP status {code}")
        if code >= 300:
            advice = "; redirects are not followed, so use the final URL" if code < 400 else ""
            raise InvalidResponseError(f"{self._shown}: HTTP status {code}{advice}")

        if not isinstance(answer, dict) or status is None:
            raise InvalidResponseError(f'{self._shown}: expected a JSON object with "status", got {body[:80]!r}')
        if status != "success":
            raise UnknownStatusError(f"{self._shown}: the status {status!r:.80} is neither success nor failure")
        return answer.get("retval")

    def _request(self, exchange: _Exchange) -> tuple[int, bytes]:
        bytes_max = self._app.conf["webhook_response_bytes_max"]
        fields = {name: _form_value(value) for name, value in self.task_kwargs.items()}
        url, form = (self._target.copy_merge_params(fields), None) if self.method == "GET" else (self._target, fields)
        # The response is read without decompression, which the size limit could not bound.
        headers = {"User-Agent": self.user_agent, "Accept": "application/json", "Accept-Encoding": "identity"}

        body = bytearray()
        with (
            httpx.Client(
                verify=_tls_context(), timeout=exchange.timeout_s, headers=headers, follow_redirects=False
            ) as client,
            client.stream(
                self.method, url, data=form, headers=self.headers, extensions={"trace": exchange.trace}
            ) as response,
        ):
            for chunk in response.iter_raw():
                body += chunk
                if len(body) > bytes_max:
                    raise InvalidResponseError(
                        f"{self._shown}: the response is larger than webhook_response_bytes_max ({bytes_max})"
                    )
            return response.status_code, bytes(body)


class _Exchange:
    """One request with a deadline.

    The timeouts of httpx apply to each read, and not to name resolution. So the request runs on a thread, and the caller
    shuts its socket down when it stops waiting.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._lock = threading.Lock()
        self._socket: socket.socket | None = None
        self._is_over = False

    def run(self, request: Callable[[_Exchange], tuple[int, bytes]]) -> tuple[int, bytes]:
        """Return or raise as `request` does, or raise httpx.TimeoutException at the deadline."""
        context = copy_context()
        context.run(_in_request.set, True)

        try:
            outcome = run_within(self.timeout_s, lambda: context.run(request, self), "webhook")
            if not outcome.done():
                raise httpx.TimeoutException("the deadline has passed")
            return outcome.result()
        finally:
            with self._lock:
                self._is_over = True
            if self._socket is not None:
                with self._socket, suppress(OSError):  # the server may have closed it
                    self._socket.shutdown(socket.SHUT_RDWR)

    def trace(self, event: str, info: Mapping[str, Any]) -> None:
        """Take hold of the request's socket. This is the ``trace`` extension of httpx."""
        if event.endswith(".connect_tcp.complete"):
            stream = info["return_value"]
            with self._lock:
                if self._is_over:
                    stream.close()
                    raise httpx.TimeoutException("connected after the deadline")
                # A duplicate is kept, because the start of TLS takes the descriptor away from the original object.
                self._socket = stream.get_extra_info("socket").dup()


@cache
def _tls_context() -> ssl.SSLContext:
    """Load the trusted certificates once per process, which takes longer than most requests."""
    context: ssl.SSLContext = httpx.create_ssl_context()
    return context


def _parse_url(url: object) -> httpx.URL:
    try:
        parsed = httpx.URL(url) if isinstance(url, str) else None
    except httpx.InvalidURL:
        parsed = None
    if parsed is None or parsed.scheme not in _DEFAULT_PORTS or not parsed.host:
        raise ValueError("url: expected a URL that starts with http:// or https://")
    return parsed


def _without_secrets(url: object) -> str:
    """Return the scheme, host and port of a URL. Webhook URLs also have their tokens in the path or in the query."""
    try:
        parsed = _parse_url(url)
    except ValueError:
        return "**"
    return f"{parsed.scheme}://{parsed.netloc.decode('ascii')}/**"


def _check_host(url: httpx.URL, allowed: Iterable[str]) -> None:
    """Raise HostNotAllowed unless an entry of `allowed` matches the URL's host, alone or with its port.

    An entry is a whole name, such as ``example.com:8443``, or a ``*`` and a suffix, such as ``*.example.com``.
    """
    host = f"[{url.host}]" if ":" in url.host else url.host
    address = f"{host}:{url.port or _DEFAULT_PORTS[url.scheme]}"
    entries = [entry.lower() for entry in allowed]
    for entry in entries:
        if not _HOST_ENTRY.fullmatch(entry):
            raise ImproperlyConfigured(
                f"setting webhook_allowed_hosts: {entry!r} may have a wildcard only as its first label, as in "
                "*.example.com; list addresses one by one, and leave out the port to allow all ports"
            )
    suffixes = tuple(entry[1:] for entry in entries if entry.startswith("*"))
    if not any(name in entries or name.endswith(suffixes) for name in (host, address)):
        raise HostNotAllowed(f"{address} is not in the setting webhook_allowed_hosts; add it there")


def _form_value(value: Any) -> Any:
    def single(item: Any) -> Any:
        return json.dumps(item, default=str) if isinstance(item, (dict, list, tuple)) else item

    return [single(item) for item in value] if isinstance(value, (list, tuple)) else single(value)


class WebhookTask(Task[Any, Any]):
    """The base class of webhook tasks. Set `url` in a subclass and register it with `app.register_task`.

    After `WebhookUnavailable` the task is retried up to `max_retries` times, with exponential backoff. Every request of
    one task has the task's id in the header ``Idempotency-Key``.
    """

    url: str | None = None
    """The URL to request. If it is set, a call cannot change the URL, its query parameters or the method."""
    method: str | None = None
    """The HTTP method. If it is set, a call cannot change it. The default is GET."""
    http_headers: Mapping[str, str] | None = None
    """Further request headers, such as ``Authorization``. They are sent only to `url`, never to another URL."""

    autoretry_for = (WebhookUnavailable,)
    retry_backoff = True

    def apply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, *more: Any, **options: Any
    ) -> AsyncResult[Any]:
        """Send the task. Events and the history show only the host of a URL among the arguments."""

        def shown(value: Any) -> Any:
            return _without_secrets(value) if isinstance(value, str) and "://" in value else value

        if isinstance(args, (list, tuple)) and options.get("argsrepr") is None:
            options["argsrepr"] = saferepr(tuple(map(shown, args)))
        if isinstance(kwargs, Mapping) and options.get("kwargsrepr") is None:
            options["kwargsrepr"] = saferepr({name: shown(value) for name, value in kwargs.items()})
        return super().apply_async(args, kwargs, *more, **options)

    def run(self, /, url: str | None = None, method: str | None = None, **kwargs: Any) -> Any:
        """Request `url` with the keyword arguments and return the ``retval``.

        Raises:
            SecurityError: The call tries to change what the class has fixed. See `HttpDispatch` for the other errors.
        """
        # Collect the names of the fixed values that this call would change: query parameters, the URL and the method.
        fixed = [name for name in _parse_url(self.url).params if name in kwargs] if self.url else []
        if url and self.url and url != self.url:
            fixed.append("url")
        if method and (self.url or self.method) and str(method).upper() != (self.method or "GET").upper():
            fixed.append("method")
        if fixed:
            raise SecurityError(f"{fixed[0]}: the webhook {self.name} has a fixed value; leave this argument out")
        return self.request_url(url, method, kwargs)

    def request_url(self, url: str | None, method: str | None, arguments: Mapping[str, Any]) -> Any:
        """Make the request of this run. Your own `run` may call it with any URL, method and arguments."""
        url = url or self.url or ""
        headers = dict(self.http_headers or {}) if url == self.url else {}
        if self.request.id and self.request.id.isascii():
            headers["Idempotency-Key"] = self.request.id
        return HttpDispatch(url, method or self.method or "GET", arguments, app=self.app, headers=headers).dispatch()


@shared_task(name="celery.task.http.dispatch", base=WebhookTask, bind=True)
def dispatch(self: WebhookTask, /, url: str | None = None, method: str | None = None, **kwargs: Any) -> Any:
    """Request `url` with the keyword arguments and return the ``retval`` of the response."""
    return WebhookTask.run(self, url, method, **kwargs)


HttpDispatchTask = dispatch
"""Celery's older name of `dispatch`."""


class URL:
    """The address of a webhook: ``URL("http://example.com/multiply").get_async(x=10, y=10)``.

    Args:
        url: An http or https URL.
        dispatcher: The task to send. Defaults to `dispatch`.
        app: The app that sends `dispatch`. Defaults to the current app.

    Raises:
        ValueError: `url` is invalid.
    """

    def __init__(self, url: str, dispatcher: Task[Any, Any] | None = None, app: Celeriac | None = None) -> None:
        _parse_url(url)
        self.url = url
        self.dispatcher: Any = dispatcher or (dispatch if app is None else app.tasks[dispatch.name])

    def get_async(self, /, **kwargs: Any) -> AsyncResult[Any]:
        """Send a task that requests the URL by GET, with the keyword arguments in the query."""
        return cast("AsyncResult[Any]", self.dispatcher.delay(self.url, "GET", **kwargs))

    def post_async(self, /, **kwargs: Any) -> AsyncResult[Any]:
        """Send a task that requests the URL by POST, with the keyword arguments as a form."""
        return cast("AsyncResult[Any]", self.dispatcher.delay(self.url, "POST", **kwargs))

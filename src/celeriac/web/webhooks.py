"""Webhook tasks, whose work is done by a web server in any language.

The task requests a URL and expects ``{"status": "success", "retval": ...}`` or ``{"status": "failure", "reason": ...}``.
Importing this module registers the task `dispatch`, which requests only the hosts in `webhook_allowed_hosts`.
"""

from __future__ import annotations

import json
import ssl
import time
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from functools import cache
from typing import Any, cast

import httpx

from celeriac import __version__
from celeriac._state import get_current_app
from celeriac.app.base import Celeriac
from celeriac.app.decorators import shared_task
from celeriac.app.task import Task
from celeriac.model.errors import CeleriacError, SecurityError
from celeriac.result import AsyncResult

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
_DEFAULT_PORTS = {"http": 80, "https": 443}
_TRY_AGAIN = (408, 429)
"""The status codes below 500 after which a request is repeated."""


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
        ValueError: The URL or the method is invalid.
    """

    timeout: float | None = None
    """Seconds to wait for the server. None uses `webhook_timeout_s`."""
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
        self._app: Any = app or get_current_app()
        self._target = _parse_url(url)
        # Credentials and the query may be secret, so errors leave them out.
        self._shown = f"{self.method} {self._target.copy_with(userinfo=b'', query=None, fragment=None)}"
        if self.method not in _METHODS:
            raise ValueError(f"method: expected one of {', '.join(_METHODS)}, not {method!r}")

    def dispatch(self) -> Any:
        """Make the request and return the ``retval`` of the response. Redirects are not followed.

        Raises:
            HostNotAllowed: The host is not in `webhook_allowed_hosts`.
            WebhookUnavailable: The connection failed or timed out, or the HTTP status is 408, 429 or at least 500.
            RemoteExecuteError: The server reported a failure, with any HTTP status.
            InvalidResponseError: The response has another format, or is larger than `webhook_response_bytes_max`.
        """
        _check_host(self._target, self._app.conf["webhook_allowed_hosts"])
        try:
            code, body = self._request()
        except httpx.TransportError as exc:
            raise WebhookUnavailable(f"{self._shown}: {type(exc).__name__}: {exc}") from None
        try:
            answer = json.loads(body)
        except (ValueError, RecursionError):
            answer = None
        status = answer.get("status") if isinstance(answer, dict) else None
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

    def _request(self) -> tuple[int, bytes]:
        conf = self._app.conf
        timeout_s, bytes_max = self.timeout or conf.seconds("webhook_timeout_s"), conf["webhook_response_bytes_max"]
        fields = {name: _form_value(value) for name, value in self.task_kwargs.items()}
        url, form = (self._target.copy_merge_params(fields), None) if self.method == "GET" else (self._target, fields)
        # The response is read without decompression, which the size limit could not bound.
        headers = {"User-Agent": self.user_agent, "Accept": "application/json", "Accept-Encoding": "identity"}
        deadline = time.monotonic() + timeout_s
        body = bytearray()
        with (
            httpx.Client(verify=_tls_context(), timeout=timeout_s, headers=headers, follow_redirects=False) as client,
            client.stream(self.method, url, data=form, headers=self.headers) as response,
        ):
            for chunk in response.iter_raw():
                body += chunk
                if len(body) > bytes_max:
                    raise InvalidResponseError(
                        f"{self._shown}: the response is larger than webhook_response_bytes_max ({bytes_max})"
                    )
                if time.monotonic() > deadline:
                    raise WebhookUnavailable(f"{self._shown}: the response took longer than {timeout_s:g} s")
            return response.status_code, bytes(body)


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


def _check_host(url: httpx.URL, allowed: Iterable[str]) -> None:
    host = f"[{url.host}]" if ":" in url.host else url.host
    address = f"{host}:{url.port or _DEFAULT_PORTS[url.scheme]}"
    patterns = [entry.lower().replace("[", "[[]") for entry in allowed]
    if not any(fnmatchcase(name, pattern) for pattern in patterns for name in (host, address)):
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
    """The URL to request if the call names none."""
    method: str = "GET"
    """The HTTP method to use if the call names none."""
    http_headers: Mapping[str, str] | None = None
    """Further request headers, such as ``Authorization``. They are sent only to `url`, never to a caller's URL."""

    autoretry_for = (WebhookUnavailable,)
    retry_backoff = True

    def run(self, url: str | None = None, method: str | None = None, **kwargs: Any) -> Any:
        """Request `url` with the keyword arguments and return the ``retval``. See `HttpDispatch` for the errors."""
        return self.request_url(url, method, kwargs)

    def request_url(self, url: str | None, method: str | None, arguments: Mapping[str, Any]) -> Any:
        """Make the request of this run. Call it from your own `run` to choose the URL or the arguments there."""
        url = url or self.url or ""
        headers = dict(self.http_headers or {}) if url == self.url else {}
        if self.request.id and self.request.id.isascii():
            headers["Idempotency-Key"] = self.request.id
        return HttpDispatch(url, method or self.method, arguments, app=self.app, headers=headers).dispatch()


@shared_task(name="celery.task.http.dispatch", base=WebhookTask, bind=True)
def dispatch(self: WebhookTask, /, url: str | None = None, method: str | None = None, **kwargs: Any) -> Any:
    """Request `url` with the keyword arguments and return the ``retval`` of the response."""
    return self.request_url(url, method, kwargs)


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

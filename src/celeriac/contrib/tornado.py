"""The integration with Tornado: a request handler that waits for results. Sending needs only ``await task.adelay()``."""

from __future__ import annotations

import asyncio
from typing import Any, TypeVar

from tornado.web import Finish, HTTPError, RequestHandler

from celeriac._core.model import errors
from celeriac.result import AsyncResult

__all__ = ["TaskHandler"]

R = TypeVar("R")

_UNAVAILABLE = (errors.BrokerUnavailable, errors.BackendUnavailable)


class TaskHandler(RequestHandler):
    """A request handler that stops waiting for results when its client disconnects.

    It answers 503 if the broker or the result store is unavailable.
    """

    _result_waits: tuple[asyncio.Future[Any], ...] = ()
    _is_disconnected = False

    async def wait_for(self, result: AsyncResult[R], timeout: float | None = None) -> R:
        """Return the value of a task, group or workflow, or raise its exception.

        If the client disconnects, the request ends here. The task is not revoked.

        Args:
            result: What `adelay` or `aapply_async` returned.
            timeout: The longest wait in seconds.

        Raises:
            HTTPError: 504, if the timeout passes.
        """
        if self._is_disconnected:
            raise Finish
        wait = asyncio.ensure_future(result.aget(timeout=timeout))
        self._result_waits += (wait,)
        try:
            return await wait
        except errors.TimeoutError as error:
            raise HTTPError(504, "Task %s did not finish in time", result.id) from error
        except asyncio.CancelledError:
            if self._result_waits:  # cancelled by something other than `on_connection_close`
                raise
            raise Finish from None

    def on_connection_close(self) -> None:
        """Cancel the waits of this request. An override must call this method."""
        super().on_connection_close()
        self._is_disconnected = True
        waits = self._result_waits
        self._result_waits = ()
        for wait in waits:
            wait.cancel()

    def send_error(self, status_code: int = 500, **kwargs: Any) -> None:
        """Send an error response, with the status 503 if the cause is an unavailable broker or result store."""
        is_unavailable = "exc_info" in kwargs and isinstance(kwargs["exc_info"][1], _UNAVAILABLE)
        super().send_error(503 if is_unavailable else status_code, **kwargs)

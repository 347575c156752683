"""The integration with Starlette and FastAPI: a lifespan for the app's connections, and responses for its errors."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from starlette.requests import Request
from starlette.responses import JSONResponse

from celeriac._core.model import errors
from celeriac._state import use_as_current
from celeriac.app.base import Celeriac

if TYPE_CHECKING:
    from starlette.applications import Starlette

__all__ = ["exception_handlers", "lifespan"]

log = logging.getLogger("celeriac.contrib.starlette")

Lifespan = Callable[[Any], AbstractAsyncContextManager[Any]]


def lifespan(app: Celeriac, inner: Lifespan | None = None) -> Lifespan:
    """Return a lifespan that connects to the broker at startup and closes the app at shutdown.

    A wrong broker URL stops the startup. An unavailable broker is only logged, because each send connects again.
    Closing publishes the messages that are still pending.

    Args:
        app: The Celeriac app. It is the current app while the server runs.
        inner: Your own lifespan. It may send tasks at startup and at shutdown, and its state is passed on.
    """

    @asynccontextmanager
    async def run(web_app: Starlette) -> AsyncIterator[Any]:
        with use_as_current(app):
            try:
                await asyncio.to_thread(app._celeriac.producer.broker)
            except errors.BrokerUnavailable as error:
                log.warning("Starting without a connection to the broker: %s", error)

            try:
                async with nullcontext() if inner is None else inner(web_app) as state:
                    yield state
            finally:
                await asyncio.to_thread(app.close)

    return run


def exception_handlers() -> dict[Any, Any]:
    """Return handlers for the `exception_handlers` argument of Starlette and FastAPI.

    They answer 503 if the broker or the result store is unavailable, and 504 if waiting for a result times out.
    """
    return {
        errors.BrokerUnavailable: _unavailable,
        errors.BackendUnavailable: _unavailable,
        errors.TimeoutError: _timed_out,
    }


async def _unavailable(request: Request, error: Exception) -> JSONResponse:
    # The error names the server, so it goes to the log and not to the client.
    log.error("%s %s failed: %s", request.method, request.url.path, error)
    return JSONResponse({"detail": "The task queue is unavailable."}, 503)


async def _timed_out(_request: Request, _error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "The task did not finish in time."}, 504)

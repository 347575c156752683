"""The integration with Flask: settings from the Flask configuration, and an application context for every task."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

from flask import Flask, has_app_context

from celeriac._client.integration import Integration
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.model.runs.context import Context
from celeriac._core.system.fork import WORKER_FORK_HOOKS
from celeriac._core.system.interpreter import ObjectScanner
from celeriac._settings.sources import read_source
from celeriac.app.base import Celeriac

__all__ = ["init_app"]

_pools: WeakSet[Any] = WeakSet()
"""The pools found so far. Each is found once, because `_objects` may leave out those that it has listed before."""
_objects = ObjectScanner()
_context_owner: ContextVar[Context | None] = ContextVar("celeriac_flask_context_owner", default=None)
"""The request for which the integration has entered the innermost of its application contexts."""


def init_app(flask_app: Flask, app: Celeriac | None = None) -> Celeriac:
    """Configure a Celeriac app from a Flask app, and run each of its tasks in a new application context.

    Settings are read from the configuration keys that start with ``CELERY_``, and from the mapping under the key
    ``CELERY``, which takes precedence. The app becomes the current app, so that `shared_task` uses it. A worker
    closes SQLAlchemy's pooled connections before it forks.

    Args:
        flask_app: The Flask app, with its configuration loaded.
        app: An existing Celeriac app, which may already have tasks. By default a new one is created.

    Returns:
        The Celeriac app, which is also stored as ``flask_app.extensions["celery"]``.

    Raises:
        ImproperlyConfigured: A setting is misspelled or has an invalid value.
    """
    section = flask_app.config.get("CELERY") or {}
    if not isinstance(section, Mapping):
        raise ImproperlyConfigured(f"Flask's CELERY must be a mapping of settings, not {type(section).__name__}")
    if app is None:
        app = Celeriac(flask_app.name)
    app.conf.update({**read_source(flask_app.config, "CELERY"), **read_source(section)})
    app.integration = FlaskIntegration(flask_app)
    app.set_current()
    flask_app.extensions["celery"] = app
    if _close_pooled_connections not in WORKER_FORK_HOOKS:
        WORKER_FORK_HOOKS.append(_close_pooled_connections)
    return app


def _close_pooled_connections() -> None:
    """Close the idle connections of every SQLAlchemy engine, so that no two processes share a socket."""
    if (module := sys.modules.get("sqlalchemy.pool")) is not None:
        # SQLAlchemy keeps no list of its engines. Its other pools are empty, asynchronous, or hold an in-memory database.
        _pools.update(each for each in _objects.scan() if type(each) is module.QueuePool)
        for pool in _pools:
            pool.dispose()


class FlaskIntegration(Integration):
    """Runs each task in an application context of its own, so ``g`` is empty and teardown functions are called.

    A durable task has one for its body, and a new one for each step.
    """

    is_transactional = False

    def __init__(self, flask_app: Flask) -> None:
        self.flask_app = flask_app

    def run(self, request: Context, body: Callable[[], Any]) -> Any:
        """Call `body` in an application context."""
        with self._context(request):
            return body()

    async def arun(self, request: Context, body: Callable[[], Awaitable[Any]]) -> Any:
        """Await `body` in an application context."""
        with self._context(request):
            return await body()

    @contextmanager
    def _context(self, request: Context) -> Generator[None]:
        """Enter a new application context, except for a plain call whose caller has one."""
        is_step = _context_owner.get() is request  # the current context is that of the durable task's body
        if request.called_directly and has_app_context() and not is_step:
            yield
            return

        token = _context_owner.set(request)
        try:
            with self.flask_app.app_context():
                yield
        finally:
            _context_owner.reset(token)

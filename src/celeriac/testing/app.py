"""Test apps, and a trap for code that relies on the current app. Compatible with Celery's module of the same name."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any, cast

from celeriac._state import use_as_current
from celeriac.app.base import Celeriac

DEFAULT_TEST_CONFIG: Mapping[str, Any] = {"worker_log_color": False, "enable_utc": True, "timezone": "UTC"}
"""Default settings of a `TestApp`, in addition to its private in-memory broker and result backend."""

_names = itertools.count(1)


class TestApp(Celeriac):
    """An app for tests, with a private in-memory broker and result backend unless others are configured.

    Args:
        name: The app's name.
        config: Settings that override `DEFAULT_TEST_CONFIG`.
        enable_logging: Let `start_worker` apply its `loglevel`.
        set_as_current: Make this the current app.
        broker: The broker URL.
        backend: The result backend URL.
        **kwargs: Further arguments for `Celeriac`.
    """

    __test__ = False
    """Keeps pytest from collecting this class."""

    def __init__(
        self,
        name: str | None = None,
        config: Mapping[str, Any] | None = None,
        enable_logging: bool = False,
        set_as_current: bool = False,
        broker: str | None = None,
        backend: str | type | None = None,
        **kwargs: Any,
    ) -> None:
        given = {**DEFAULT_TEST_CONFIG, **(config or {})}
        if broker is None and "broker_url" not in given:
            broker = f"memory://test-{next(_names)}"
        super().__init__(
            name or "celeriac.tests",
            set_as_current=set_as_current,
            changes=given,
            broker=broker,
            backend=backend,
            **kwargs,
        )
        self.enable_logging = enable_logging


class Trap:
    """Stand-in for the current app that raises RuntimeError on any attribute access."""

    def __getattr__(self, name: str) -> Any:
        raise RuntimeError(
            f"{name!r} of the current app was used, but this test has none: pass the app explicitly, or make it current "
            "(fixture depends_on_current_app)"
        )


def set_trap(app: Celeriac | None = None) -> AbstractContextManager[None]:  # noqa: ARG001 - Celery's signature
    """Return a context manager in which any use of the current app raises RuntimeError."""
    return use_as_current(cast("Celeriac", Trap()))


@contextmanager
def setup_default_app(app: Celeriac, use_trap: bool = False) -> Iterator[None]:
    """Make `app` the current app in all threads for the duration of the block. With `use_trap`, install a `Trap`."""
    with set_trap() if use_trap else use_as_current(app):
        yield

"""The class behind ``app.events``."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from typing import Any

from celeriac.app import events
from celeriac.app.base import Celeriac
from celery._attributes import derived
from celery.events.state import State

__all__ = ["Events"]


class Events(events.Events):
    """The event interface of an app."""

    dispatcher_cls: Any = "celery.events.dispatcher:EventDispatcher"
    receiver_cls: Any = "celery.events.receiver:EventReceiver"

    State: Any = State
    # They are cached under other names, because a cached `super().Receiver` would hide the override that has read it.
    Dispatcher: Any = derived(lambda self: self._dispatcher_class)
    Receiver: Any = derived(lambda self: self._receiver_class)

    def __init__(self, app: Celeriac) -> None:
        super().__init__(app)
        self.app: Any = app

    @cached_property
    def _dispatcher_class(self) -> Any:
        return self.app.subclass_with_self(self.dispatcher_cls)

    @cached_property
    def _receiver_class(self) -> Any:
        return self.app.subclass_with_self(self.receiver_cls)

    @contextmanager
    def default_dispatcher(
        self, hostname: str | None = None, enabled: bool = True, buffer_while_offline: bool = False
    ) -> Iterator[Any]:
        """Yield a dispatcher that is closed when the ``with`` block exits."""
        with self.Dispatcher(hostname=hostname, enabled=enabled, buffer_while_offline=buffer_while_offline) as opened:
            yield opened

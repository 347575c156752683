"""The attributes of Celery's `Context` that Celeriac's lacks, or in which it has another value.

`Context` is the class of ``task.request``. Its ``__getattr__`` computes each attribute from the message on first use.
A request *has a message* if it belongs to a run in a worker or to an eager run, and it then has a ``_source``.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

from celeriac import signature
from celeriac._core.model.marks.cancel_scope import decode_scope
from celeriac._core.model.message import strip_broker_headers
from celeriac._core.model.runs.context import WITHOUT_MESSAGE, Context, get_current_run
from celeriac._core.model.workflows.canvas import as_signatures
from celeriac._settings import Settings
from celeriac._settings.addresses import broker_address
from celeriac._state import get_current_app
from celeriac.adapters.table import broker_row
from celery._attributes import derived, extends

_PICKLE = "application/x-python-serialize"
_PERSISTENT = 2
"""The delivery mode of a call that names none."""
_SAME_NAME = (
    "root_id", "parent_id", "group_index", "shadow", "chord", "chain", "expires", "reply_to", "retries",
    "replaced_task_nesting", "origin",
)  # fmt: skip
"""The attributes of a request that have the same name as their call option."""
_compute_attribute = Context.__getattr__


def _has_redis_broker(conf: Settings) -> bool:
    return broker_row(broker_address(conf).url).name == "redis"


def is_on_redis(app: Any) -> bool:
    """Return whether the app's broker is Redis, where a call without a priority has the priority 0."""
    return app.conf.derived(_has_redis_broker)


def _came_from_redis(request: Any) -> bool:
    if request.is_eager:
        return False
    run: Any = get_current_run()
    return is_on_redis(get_current_app() if run is None else run.task.app)


class _RequestDefault:
    """The class attribute for one field of `Context`, such as ``id`` or ``retries``.

    In Celery, the defaults of a request are class attributes, and tests replace them there with mocks. Celeriac's class
    has no such attributes, so these descriptors add them. `WITHOUT_MESSAGE` has the default of each field.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, request: Any, cls: Any = None) -> Any:
        if request is None:
            return WITHOUT_MESSAGE[self._name]

        # A request without a message lasts from test to test. `_compute_attribute` would store the default on that
        # request, where it would hide a mock that a later test puts on the class.
        has_shared_default = request._source is None and self._name != "children"  # noqa: SLF001 - our own class
        return WITHOUT_MESSAGE[self._name] if has_shared_default else _compute_attribute(request, self._name)


class _AsInCelery:
    """Like `_RequestDefault`, for a field in which a request with a message has another value in Celery.

    `convert` takes the request and Celeriac's value, and returns Celery's.
    """

    def __init__(self, convert: Callable[[Any, Any], Any]) -> None:
        self._convert = convert

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, request: Any, cls: Any = None) -> Any:
        if request is None or request._source is None:  # noqa: SLF001 - our own class
            return None
        value = self._convert(request, _compute_attribute(request, self._name))
        request._celeriac[self._name] = value
        return value


def _unless_eager(request: Any, value: Any) -> Any:
    return None if request.is_eager else value


@extends(Context)
class _Context:
    _protected = 0  # read and set by overrides of `__call__` that began as copies of Celery's
    _children = derived(lambda self: self.children)
    taskset = derived(lambda self: self.group)
    utc = None

    # Celery's eager run sends no message, and so its request lacks what only a message has.
    correlation_id = _AsInCelery(_unless_eager)
    origin = _AsInCelery(_unless_eager)
    reply_to = _AsInCelery(_unless_eager)
    hostname = _AsInCelery(lambda self, name: socket.gethostname() if self.is_eager else name)
    loglevel = _AsInCelery(lambda self, _: 0 if self.is_eager else None)
    timelimit = _AsInCelery(lambda self, limits: None if self.is_eager and not any(limits) else limits)

    @_AsInCelery
    def delivery_info(self: Any, info: dict[str, Any]) -> dict[str, Any]:
        """The route of the message."""
        if info["priority"] is None and _came_from_redis(self):
            info["priority"] = 0
        return info

    @_AsInCelery
    def properties(self: Any, properties: dict[str, Any]) -> dict[str, Any] | None:
        """The properties of the message. On Redis they include its route, because they are part of one document."""
        if self.is_eager:
            return None
        if _came_from_redis(self):
            route = {name: self.delivery_info[name] for name in ("exchange", "routing_key")}
            properties.update(priority=properties["priority"] or 0, delivery_info=route, body_encoding="base64")
            properties.setdefault("delivery_mode", _PERSISTENT)
        return properties

    @derived
    def stamps(self: Any) -> dict[str, Any] | None:
        """The stamps by name. As in Celery, an eager run has a list for each name, and None if there are no stamps."""
        stamps = self.__getattr__("stamps")
        if self.is_eager:
            self.stamps = {name: list(as_signatures(value)) for name, value in (stamps or {}).items()} or None
        return self.stamps

    @derived
    def chain(self: Any) -> list[Any] | None:
        """The later steps in reverse order. As in Celery, those of a pickled message are signatures."""
        steps = self.__getattr__("chain")
        if steps and self.fields.content_type == _PICKLE:
            steps = self.chain = [signature(step) for step in steps]
        return steps

    def as_execution_options(self: Any) -> dict[str, Any]:
        """Return the call options that repeat this request, with its id and its position in its workflow."""
        options = {name: getattr(self, name) for name in _SAME_NAME}
        options["time_limit"], options["soft_time_limit"] = self.timelimit or (None, None)
        options.update(task_id=self.id, group_id=self.group, link=self.callbacks, link_error=self.errbacks)
        options["headers"] = strip_broker_headers(self.headers or {})
        # The owners are the other calls whose revocation also ends this one. The repeated call has to keep them.
        if decode_scope(self.cancel_scope).ancestors:
            options["cancel_scope"] = self.cancel_scope
        if self.stamps:
            options.update(self.stamps, stamped_headers=self.stamped_headers)
        return options


for _name in WITHOUT_MESSAGE.keys() - vars(Context).keys():
    setattr(Context, _name, _RequestDefault(_name))

# Celeriac's `request.due_at` is the current time for a call that no schedule has sent. But a program for Celery may use
# an optional header of its own with that name, and expects None without it.
Context._unscheduled_due_time = lambda _: None  # type: ignore[assignment, return-value]  # noqa: SLF001 - our own class

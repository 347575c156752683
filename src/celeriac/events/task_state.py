"""The state of a task, derived from its events."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from celeriac._core.model.states import (
    FAILURE,
    PENDING,
    READY_STATES,
    RECEIVED,
    REJECTED,
    RETRY,
    REVOKED,
    STARTED,
    SUCCESS,
    precedence,
)

if TYPE_CHECKING:
    from celeriac.events.worker_state import Worker

STATE_OF = {
    "sent": PENDING,
    "received": RECEIVED,
    "started": STARTED,
    "failed": FAILURE,
    "retried": RETRY,
    "succeeded": SUCCESS,
    "revoked": REVOKED,
    "rejected": REJECTED,
}
"""The state for each ``task-`` event suffix. Any other suffix, in upper case, is itself the state."""
_CONSTANT_FIELDS = ("name", "args", "kwargs", "parent_id", "root_id", "retries", "eta", "expires")
"""The fields that never change, so a late ``task-received`` event may still set them."""

_FIELDS: dict[str, Any] = {
    "uuid": None,
    "name": None,
    "state": PENDING,
    "received": False,
    "sent": False,
    "started": False,
    "rejected": False,
    "succeeded": False,
    "failed": False,
    "retried": False,
    "revoked": False,
    "args": None,
    "kwargs": None,
    "eta": None,
    "expires": None,
    "retries": 0,
    "worker": None,
    "result": None,
    "exception": None,
    "timestamp": None,
    "runtime": None,
    "traceback": None,
    "exchange": None,
    "routing_key": None,
    "root_id": None,
    "parent_id": None,
    "clock": 0,
    "client": None,
    "root": None,
    "parent": None,
    "children": None,
}


_OWN = frozenset({"as_dict", "children", "event", "id", "info", "origin", "parent", "ready", "root", "uuid", "worker"})
"""Attributes that events may not overwrite. Private attributes are protected too."""


class Task:
    """A task as its events describe it. Additional event fields become attributes."""

    uuid: str | None
    name: str | None
    """The task name, or None until an event includes it."""
    state: str
    sent: float | bool
    """When the task was sent, in POSIX seconds, or False without such an event. The same holds for the next fields."""
    received: float | bool
    started: float | bool
    rejected: float | bool
    succeeded: float | bool
    failed: float | bool
    retried: float | bool
    revoked: float | bool
    args: str | None
    kwargs: str | None
    eta: str | None
    expires: str | None
    retries: int
    worker: Worker | None
    client: str | None
    """The hostname of the sender."""
    result: str | None
    exception: str | None
    traceback: str | None
    runtime: float | None
    timestamp: float | None
    """The timestamp of the event that set the current state."""
    exchange: str | None
    routing_key: str | None
    root_id: str | None
    parent_id: str | None
    root: Task | None
    """The first task of the workflow, if known."""
    parent: Task | None
    clock: int
    children: set[Task]
    """The tasks that name this task as their parent."""

    def __init__(self, uuid: str | None = None, **fields: Any) -> None:
        self.__dict__.update(_FIELDS, children=set(), uuid=uuid)
        self.__dict__.update(fields)

    def event(self, kind: str, timestamp: float, fields: Mapping[str, Any]) -> None:
        """Apply one event. `kind` is the part of the event type after ``task-``.

        Events may arrive out of order, and a late event does not overwrite a later state.
        """
        state = STATE_OF.get(kind) or kind.upper()
        known = self.__dict__
        fields = {name: value for name, value in fields.items() if name not in _OWN and not name.startswith("_")}
        if kind in _FIELDS:  # an attribute such as `started` holds the time of the event with that name
            known[kind] = timestamp

        # A greater `precedence` is an earlier state. A retry starts the states over, so nothing is late next to RETRY.
        is_late = RETRY not in (state, self.state) and precedence(state) > precedence(self.state)
        if is_late and state == RECEIVED:
            known.update({name: fields[name] for name in _CONSTANT_FIELDS if name in fields})
        elif is_late:
            # A late event may add fields but not overwrite known ones.
            known.update({name: value for name, value in fields.items() if known.get(name) is None})
        else:
            known.update(fields, state=state, timestamp=timestamp)

    @property
    def ready(self) -> bool:
        """Whether the task has finished."""
        return self.state in READY_STATES

    @property
    def id(self) -> str | None:
        """An alias of `uuid`."""
        return self.uuid

    @property
    def origin(self) -> str | None:
        """The id of the task's worker or, if there is none, the hostname of its sender."""
        return self.client if self.worker is None else self.worker.id

    def info(self, fields: Sequence[str] | None = None, extra: Sequence[str] = ()) -> dict[str, Any]:
        """Return the values of `fields` and `extra` that are not None. The default fields suit a detail page."""
        names = _SHOWN if fields is None else fields
        return {name: value for name in (*names, *extra) if (value := getattr(self, name, None)) is not None}

    def as_dict(self) -> dict[str, Any]:
        """Return all fields, with related tasks as ids and the worker as its hostname."""
        return dict(self._plain())

    def _plain(self) -> Iterator[tuple[str, Any]]:
        for name, value in self.__dict__.items():
            if name in {"root", "parent"}:
                yield name, getattr(value, "uuid", None)
            elif name == "worker":
                yield name, getattr(value, "hostname", None)
            elif name == "children":
                yield name, sorted(str(child.uuid) for child in value)
            else:
                yield name, value

    def __repr__(self) -> str:
        return f"<Task: {self.name or '?'} ({self.uuid}) {self.state} clock:{self.clock}>"


_SHOWN = (
    "args",
    "kwargs",
    "retries",
    "result",
    "eta",
    "runtime",
    "expires",
    "exception",
    "exchange",
    "routing_key",
    "root_id",
    "parent_id",
)

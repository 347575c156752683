"""Formatting of events as human-readable lines."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from celeriac.events.messages import Event

_LABELS = {
    "worker-online": "started",
    "worker-offline": "shutdown",
    "worker-heartbeat": "heartbeat",
}
_NAMES_MAX = 1000
_NOT_SHOWN = frozenset(
    {"args", "clock", "hostname", "kwargs", "local_received", "name", "pid", "timestamp", "type", "utcoffset", "uuid"}
)


class Dumper:
    """A formatter of events. It remembers recent task names, because few events include them."""

    def __init__(self) -> None:
        self._names: dict[str, str] = {}

    def line(self, event: Event) -> str:
        """Return an event as one line, without a newline."""
        try:
            moment = f"{datetime.fromtimestamp(event['timestamp']).astimezone():%Y-%m-%d %H:%M:%S.%f}"
        except (OverflowError, OSError, ValueError):  # the sender's timestamp is out of range
            moment = str(event["timestamp"])
        head = f"{one_line(event['hostname'])} [{moment}]"
        kind: str = event["type"]
        if kind.startswith("task-") and "uuid" in event:
            return f"{head} {one_line(kind[5:])}: {self._task(event)}{_further(event)}"
        return f"{head} {one_line(_LABELS.get(kind, kind))}{_further(event)}"

    def _task(self, event: Event) -> str:
        uuid = str(event["uuid"])
        name = event.get("name")
        if name:
            if len(self._names) >= _NAMES_MAX:
                self._names.pop(next(iter(self._names)))
            self._names[uuid] = str(name)
            shown = f"args={one_line(event.get('args'))} kwargs={one_line(event.get('kwargs'))}"
            return f"{one_line(name)}({one_line(uuid)}) {shown}"
        return f"{one_line(self._names.get(uuid, '?'))}({one_line(uuid)})"


def _further(event: Event) -> str:
    shown = [
        f"{one_line(name)}={one_line(value)}"
        for name, value in event.items()
        if name not in _NOT_SHOWN and value is not None
    ]
    return f" {', '.join(shown)}" if shown else ""


def one_line(value: Any) -> str:
    """Return a value's last line with control characters escaped. In a traceback, that line says the most."""
    text = str(value).strip()
    line = text.splitlines()[-1] if text else "''"
    return line if line.isprintable() else line.encode("unicode_escape").decode("ascii")

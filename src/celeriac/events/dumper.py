"""Formatting of events as lines, in the format of Celery's ``events --dump``."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timezone
from typing import Any

from celeriac._core.runtime.plain_text import escape_controls
from celeriac._core.runtime.recent import RecentDict
from celeriac.events.messages import Event

_LABELS = {
    "worker-online": "started",
    "worker-offline": "shutdown",
    "worker-heartbeat": "heartbeat",
}
_NAMES_MAX = 1000


class Dumper:
    """A formatter of events. It remembers the calls of recent tasks, because few events include them."""

    def __init__(self) -> None:
        self._calls = RecentDict[str, str](_NAMES_MAX)

    def line(self, event: Event) -> str:
        """Return an event as one line, without a newline."""
        fields = dict(event)
        moment = fields.pop("timestamp")
        kind = str(fields.pop("type")).lower()
        node = fields.pop("hostname")
        with suppress(OverflowError, OSError, ValueError):  # the sender's timestamp is out of range
            moment = datetime.fromtimestamp(moment, timezone.utc)
        call = [self._call(kind, fields)] if kind.startswith("task-") and "uuid" in fields else []
        shown = ", ".join(f"{one_line(name)}={one_line(fields[name])}" for name in sorted(fields, key=str))
        label = one_line(_LABELS.get(kind, kind.replace("-", " ")))
        return " ".join([one_line(node), f"[{moment}]", f"{label}:" if shown else label, *call, shown])

    def _call(self, kind: str, fields: dict[str, Any]) -> str:
        """Describe the event's task, and remove the fields that the description contains."""
        uuid = one_line(fields.pop("uuid"))
        if kind in ("task-received", "task-sent"):
            name, args, kwargs = (one_line(fields.pop(key, None)) for key in ("name", "args", "kwargs"))
            self._calls[uuid] = f"{name}({uuid}) args={args} kwargs={kwargs}"
        return self._calls.get(uuid, f"?({uuid})")


def one_line(value: Any) -> str:
    """Return a value's last line with control characters escaped. In a traceback, that line says the most."""
    text = str(value).strip()
    line = text.splitlines()[-1] if text else "''"
    return escape_controls(line)

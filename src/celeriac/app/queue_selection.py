"""Changes that an app makes in code to the queues that its worker consumes from."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any


class QueueSelection:
    """The queues that a worker of this app consumes from, available as `app.queue_selection`.

    A worker reads it once, after the signal `celeryd_after_setup`. It takes precedence over ``-Q`` and ``-X``.
    """

    def __init__(self) -> None:
        self._only: list[str] = []
        self._added: list[str] = []
        self._removed: set[str] = set()

    def select(self, include: str | Iterable[str] | None) -> None:
        """Consume only from these queues. None or an empty list changes nothing."""
        if include:
            self._only = _names(include)
            self._added = []
            self._removed = set()

    def select_add(self, queue: Any) -> None:
        """Also consume from this queue, given as a name or a `Queue`."""
        name = getattr(queue, "name", queue)
        self._added.append(name)
        self._removed.discard(name)

    def deselect(self, exclude: str | Iterable[str] | None) -> None:
        """Do not consume from these queues."""
        self._removed.update(_names(exclude or ()))

    def apply(self, queues: Iterable[str]) -> tuple[str, ...]:
        """Return the names in `queues` with the changes applied."""
        return tuple(
            dict.fromkeys(name for name in (*(self._only or queues), *self._added) if name not in self._removed)
        )


def _names(queues: str | Iterable[str]) -> list[str]:
    return queues.split(",") if isinstance(queues, str) else list(queues)

"""Identifiers. Task ids are time-ordered (UUID version 7, RFC 9562), because stores keep sorted keys
several times cheaper than random ones; they are still plain UUID text, as Celery's clients expect."""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Iterable
from typing import Any

_TICKS_PER_MS = 4096
_RANDOM_DIGITS = 15


class TimeOrderedIds:
    """Makes UUIDs of version 7, strictly increasing within one process; safe in threads and after fork.

    12 bits below the millisecond count up; 60 random bits come from the kernel, in blocks.
    """

    _BLOCK = 512

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._reset()

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._last = 0
        self._ms = -1
        self._begin = ""
        self._random = ""
        self._offset = 0

    def __call__(self) -> str:
        """A new id, as 36 characters of text."""
        with self._lock:
            ticks = time.time_ns() * _TICKS_PER_MS // 1_000_000
            if ticks <= self._last:
                ticks = self._last + 1
            self._last = ticks
            ms, sub = divmod(ticks, _TICKS_PER_MS)
            if ms != self._ms:
                self._ms = ms
                text = f"{ms & 0xFFFF_FFFF_FFFF:012x}"
                self._begin = f"{text[:8]}-{text[8:]}-7"
            offset = self._offset
            random = self._random
            if offset == len(random):
                random = self._random = os.urandom(_RANDOM_DIGITS * self._BLOCK // 2).hex()
                offset = 0
            self._offset = end = offset + _RANDOM_DIGITS
            # The digit before the random ones is the variant of RFC 9562: two bits 10, and two that are 0 here.
            return f"{self._begin}{sub:03x}-8{random[offset : offset + 3]}-{random[offset + 3 : end]}"


new_id = TimeOrderedIds()
"""The process's own maker of task ids."""

# A forked child must not repeat what its parent drew.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=new_id._reset)  # noqa: SLF001 - our own object


def random_id() -> str:
    """A random id (UUID version 4), for names that must not tell the time."""
    return str(uuid.uuid4())


def as_text(given: Any) -> Any:
    """An id that somebody gave, with a UUID as its text: web frameworks and databases hand them out so."""
    return str(given) if isinstance(given, uuid.UUID) else given


def one_or_many(given: str | uuid.UUID | Iterable[str | uuid.UUID]) -> list[str]:
    """One id or several, as texts."""
    return [as_text(each) for each in ([given] if isinstance(given, (str, uuid.UUID)) else given)]

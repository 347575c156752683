"""In-process chord counting, under the lock of the memory store."""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Iterable, Mapping, Sequence

from celeriac.adapters.base.chords import (
    COMPLETED_CHORD_TTL_S,
    REOPENED_CHORD_TTL_S,
    header_sort_key,
    held_ttl_s,
    keep_s_of,
    next_offsets,
    results_ttl_s,
)
from celeriac.model.chords import ChordFailures, ChordHeader, CompletedHeader, HeaderResult
from celeriac.model.ports import Clock

_SWEEP_EACH_CHORDS = 100


class _Chord:
    """The state of one chord."""

    __slots__ = (
        "expected",
        "failed",
        "failed_by",
        "offset",
        "parts",
        "parts_until",
        "saved",
        "size",
        "taken_by",
        "until",
    )

    def __init__(self) -> None:
        self.size: int | None = None
        self.saved = b""
        self.expected: set[str] = set()
        """Ids of the tasks added by `add_header_task`."""
        self.parts: dict[str, HeaderResult] = {}
        self.failed: set[str] = set()
        self.failed_by: str | None = None
        """The task that completed a chord that has failed, or "" once its own failure is withdrawn."""
        self.offset = 0
        self.parts_until = math.inf
        self.taken_by = ""
        self.until: float | None = None

    def drop_expired_parts(self, now: float) -> None:
        if self.parts_until <= now:
            self.parts.clear()

    def keep_s(self) -> int:
        return max((keep_s_of(self.parts[task_id]) for task_id in self.failed), default=0)

    def withdraw(self, task_ids: Iterable[str]) -> None:
        for task_id in self.failed.intersection(task_ids):
            self.failed.remove(task_id)
            del self.parts[task_id]
        if not self.failed:
            self.failed_by = None


class MemoryChordStore:
    """An implementation of `ChordStore` on a dictionary."""

    def __init__(self, lock: threading.RLock, clock: Clock) -> None:
        self._lock = lock
        self._clock = clock
        self._chords: dict[str, _Chord] = {}
        self._holds: deque[tuple[int, str]] = deque()
        self._new_until_sweep = _SWEEP_EACH_CHORDS

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of these chords."""
        with self._lock:
            for header in headers:
                chord = self._chord(header.group_id, header.expires_s)
                chord.size, chord.saved = header.size, header.saved

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to the header of a chord. Idempotent."""
        with self._lock:
            self._chord(group_id, expires_s).expected.add(task_id)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Count a header result. Return all header results if this task completed the chord, else None."""
        with self._lock:
            chord, dropped = self._chord(part.group_id, part.expires_s), 0
            if not chord.taken_by:
                if not part.is_failure:
                    chord.withdraw([part.task_id])
                if chord.parts.setdefault(part.task_id, part).is_failure:
                    chord.failed.add(part.task_id)
                is_full = chord.size is not None and len(chord.parts) >= chord.size + len(chord.expected)
                if chord.failed_by is not None:
                    self._chord(part.group_id, keep_s_of(part) if part.is_failure else None)
                elif is_full and chord.keep_s():
                    dropped = self._hold(chord, part)
                elif is_full:
                    chord.failed.clear()
                    chord.taken_by, now = part.task_id, self._clock.monotonic()
                    chord.until, chord.parts_until = now + COMPLETED_CHORD_TTL_S, now + results_ttl_s(part.expires_s)
            if part.task_id not in {chord.taken_by, chord.failed_by}:
                return None
            parts = sorted(chord.parts.values(), key=lambda one: header_sort_key(one.index, one.task_id))
            return CompletedHeader(tuple(one.entry for one in parts), chord.saved, chord.keep_s(), dropped)

    def _hold(self, chord: _Chord, part: HeaderResult) -> int:
        """Keep a chord that has failed, and return the number of others that it has displaced."""
        now, dropped, entries = self._clock.monotonic(), 0, (one.entry for one in chord.parts.values())
        chord.failed_by, chord.until = part.task_id, now + held_ttl_s(chord.keep_s())
        chord.offset, displaced = next_offsets(part, entries, self._holds[-1][0] if self._holds else 0)
        self._holds.append((chord.offset, part.group_id))
        while self._holds[0][0] <= displaced:
            offset, group_id = self._holds.popleft()
            if (old := self._chords.get(group_id)) and old.failed_by is not None and old.offset == offset:
                dropped += (self._chords.pop(group_id).until or math.inf) > now
        return dropped

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        with self._lock:
            chord = self._chords.get(group_id)
            if chord is None or (chord.until or math.inf) <= self._clock.monotonic():
                return None
            if chord.size is None or chord.taken_by:
                return None
            failed = frozenset(chord.failed.intersection(tasks))
            final = frozenset(task_id for task_id in tasks if task_id in chord.parts) - failed
            before = ChordFailures(len(chord.failed), chord.failed_by is not None, failed, final)
            if not dry_run:
                if before.has_failed and failed == chord.failed:
                    self._chord(group_id, REOPENED_CHORD_TTL_S)
                if chord.failed_by in failed:
                    chord.failed_by = ""
                chord.withdraw(failed)
            return before

    def _chord(self, group_id: str, expires_s: float | None) -> _Chord:
        now = self._clock.monotonic()
        chord = self._chords.get(group_id)
        if chord is None or (chord.until is not None and chord.until <= now):
            self._sweep(now)
            chord = self._chords[group_id] = _Chord()
        chord.drop_expired_parts(now)
        if expires_s is not None and not chord.taken_by:
            chord.until = max(now + expires_s, chord.until or 0.0)
        return chord

    def _sweep(self, now: float) -> None:
        self._new_until_sweep -= 1
        if self._new_until_sweep <= 0:
            for other in [key for key, one in self._chords.items() if one.until is not None and one.until <= now]:
                del self._chords[other]
            for chord in self._chords.values():
                chord.drop_expired_parts(now)
            # The interval grows with the number of chords, which keeps the amortized cost constant.
            self._new_until_sweep = max(_SWEEP_EACH_CHORDS, len(self._chords))

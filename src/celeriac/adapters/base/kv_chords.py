"""Chords on a key-value store: counted if it has atomic operations, and otherwise polled.

Each header task adds its result to the store. One of them completes the chord: it gets all results, and its worker
sends the body. `CountedChords` and `PolledChords` choose that task in different ways. A *chord slot* is a numbered key
that one header task takes in order to be counted.

No key grows with the size of the header, and every operation can be repeated after a crash.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import msgspec
from msgspec.structs import replace

from celeriac._core.model.ports import AtomicKvStore, ChordStore, KvStore
from celeriac._core.model.states import FAILURE
from celeriac._core.model.stores.unknown_errors import mark_unknown
from celeriac._core.model.workflows.chords import SEALED, SIZE_UNKNOWN, ChordHeader, CompletedHeader, HeaderResult
from celeriac._core.runtime.updates import Write, update_key
from celeriac._core.wire.chords import decode_saved_group
from celeriac._core.wire.result_formats import ResultFormats
from celeriac.adapters.base.chords import header_sort_key, results_ttl_s
from celeriac.adapters.base.errors import StoreRejected, StoreUnavailable

CHORD_PREFIX = "chord:"
_SWAPS_MAX = 1000
_EARLY_PART_S = 30 * 86400.0
"""The lifetime of a chord that a Celery client began, as for our own chords."""
_ELECTION_S = 1.0
"""How long a task that has seen all results waits for others that saw them at the same time."""
_POLL_KEYS = 16


class _Chord(msgspec.Struct, frozen=True, array_like=True):
    size: int | None = None
    """The number of header tasks without those in `added`, or None until it is registered."""
    saved: bytes = b""
    """The encoded result structure of the header, as in `ChordHeader.saved`."""
    until: float = 0.0
    """The expiry in POSIX seconds, which may be infinite. 0 for a chord that is not stored."""
    added: tuple[str, ...] = ()
    """The ids of the tasks that were added to the header while it ran."""
    completed_by: str = ""
    """The id of the task that has completed the chord. Only `seal` changes it afterwards."""
    has_early_results: bool = False
    """Whether a result came before the size. The task in the last slot may then have ended without completing it."""


class _Result(msgspec.Struct, frozen=True, array_like=True):
    task_id: str
    index: int | None
    entry: bytes
    slot: int = 0
    """The slot that this result has, or is trying to get."""


_encode = msgspec.msgpack.encode
_decode_chord = msgspec.msgpack.Decoder(_Chord).decode
_decode_result = msgspec.msgpack.Decoder(_Result).decode


def rejection(reason: str) -> dict[str, Any]:
    """Return a `BackendRejected` exception in the form in which JSON results store it."""
    return {"exc_type": "BackendRejected", "exc_message": [reason], "exc_module": "celeriac.exceptions"}


def _failure(task_id: str, reason: str) -> bytes:
    return json.dumps([1, task_id, FAILURE, rejection(reason)]).encode()


def _key(group_id: str, kind: str, name: object = "") -> str:
    """Return a key such as ``chord:4:7f3a:slot:0``, where 4 is the length of the group id."""
    return f"{CHORD_PREFIX}{len(group_id)}:{group_id}:{kind}:{name}"


def _until(expires_s: float | None) -> float:
    return math.inf if expires_s is None else time.time() + expires_s


def _ttl_s(until: float) -> float | None:
    return None if until == math.inf else max(0.001, until - time.time())


def _take_results(
    kv: KvStore, values: Mapping[str, bytes | None], saved: bytes, expires_s: float | None
) -> CompletedHeader:
    """Shorten the lifetime of a completed chord's header results, given by key, and return them in order.

    If one of them is no longer stored, the returned header has no entries at all.
    """
    results = []
    for key, value in values.items():
        if value is not None:
            with suppress(StoreRejected):  # it then expires with the chord, which is better than failing the body
                kv.set(key, value, results_ttl_s(expires_s))
            results.append(_decode_result(value))
    if len(results) < len(values):
        return CompletedHeader(())
    results.sort(key=lambda result: header_sort_key(result.index, result.task_id))
    return CompletedHeader(tuple(result.entry for result in results), saved)


def _store_result(store: Callable[[bytes], object], result: _Result) -> None:
    """Store a header result or, if it is too large, a failure that says so."""
    try:
        store(_encode(result))
    except StoreRejected as exc:
        store(_encode(replace(result, entry=_failure(result.task_id, str(exc)))))


def task_ids_of(tree: Any) -> list[str]:
    """Return the task ids in a saved group, ``[[id, parent], members]``. For a single task, the members are None."""
    ids, members = tree
    if members is None:
        task_id, *_ = ids
        return [task_id]
    return [task_id for member in members for task_id in task_ids_of(member)]


class CountedChords(ChordStore):
    """Chords in which each header task takes the next free numbered slot. The task in the last slot completes it.

    Before a task tries to take a slot, it stores the number of that slot with its result. It changes that number only
    after it has seen another task in the slot. All runs of one task therefore try the same slot, and the task gets only
    one, however often and however concurrently it runs.

    Args:
        saved_group: Returns the saved group with an id. For chords that a Celery client began, it gives the size.
    """

    def __init__(self, kv: AtomicKvStore, saved_group: Callable[[str], bytes | None]) -> None:
        self._kv = kv
        self._saved_group = saved_group

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of chords."""
        for header in headers:
            self._register(header)

    def _register(self, header: ChordHeader) -> None:
        until = _until(header.expires_s)
        self._change(
            header.group_id, lambda old: replace(old, size=header.size, saved=header.saved, until=max(old.until, until))
        )

    def is_counting(self, group_id: str) -> bool:
        """Return whether the size of the chord is known here."""
        chord = self._change(group_id, lambda old: old)  # changes nothing, and so only reads the chord
        return chord.size is not None or self._adopt(group_id) is not None

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Add one task to the header. Idempotent."""
        until = _until(expires_s)
        self._change(
            group_id, lambda old: replace(old, added=tuple(sorted({*old.added, task_id})), until=max(old.until, until))
        )

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Count a header result. Return all header results if this task completed the chord, else None.

        The task takes a slot, and completes the chord if that slot is the last by the chord's size. If a result came
        before the size was known, the task in the last slot may have ended without knowing that it was the last. Each
        task then counts all taken slots instead, and the first that finds enough completes the chord.
        """
        group_id = part.group_id
        until = _until(part.expires_s)

        def extend(old: _Chord) -> _Chord:
            # A result that never expires leaves the lifetime of a chord as it is, unless it has none yet.
            return replace(old, until=max(old.until, until)) if part.expires_s or not old.until else old

        chord = self._change(group_id, extend)
        if chord.size is None:
            chord = self._adopt(group_id) or self._change(group_id, partial(replace, has_early_results=True))

        if not chord.completed_by:
            taken = self._take_slot(part, _ttl_s(chord.until)) + 1
            if chord.has_early_results:
                taken = self._count_slots(group_id, taken)

            def complete(old: _Chord) -> _Chord:
                size = taken - len(old.added)
                if old.size is None:
                    return old
                is_last = size >= old.size if old.has_early_results else size == old.size
                return replace(old, size=size, completed_by=part.task_id) if is_last else old

            chord = self._change(group_id, complete)

        if chord.completed_by != part.task_id:
            return None

        # Each slot has the id of a task, and the result is stored under that id.
        ids = self._kv.get_many([_key(group_id, "slot", slot) for slot in range((chord.size or 0) + len(chord.added))])
        keys = [_key(group_id, "result", (task_id or b"").decode()) for task_id in ids]
        values = dict(zip(keys, self._kv.get_many(keys), strict=True))
        return _take_results(self._kv, values, chord.saved, part.expires_s)

    def seal(self, group_id: str, task_ids: Collection[str], dry_run: bool = False) -> bool:
        """Keep these tasks from completing a chord again, and return whether it has completed for good."""
        key = _key(group_id, "chord")
        (stored,) = self._kv.get_many([key])
        chord = _Chord() if stored is None else _decode_chord(stored)
        if chord.completed_by in task_ids and not dry_run:
            self._kv.compare_and_set(key, stored, _encode(replace(chord, completed_by=SEALED)), _ttl_s(chord.until))
        return bool(chord.completed_by)

    def _adopt(self, group_id: str) -> _Chord | None:
        """Register a chord that a Celery client has begun, and return it.

        On stores where Celery counts chords, its client saves the header as a group, from which the size is taken.
        Return None if there is no such group, or if it is not in JSON.
        """
        saved = self._saved_group(group_id) or b""
        with suppress(ValueError, LookupError, TypeError):
            self._register(ChordHeader(group_id, len(task_ids_of(json.loads(saved)["result"])), saved, _EARLY_PART_S))
            return self._change(group_id, lambda old: old)
        return None

    def _count_slots(self, group_id: str, at_least: int) -> int:
        """Return the number of taken slots. The key "next" is only a lower bound, because racing tasks overwrite it."""
        taken = max(at_least, int(self._kv.get_many([_key(group_id, "next")])[0] or 0))
        while self._kv.get_many([_key(group_id, "slot", taken)])[0] is not None:
            taken += 1
        return taken

    def _take_slot(self, part: HeaderResult, ttl_s: float | None) -> int:
        """Store a task's result unless it has one, and return the number of its slot, from 0."""
        kv = self._kv
        group_id = part.group_id
        me = part.task_id.encode()
        key = _key(group_id, "result", part.task_id)
        next_key = _key(group_id, "next")

        for _ in range(_SWAPS_MAX):
            stored, hint = kv.get_many([key, next_key])
            free = int(hint or 0)  # all slots below it are taken
            if stored is None:
                first = _Result(part.task_id, part.index, part.entry, free)
                _store_result(lambda value: kv.add_if_absent(key, value, ttl_s), first)
                continue

            result = _decode_result(stored)
            slot_key = _key(group_id, "slot", result.slot)
            if kv.add_if_absent(slot_key, me, ttl_s) or kv.get_many([slot_key])[0] == me:
                if free <= result.slot:
                    kv.set(next_key, b"%d" % (result.slot + 1), ttl_s)
                return result.slot

            # Another task has this slot, so the next round tries a later one.
            kv.compare_and_set(key, stored, _encode(replace(result, slot=max(result.slot + 1, free))), ttl_s)
        raise mark_unknown(StoreUnavailable(f"task {part.task_id} found no free slot in chord {group_id}"))

    def _change(self, group_id: str, change: Callable[[_Chord], _Chord]) -> _Chord:
        """Apply `change` atomically to a chord that is not complete, and return the chord."""

        def write(stored: bytes | None) -> Write | None:
            old = _Chord() if stored is None else _decode_chord(stored)
            new = old if old.completed_by else change(old)
            return None if new == old else (_encode(new), _ttl_s(new.until))

        _, stored = update_key(self._kv, _key(group_id, "chord"), write)
        return _Chord() if stored is None else _decode_chord(stored)


class PolledChords(ChordStore):
    """Chords in which each header task stores its result, and then polls for the others.

    Several tasks may see all results, so they hold an *election*: each of them writes its id to one key and waits, and
    the last writer completes the chord. If such a write takes longer than the wait, the body is sent twice.

    The size is `SIZE_UNKNOWN` while the header is still being sent, and no task completes the chord in that time.
    """

    def __init__(self, kv: KvStore, formats: ResultFormats) -> None:
        self._formats = ResultFormats(formats.written, formats.accepted | {formats.written})
        self._kv = kv

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the sizes of chords."""
        for header in headers:
            chord = _Chord(header.size, header.saved, _until(header.expires_s))
            self._kv.set(_key(header.group_id, "chord"), _encode(chord), header.expires_s)

    def is_counting(self, group_id: str) -> bool:
        """Return whether the chord is registered."""
        return self._kv.get_many([_key(group_id, "chord")])[0] is not None

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Raise StoreRejected, because concurrent additions would overwrite each other."""
        raise StoreRejected("add_to_chord needs a result_backend with atomic operations, such as Redis")

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Store a header result. Return all header results if this task completed the chord, else None.

        The task stores its result, polls for the others, and stands for election. A task that runs again after it was
        elected skips all three, and gets the results again.
        """
        kv = self._kv
        group_id = part.group_id
        elected = _key(group_id, "completed_by")
        me = part.task_id.encode()

        chord, completed_by = self._read(part)
        if completed_by not in {None, me}:
            return None

        if completed_by is None:
            self._store(part, chord)
        if chord.size == SIZE_UNKNOWN:  # the last task may have polled in the meantime, and missed this result
            chord, completed_by = self._read(part)
        if chord.size == SIZE_UNKNOWN:
            return None

        if completed_by is None:
            if not self._has_all_results(group_id, chord):
                return None
            if kv.get_many([elected])[0] is None:
                kv.set(elected, me, _ttl_s(chord.until))
                time.sleep(_ELECTION_S)
        if kv.get_many([elected])[0] != me:
            return None

        keys = list(self._keys_to_poll(group_id, chord))
        if not chord.saved:  # the keys of a flat header are positions, whose values are the ids of its tasks
            keys = [_key(group_id, "result", (task_id or b"").decode()) for task_id in kv.get_many(keys)]
        return _take_results(kv, dict(zip(keys, kv.get_many(keys), strict=True)), chord.saved, part.expires_s)

    def seal(self, group_id: str, task_ids: Collection[str], dry_run: bool = False) -> bool:
        """Keep these tasks from completing a chord again, and return whether it has completed for good."""
        elected = _key(group_id, "completed_by")
        stored, completed_by = self._kv.get_many([_key(group_id, "chord"), elected])
        if stored is None or completed_by is None:
            return False

        if completed_by.decode() in task_ids and not dry_run:
            self._kv.set(elected, SEALED.encode(), _ttl_s(_decode_chord(stored).until))
        return True

    def _read(self, part: HeaderResult) -> tuple[_Chord, bytes | None]:
        """Return the chord and the id of the task that has completed it.

        A chord that a Celery client began never gets a size; ``celery.chord_unlock`` completes it.
        """
        stored, completed_by = self._kv.get_many([_key(part.group_id, "chord"), _key(part.group_id, "completed_by")])
        chord = _Chord(SIZE_UNKNOWN, until=_until(part.expires_s)) if stored is None else _decode_chord(stored)
        return chord, completed_by

    def _store(self, part: HeaderResult, chord: _Chord) -> None:
        """Store a task's first result and then, unless the header is known to be nested, its id at its position."""
        ttl_s = _ttl_s(chord.until)
        key = _key(part.group_id, "result", part.task_id)
        if self._kv.get_many([key])[0] is None:
            _store_result(partial(self._kv.set, key, ttl_s=ttl_s), _Result(part.task_id, part.index, part.entry))
        if not chord.saved:
            self._kv.set(_key(part.group_id, "position", part.index), part.task_id.encode(), ttl_s)

    def _keys_to_poll(self, group_id: str, chord: _Chord) -> Iterator[str]:
        """Yield a key for each header task, from the last to the first.

        Of a header without nested groups, only the size is stored, so the keys are those of the tasks' positions. With
        nested groups, several tasks have the same position. `chord.saved` then has all task ids, so the keys are those
        of the results.
        """
        if chord.saved:
            ids = task_ids_of(decode_saved_group(chord.saved, self._formats))
            return (_key(group_id, "result", task_id) for task_id in reversed(ids))
        return (_key(group_id, "position", index) for index in reversed(range(chord.size or 0)))

    def _has_all_results(self, group_id: str, chord: _Chord) -> bool:
        # The last tasks usually finish last, so most polls end after the first batch.
        keys = self._keys_to_poll(group_id, chord)
        while batch := list(islice(keys, _POLL_KEYS)):
            if None in self._kv.get_many(batch):
                return False
        return True

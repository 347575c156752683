"""Counting the header tasks of a chord in Celery's Redis keys.

The body of a chord is sent when all its header tasks have ended. They end on different workers, so each worker adds its
task's result to the chord's keys, and the one that adds the last result completes the chord
(`celeriac.adapters.base.chords`). Some of these workers may be Celery's. Celeriac therefore counts in Celery's keys,
and keeps what it needs beyond them in keys of its own.

The keys
--------

The keys of a chord begin with the key of its group, ``celery-taskset-meta-ID``, which holds the saved group.

| Ending | Contents |
|---|---|
| ``.s`` | The size of the header when it was sent. |
| ``.t`` | A number that is added to that size, for the tasks that have joined the header since. |
| ``.j`` | The entries, which are the encoded results: a sorted set, or a list if the chord keeps no order. |
| ``.d`` | A set with a member ``TASK_ID:SCORE`` for each counted task, so that a repeated run is not counted again. |
| ``.c`` | Set by the worker that completes the chord. It is "done" once that worker has taken the results. |
| ``.celeriac:1:added-tasks`` | The ids of the tasks that Celeriac has added to ``.t``, so that none is added twice. |
| ``.celeriac:1:failures`` | A hash with the entry of each failed task, by its member in ``.d``. |
| ``.celeriac:1:results:TASK_ID`` | The entries, once this task has completed the chord. |
| ``.celeriac:1:completed-by:TASK_ID`` | Says that this task has completed the chord, even after the entries expire. |

The *score* of a task is its index in the header, or "+inf" if it has none. It also sorts the entries in ``.j``.

When the last result arrives
----------------------------

The chord is complete when ``.j`` has as many entries as ``.s`` and ``.t`` together. ``chord_add_result.lua`` then
returns all entries, and leaves the keys in one of two states.

- Usually the worker goes on to send the body. It may die before that, and its task then runs again and needs the
  entries again. They are therefore moved to that task's ``results`` key, and ``.c`` becomes "done", as Celery would
  leave it.
- If a header task has failed and can be retried, the chord has to complete a second time, perhaps on a Celery worker.
  It therefore stays in Celery's keys, and is resumable: ``.t`` is increased by one, so that no worker finds it
  complete. A retry withdraws its task's failure from the count, and withdrawing the last one decreases ``.t`` again.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from celeriac._core.model.ports import ChordStore
from celeriac._core.model.ports.transfer import StoredChord
from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.stores.failures import FailureLimits
from celeriac._core.model.workflows.chords import (
    KEEP_S_DEFAULT,
    ChordFailures,
    ChordHeader,
    CompletedHeader,
    HeaderResult,
)
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.chords import (
    COMPLETED_CHORD_TTL_S,
    REOPENED_CHORD_TTL_S,
    keep_s_of,
    results_ttl_s,
    stored_result,
)
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.transport import Argument, Command
from celeriac.adapters.redis.result_connections import BackendConnection
from celeriac.adapters.redis.results import RecordLayout, milliseconds, run_repeatable, set_command

_TTL_S_MAX = 10**9
_PARTS_PER_SCRIPT = 500
"""A script blocks the server, and Lua's stack is small."""
_RESULTS = ".celeriac:1:results:"
_COMPLETED_BY = ".celeriac:1:completed-by:"
_ADDED = ".celeriac:1:added-tasks"
CHORD_KEY = re.compile(r"\.[jtsdc]$|\.celeriac:1:")
"""Tells the other keys of a chord from its saved group."""
# The states of a member in the reply of ``chord_withdraw.lua``.
_COUNTED_AS_FAILURE = 1
_COUNTED_OTHERWISE = 2


class _ChordKeys(NamedTuple):
    """The keys of one chord, with the order and the names that they have in ``chord_failures.lua``."""

    results: str
    extra: str
    size: str
    counted: str
    dispatch: str
    saved: str
    """The key of the group, with which the others begin."""
    failures: str
    failed_chords: str
    failed_bytes: str
    """This key and `failed_chords` belong to all chords together, and bound the storage of the resumable ones."""


class RedisChordStore(ChordStore):
    """The `ChordStore` operations over a shared connection."""

    counts_in_batches = True
    is_resumable = True
    reports_progress = True

    def __init__(self, connection: BackendConnection, layout: RecordLayout) -> None:
        self._connection = connection
        self._layout = layout

    def _keys(self, group_id: str) -> _ChordKeys:
        saved = self._layout.group_key(group_id)
        return _ChordKeys(
            results=f"{saved}.j",
            extra=f"{saved}.t",
            size=f"{saved}.s",
            counted=f"{saved}.d",
            dispatch=f"{saved}.c",
            saved=saved,
            failures=f"{saved}.celeriac:1:failures",
            failed_chords=f"{self._layout.prefix}celeriac:1:failed-chords",
            failed_bytes=f"{self._layout.prefix}celeriac:1:failed-chord-bytes",
        )

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Store the group and size of each header as a Celery client does, so that Celery workers can count too."""
        commands: list[Command] = []
        for header in headers:
            keys = self._keys(header.group_id)
            expiry = () if header.expires_s is None else ("EX", _seconds(header.expires_s))
            if header.saved:
                commands.append(set_command(keys.saved, header.saved, *expiry))
            commands.append(set_command(keys.size, b"%d" % header.size, *expiry))
        if commands:
            run_repeatable(self._connection.shared, commands, is_write=True)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Increase a chord's size by one task. Idempotent per task."""
        keys = self._keys(group_id)
        args: list[Argument] = [task_id, _seconds(expires_s), int(COMPLETED_CHORD_TTL_S)]
        self._connection.shared.eval_write(script("chord_add_task"), [keys.extra, keys.saved + _ADDED], args)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Record one header result. Return all results if it completed the chord, otherwise None."""
        keys = self._keys(part.group_id)
        names = [*keys, keys.saved + _RESULTS + part.task_id, keys.saved + _COMPLETED_BY + part.task_id]
        score = _score(part.index)
        limits = part.limits or FailureLimits()
        args: list[Argument] = [
            # The member that counts this task, such as "7c9e6679-7425-40de-944b-e07fc1f90ae7:3".
            f"{part.task_id}:{score}",
            part.entry,
            int(self._layout.ordered_chords),
            score,
            _seconds(part.expires_s),
            milliseconds(results_ttl_s(part.expires_s)),
            int(COMPLETED_CHORD_TTL_S),
            keep_s_of(part) if part.is_failure else "",
            limits.count_max,
            limits.bytes_max,
        ]

        status, *rest = self._connection.shared.eval_write(script("chord_add_result"), names, args)
        # The status is 0 while results are missing, and -1 if another task has taken them.
        if status != 1:
            return None

        entries, *others = rest
        return CompletedHeader(tuple(entries), *others)

    def add_results(self, parts: Sequence[HeaderResult]) -> list[str]:
        """Record header results of one chord. Return the ids of those that would complete it, without recording them."""
        keys = self._keys(parts[0].group_id)
        ttl_s = _seconds(parts[0].expires_s)
        refused: list[bytes] = []

        for some in batched(parts, _PARTS_PER_SCRIPT):
            # The server's msgpack has no binary type, so the entries are separate arguments.
            names = msgspec.msgpack.encode(([part.task_id for part in some], [_score(part.index) for part in some]))
            args: list[Argument] = [
                names,
                int(self._layout.ordered_chords),
                ttl_s,
                keys.saved + _COMPLETED_BY,
                *[part.entry for part in some],
            ]
            refused += self._connection.shared.eval_write(script("chord_add_results"), keys, args)
        return [task_id.decode() for task_id in refused]

    def seal(self, group_id: str, task_ids: Collection[str], dry_run: bool = False) -> bool:
        """Keep these tasks from completing a chord again, and return whether it has completed for good."""
        keys = self._keys(group_id)
        markers = [keys.saved + _COMPLETED_BY + task_id for task_id in task_ids]
        commands: list[Command] = [("EXISTS", keys.dispatch, *markers)]
        if markers and not dry_run:
            commands.append(("DEL", *markers, *(keys.saved + _RESULTS + task_id for task_id in task_ids)))
        found_count, *_ = run_repeatable(self._connection.shared, commands, is_write=not dry_run)
        return bool(found_count)

    def progress(self, group_id: str) -> Progress | None:
        """Return how many header tasks of an open or failed chord are counted."""
        keys = self._keys(group_id)
        reply = self._connection.shared.eval(script("chord_progress"), keys, [])
        return Progress(*reply) if reply else None

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        keys = self._keys(group_id)
        members = [f"{task_id}:{_score(index)}" for task_id, index in tasks.items()]
        shared = self._connection.shared
        evaluate = shared.eval if dry_run else shared.eval_write
        reply = evaluate(script("chord_withdraw"), keys, [int(dry_run), int(REOPENED_CHORD_TTL_S), *members])
        if not reply:
            return None

        total, has_failed, states = reply
        found = [*zip(tasks, states, strict=True)]
        failed = frozenset(task_id for task_id, state in found if state == _COUNTED_AS_FAILURE)
        final = frozenset(task_id for task_id, state in found if state == _COUNTED_OTHERWISE)
        return ChordFailures(total, bool(has_failed), failed, final)

    # ---------------------------------------------------------------- reading for a migration

    def read_stored(self, name: str) -> StoredChord | None:
        """Return a whole chord, given the name of one of its keys without the prefix of groups.

        A migration scans the keys and passes each of them, but must get each chord only once. So only one key of a
        chord gives a result: ``ID.celeriac:1:results:TASK_ID`` if its entries have been moved there, and else ``ID.s``.
        """
        group_id, is_complete, completed_by = name.partition(_RESULTS)
        if is_complete:
            return self._read_completed(group_id, completed_by)
        return self._read_open(name.removesuffix(".s")) if name.endswith(".s") else None

    def _read_completed(self, group_id: str, completed_by: str) -> StoredChord:
        """Return a chord of which only the entries and the saved group are left."""
        key = self._layout.group_key(group_id) + _RESULTS + completed_by
        results = self._read_results(group_id, key, members=[], failures={}, keep_s=0)
        # The ids of the tasks are gone, except that of the one that has completed the chord. No other task can get the
        # entries again, so it does not matter which entry has that id.
        results[-1:] = [replace(part, task_id=completed_by) for part in results[-1:]]
        results = [replace(part, index=index) for index, part in enumerate(results)]
        return StoredChord(self._read_header(group_id, key, len(results)), [], results, completed_by)

    def _read_open(self, group_id: str) -> StoredChord | None:
        """Return a chord that still waits for results or is resumable, or None if it has ended meanwhile."""
        keys = self._keys(group_id)
        reads: list[Command] = [
            ("MGET", keys.size, keys.extra, keys.dispatch, f"{keys.failures}-keep"),
            ("SMEMBERS", keys.counted),
            ("SMEMBERS", keys.saved + _ADDED),
            ("HGETALL", keys.failures),
        ]
        (size, extra, dispatch, keep_s), members, added, fields = run_repeatable(self._connection.shared, reads)
        if size is None or dispatch == b"done":
            return None

        failures = dict(zip(fields[::2], fields[1::2], strict=True))
        # In a resumable chord, this further field of the hash names the member that has completed the chord.
        completed_by = failures.pop(b"completed_by", None)
        # `extra` is the sum of the tasks in `added`, one if the chord is resumable, and the tasks that Celery has
        # added. Celery does not record their ids, so they become part of the header's size.
        unnamed = int(extra or 0) - len(added) - (completed_by is not None)
        return StoredChord(
            header=self._read_header(group_id, keys.size, int(size) + unnamed),
            added_ids=sorted(task_id.decode() for task_id in added),
            results=self._read_results(group_id, keys.results, members, failures, float(keep_s or KEEP_S_DEFAULT)),
            completed_by=None if completed_by is None else completed_by.decode().rpartition(":")[0],
        )

    def _read_header(self, group_id: str, expiring_key: str, size: int) -> ChordHeader:
        reads = [("GET", self._layout.group_key(group_id)), ("TTL", expiring_key)]
        saved, left_s = run_repeatable(self._connection.shared, reads)
        return ChordHeader(group_id, size, saved or b"", None if left_s == -1 else max(left_s, 1))

    def _read_results(
        self, group_id: str, key: str, members: Sequence[bytes], failures: Mapping[bytes, bytes], keep_s: float
    ) -> list[HeaderResult]:
        """Return the results that are stored in `key`, each with the id of its task.

        `key` has the entries without their tasks, and `members` has the tasks without their entries. For a failure,
        `failures` says which belong together. Any other entry is matched with a member that has the same score, so two
        successes of equal score may get each other's id. That does no harm, because a success is never withdrawn.
        """
        shared = self._connection.shared
        is_ordered = shared.call("TYPE", key) == b"zset"
        if is_ordered:
            reply = shared.call("ZRANGE", key, 0, -1, "WITHSCORES")
            scored = list(zip(reply[::2], map(float, reply[1::2]), strict=True))
        else:
            scored = [(entry, math.inf) for entry in shared.call("LRANGE", key, 0, -1)]

        results = [_result_of(group_id, member, entry, keep_s) for member, entry in sorted(failures.items())]
        failed = set(failures.values())

        by_score = defaultdict[float, list[bytes]](list)
        for member in sorted(set(members).difference(failures), reverse=True):
            by_score[float(member.rpartition(b":")[2]) if is_ordered else math.inf].append(member)

        for number, (entry, score) in enumerate(scored):
            if entry not in failed:
                # Older releases of Celery record no members.
                member = by_score[score].pop() if by_score[score] else b"unknown-%d:%f" % (number, score)
                results.append(_result_of(group_id, member, entry, keep_s=None))
        return results


def _result_of(group_id: str, member: bytes, entry: bytes, keep_s: float | None) -> HeaderResult:
    task_id, _, score = member.decode().rpartition(":")
    index = None if math.isinf(float(score)) else int(float(score))
    return stored_result(group_id, task_id, index, entry, keep_s)


def _score(index: int | None) -> str:
    return "+inf" if index is None else str(index)


def _seconds(expires_s: float | None) -> int:
    """Convert a lifetime to whole seconds for the scripts. None (no expiry) becomes 0."""
    return 0 if expires_s is None else max(1, int(min(expires_s, _TTL_S_MAX)))

"""Counting of chord header results in Celery's Redis keys, so that both kinds of worker can share a chord.

The last header task moves the results to a Celeriac key, so that a repeated run of that task gets them again. For
Celery the chord is then marked as dispatched, just as if it had done that itself. A chord that has failed stays in
Celery's keys, so that any worker can count a retried task.

Each key of a chord begins with the key of its group, and most end in one of `_SUFFIXES`. A set has each counted task in
the form ``TASK_ID:SCORE``. Its *score* is its index in the header, or "+inf" if it has none, and its entry is its encoded
result. While a failed chord is resumable, its size is increased by one, so that no worker completes it again
(`celeriac.adapters.base.chords`).
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence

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
_SUFFIXES = (".j", ".t", ".s", ".d", ".c", "", ".celeriac:1:failures")
"""The endings of the keys of a chord.

In order, the keys hold the entries, the number that is added to the size, the size, the counted members, the dispatch
state, the saved group, and the entries of failures by member. The worker that completes the chord sets the dispatch
state, which is "done" once that worker has taken the results.
"""
_FAILED_CHORDS = ("celeriac:1:failed-chords", "celeriac:1:failed-chord-bytes")
_RESULTS = ".celeriac:1:results:"
_COMPLETED_BY = ".celeriac:1:completed-by:"
_ADDED = ".celeriac:1:added-tasks"
CHORD_KEY = re.compile(r"\.[jtsdc]$|\.celeriac:1:")
"""Tells the other keys of a chord from its saved group."""
# The states of a member in the reply of ``chord_withdraw.lua``.
_COUNTED_AS_FAILURE = 1
_COUNTED_OTHERWISE = 2


class RedisChordStore(ChordStore):
    """The `ChordStore` operations over a shared connection."""

    counts_in_batches = True
    is_resumable = True
    reports_progress = True

    def __init__(self, connection: BackendConnection, layout: RecordLayout) -> None:
        self._connection = connection
        self._layout = layout
        self._failed_keys = [layout.prefix + name for name in _FAILED_CHORDS]

    def _keys(self, base: str) -> list[str]:
        """Return the keys that ``chord_failures.lua`` describes."""
        return [base + end for end in _SUFFIXES] + self._failed_keys

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Store the group and size of each header as a Celery client does, so that Celery workers can count too."""
        commands: list[Command] = []
        for header in headers:
            base = self._layout.group_key(header.group_id)
            expiry = _expiry_arguments(header.expires_s)
            if header.saved:
                commands.append(set_command(base, header.saved, *expiry))
            commands.append(set_command(f"{base}.s", b"%d" % header.size, *expiry))
        if commands:
            run_repeatable(self._connection.shared, commands, is_write=True)

    def add_header_task(self, group_id: str, task_id: str, expires_s: float | None) -> None:
        """Increase a chord's size by one task. Idempotent per task."""
        base = self._layout.group_key(group_id)
        keys = [f"{base}.t", base + _ADDED]
        self._connection.shared.eval_write(
            script("chord_add_task"), keys, [task_id, _seconds(expires_s), int(COMPLETED_CHORD_TTL_S)]
        )

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Record one header result. Return all results if it completed the chord, otherwise None."""
        base = self._layout.group_key(part.group_id)
        score = _score(part.index)
        keys = [*self._keys(base), base + _RESULTS + part.task_id, base + _COMPLETED_BY + part.task_id]
        ttl_s = _seconds(part.expires_s)
        limits = part.limits or FailureLimits()
        args: list[Argument] = [
            # The member that counts this task, such as "7c9e6679-7425-40de-944b-e07fc1f90ae7:3".
            f"{part.task_id}:{score}",
            part.entry,
            int(self._layout.ordered_chords),
            score,
            ttl_s,
            milliseconds(results_ttl_s(part.expires_s)),
            int(COMPLETED_CHORD_TTL_S),
            keep_s_of(part) if part.is_failure else "",
            limits.count_max,
            limits.bytes_max,
        ]

        status, *rest = self._connection.shared.eval_write(script("chord_add_result"), keys, args)
        # The status is 0 while results are missing, and -1 if another task has taken them.
        if status != 1:
            return None

        entries, *others = rest
        return CompletedHeader(tuple(entries), *others)

    def add_results(self, parts: Sequence[HeaderResult]) -> list[str]:
        """Record header results of one chord. Return the ids of those that would complete it, without recording them."""
        base = self._layout.group_key(parts[0].group_id)
        keys = self._keys(base)
        ttl_s = _seconds(parts[0].expires_s)
        refused: list[bytes] = []

        for some in batched(parts, _PARTS_PER_SCRIPT):
            # The server's msgpack has no binary type, so the entries are separate arguments.
            names = msgspec.msgpack.encode(([part.task_id for part in some], [_score(part.index) for part in some]))
            args: list[Argument] = [
                names,
                int(self._layout.ordered_chords),
                ttl_s,
                base + _COMPLETED_BY,
                *[part.entry for part in some],
            ]
            refused += self._connection.shared.eval_write(script("chord_add_results"), keys, args)
        return [task_id.decode() for task_id in refused]

    def progress(self, group_id: str) -> Progress | None:
        """Return how many header tasks of an open or failed chord are counted."""
        keys = self._keys(self._layout.group_key(group_id))
        reply = self._connection.shared.eval(script("chord_progress"), keys, [])
        return Progress(*reply) if reply else None

    def withdraw_failures(
        self, group_id: str, tasks: Mapping[str, int | None], dry_run: bool = False
    ) -> ChordFailures | None:
        """Make a chord wait again for these failed tasks, and return its earlier state."""
        keys = self._keys(self._layout.group_key(group_id))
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

    def read_stored(self, name: str) -> StoredChord | None:
        """Return a whole chord for a migration, given the name of one of its keys without the prefix of groups.

        The caller passes all such keys, and only one of each chord gives a result. That is ``ID.s`` for an open or
        failed chord, and ``ID.celeriac:1:results:TASK_ID`` for a chord that this task has completed.
        """
        group_id, is_complete, completed_by = name.partition(_RESULTS)
        if is_complete:
            key = self._layout.group_key(name)
            results = self._read_results(group_id, key, [], {}, keep_s=0)
            # Only the id of the last task is known, and no other matters any more.
            results[-1:] = [replace(part, task_id=completed_by) for part in results[-1:]]
            results = [replace(part, index=index) for index, part in enumerate(results)]
            return StoredChord(self._read_header(group_id, key, len(results)), [], results, completed_by)
        return self._read_open(name.removesuffix(".s")) if name.endswith(".s") else None

    def _read_open(self, group_id: str) -> StoredChord | None:
        base = self._layout.group_key(group_id)
        results_key, extra_key, size_key, counted_key, dispatch_key, _, failures_key, *_ = self._keys(base)
        reads: list[Command] = [
            ("MGET", size_key, extra_key, dispatch_key, f"{failures_key}-keep"),
            ("SMEMBERS", counted_key),
            ("SMEMBERS", base + _ADDED),
            ("HGETALL", failures_key),
        ]
        (size, extra, dispatch, keep_s), members, added, fields = run_repeatable(self._connection.shared, reads)
        if size is None or dispatch == b"done":
            return None

        failures = dict(zip(fields[::2], fields[1::2], strict=True))
        # In a resumable chord, this further field of the hash names the member that has completed the chord.
        completed_by = failures.pop(b"completed_by", None)
        # `extra` is the sum of the tasks in `added`, one if the chord is resumable, and the tasks that Celery has added
        # without their ids.
        unnamed = int(extra or 0) - len(added) - (completed_by is not None)
        return StoredChord(
            header=self._read_header(group_id, size_key, int(size) + unnamed),
            added_ids=sorted(task_id.decode() for task_id in added),
            results=self._read_results(group_id, results_key, members, failures, float(keep_s or KEEP_S_DEFAULT)),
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

        Only failures are stored by member. Any other entry is matched with a member that has the same score, so two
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
        by_score = defaultdict[float, list[bytes]](list)
        for member in sorted(set(members).difference(failures), reverse=True):
            by_score[float(member.rpartition(b":")[2]) if is_ordered else math.inf].append(member)
        failed = set(failures.values())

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


def _expiry_arguments(expires_s: float | None) -> tuple[Argument, ...]:
    return () if expires_s is None else ("EX", _seconds(expires_s))

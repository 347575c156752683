"""Dead and parked letters on Redis. ``dead_letters.lua`` describes their storage.

Each letter is stored under a number. Dead letters and failures are also in an index, which groups them by task and
error, and orders them by their positions (`celeriac.adapters.base.failures`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.message import Bury, DeadLetter
from celeriac._core.model.states import SUCCESS
from celeriac._core.model.stores.failures import GROUPS_MAX
from celeriac._core.runtime.batches import batched
from celeriac._core.wire.envelope import decode_envelope
from celeriac._core.wire.result_formats import JSON_ONLY, ResultFormats
from celeriac.adapters.base import failures as base
from celeriac.adapters.base.records import record_of
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.ranges import iter_fields

# Maximum ids or names per script call, so that the server is never blocked for long.
IDS_MAX = 256
_EXPIRE_MAX = 256
# Short, because workers query parked tasks on the thread that renews their lease.
_PARKED_QUERY_S = 2.0

Removal = Literal["revive", "drop", "cancelled"]
"""Requeue letters, delete them, or requeue only the parked ones so that a worker ends their cancelled tasks."""

_decode_header = msgspec.json.Decoder(tuple[Any, ...]).decode


class LetterMetadata(Struct, frozen=True, array_like=True):
    """What the index holds about a letter."""

    group: str
    failed: int
    size_bytes: int
    queue: str
    task_id: str
    task: str
    error: str
    position: str


_decode_metadata = msgspec.json.Decoder(LetterMetadata).decode


class IndexArguments(Struct, frozen=True, gc=False):
    """What ``dead_letters.lua`` needs to add a letter to the index."""

    group: str
    mixed_group: str
    """The group instead of `group`, if that is new and there are already `groups_max`."""
    groups_max: int
    is_failure: bool
    extra_bytes: int
    """What the letter counts for in addition to its envelope."""
    error: str


class FailureKeys(Struct, frozen=True):
    """The location of the task results. Reviving a letter deletes the result of its task, unless that is a SUCCESS."""

    prefix: bytes | str
    """The key prefix of result records."""
    db: int
    """Their database."""
    formats: ResultFormats = JSON_ONLY


class RedisDeadLetters:
    """Lists, revives and drops dead letters. Thread-safe."""

    def __init__(self, shared: SharedRedisConnection, keys: RedisKeys, failures: FailureKeys | None = None) -> None:
        self._shared = shared
        self._keys = keys
        self._failures = failures

    def list_newest(self, queues: Sequence[str], limit: int) -> list[DeadLetter]:
        """Return up to `limit` dead and parked letters of these queues, newest first."""
        if limit <= 0 or not queues:
            return []
        own_prefix = self._keys.own_prefix
        sets = [f"{own_prefix}{kind}:{queue}" for queue in queues for kind in ("dead", "parked")]
        numbered: list[tuple[float, bytes]] = []
        for response in self._shared.call_many([("ZREVRANGE", name, 0, limit - 1, "WITHSCORES") for name in sets]):
            numbered += [(float(at), number) for number, at in zip(response[::2], response[1::2], strict=True)]
        numbered.sort(reverse=True)
        del numbered[limit:]
        return list(filter(None, read_letters(self._shared, own_prefix, numbered)))

    def parked_tasks(self) -> set[str]:
        """Return the names of the tasks that have parked messages."""
        bound_s = min(_PARKED_QUERY_S, self._shared.address.timeout_s)
        return set(self._shared.names_in(f"{self._keys.own_prefix}parked-tasks", bound_s))

    def remove_expired(self, keep_s: float) -> int:
        """Delete a batch of dead letters older than `keep_s` seconds and return their number."""
        return int(self._shared.eval(script("expire_dead_letters"), [self._keys.own_prefix], [keep_s, _EXPIRE_MAX]))

    def remove(
        self, what: Removal, ids: Sequence[str], tasks: Sequence[str] = (), until_at: float | None = None
    ) -> int:
        """Remove the letters with these task ids, and the parked ones with these task names. Return their number."""
        until = "" if until_at is None else str(base.position_at(until_at))
        selections = [(some, list[str]()) for some in batched(ids, IDS_MAX)]
        selections += [([], some) for some in batched(tasks, IDS_MAX)]
        total = 0
        for some_ids, some_tasks in selections:
            moved = 1
            more = 1
            while more and moved:  # if nothing moved, another process is handling them
                moved, more = self._remove_batch(what, some_ids, some_tasks, until)
                total += moved
        return total

    def _remove_batch(self, what: Removal, ids: Sequence[str], tasks: Sequence[str], until: str) -> tuple[int, int]:
        keys = self._keys
        failures = self._failures
        broker_db = self._shared.address.db
        result_prefix = "" if failures is None else failures.prefix
        result_db = broker_db if failures is None else failures.db

        moved, more, *unsure = self._shared.eval_write(
            script("remove_dead_letters"),
            [keys.own_prefix, keys.prefix],
            [what, keys.sep, result_prefix, result_db, broker_db, until, len(ids), *ids, *tasks],
        )

        # The script returns the keys and values of the results whose state it cannot read. Each is decoded here, and
        # deleted unless it is a SUCCESS or has changed since.
        for key, value in zip(unsure[::2], unsure[1::2], strict=True):
            if failures is not None and record_of("", value, failures.formats).state != SUCCESS:
                self._shared.eval_write(script("delete_if_equal"), [key], [value, result_db, broker_db])
        return int(moved), int(more)


def index_arguments(task: str, verdict: Bury) -> IndexArguments | None:
    """Return what the index needs about a buried message of `task`, or None for a parked one, which is not indexed."""
    if verdict.parked:
        return None
    return IndexArguments(
        group=base.group_id(task, verdict),
        mixed_group=base.MIXED_GROUPS[verdict.failed],
        groups_max=GROUPS_MAX,
        is_failure=verdict.failed,
        extra_bytes=base.size_of(0, verdict),
        error=base.encode_error(verdict).decode(),
    )


def parse_metadata(text: bytes | None) -> LetterMetadata | None:
    """Decode stored metadata. Return None if there is none or it is malformed."""
    try:
        return _decode_metadata(text.decode("utf-8", "replace")) if text else None
    except ValueError:
        return None


def read_letters(
    shared: SharedRedisConnection, own_prefix: str, numbered: Sequence[tuple[float, bytes]]
) -> list[DeadLetter | None]:
    """Read letters, and return None for each that is gone.

    `numbered` has pairs of a time of burial and a letter's number. The time is used if the letter is not in the index.
    """
    found: list[DeadLetter | None] = []
    for some in batched(numbered, IDS_MAX):
        numbers = [number for _, number in some]
        # The metadata first: a letter that is removed in between is then missing, instead of lacking its metadata.
        all_metadata = shared.call("HMGET", f"{own_prefix}index:metadata", *numbers)
        texts = iter_fields(shared, f"{own_prefix}dead-letters", numbers)

        for (at, _), indexed, text in zip(some, all_metadata, texts, strict=True):
            letter = None if text is None else parse_dead_letter(text, at)
            if letter is not None and (metadata := parse_metadata(indexed)):
                error = base.decode_error(metadata.error.encode())
                letter = replace(
                    letter, buried_at=int(metadata.position) / 1e6, error=error, failed=bool(metadata.failed)
                )
            found.append(letter)
    return found


def parse_dead_letter(text: bytes, buried_at: float) -> DeadLetter:
    """Decode a stored dead letter."""
    # The envelope follows a line of JSON: [queue, level, task id, task, reason, parked, deliveries, crashes].
    head, _, raw = text.partition(b"\n")
    try:
        queue, _, _, _, reason, parked, _, crashes = _decode_header(head.decode("utf-8", "replace"))
        crashes = int(crashes)
    except (ValueError, TypeError):
        queue = ""
        reason = "this dead letter is malformed and cannot be revived"
        parked = False
        crashes = 0
    return DeadLetter(decode_envelope(raw, str(queue)).message, str(reason), buried_at, crashes, bool(parked))

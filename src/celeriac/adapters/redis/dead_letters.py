"""Dead and parked letters on Redis. ``dead_letters.lua`` describes their storage."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import Struct

from celeriac.adapters.base.records import record_of
from celeriac.adapters.redis.client.errors import check_replies
from celeriac.adapters.redis.client.scripts import script
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.model.message import DeadLetter
from celeriac.model.states import SUCCESS
from celeriac.runtime.batches import batched
from celeriac.wire.envelope import decode_envelope
from celeriac.wire.result_formats import JSON_ONLY, ResultFormats

# Maximum ids or names per script call, so that the server is never blocked for long.
_IDS_MAX = 256
_EXPIRE_MAX = 256
# Short, because workers query parked tasks on the thread that renews their lease.
_PARKED_QUERY_S = 2.0

_decode_header = msgspec.json.Decoder(tuple[Any, ...]).decode


class FailureKeys(Struct, frozen=True):
    """The location of the failure records that are deleted when a dead letter is revived."""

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
        replies = self._shared.run([("ZREVRANGE", name, 0, limit - 1, "WITHSCORES") for name in sets])
        for response in check_replies(replies):
            numbered += [(float(at), number) for number, at in zip(response[::2], response[1::2], strict=True)]
        numbered.sort(reverse=True)
        del numbered[limit:]
        found: list[DeadLetter] = []
        for some in batched(numbered, _IDS_MAX):
            texts = self._shared.call("HMGET", f"{self._keys.own_prefix}letters", *[number for _, number in some])
            # Skip dead letters that were removed in the meantime.
            found += [
                parse_dead_letter(text, at) for (at, _), text in zip(some, texts, strict=True) if text is not None
            ]
        return found

    def revive(self, ids: Sequence[str], parked_tasks: Sequence[str] = ()) -> int:
        """Requeue dead letters at the front, clearing crash counts and failure records. Return their number."""
        if parked_tasks:
            # Workers call this often with all their task names, and usually nothing is parked.
            bound_s = min(_PARKED_QUERY_S, self._shared.address.timeout_s)
            response = self._shared.call("SMEMBERS", f"{self._keys.own_prefix}parked-tasks", timeout_s=bound_s)
            parked = {name.decode("utf-8", "replace") for name in response}
            parked_tasks = [name for name in parked_tasks if name in parked]
        return self._remove("revive", ids, parked_tasks)

    def drop(self, ids: Sequence[str]) -> int:
        """Delete dead letters permanently and return their number."""
        return self._remove("drop", ids)

    def end_cancelled(self, ids: Sequence[str]) -> int:
        """Requeue the parked letters of cancelled tasks, so that a worker ends them. Return their number."""
        return self._remove("cancelled", ids)

    def remove_expired(self, keep_s: float) -> int:
        """Delete a batch of dead letters older than `keep_s` seconds and return their number."""
        return int(self._shared.eval(script("expire_dead_letters"), [self._keys.own_prefix], [keep_s, _EXPIRE_MAX]))

    def _remove(self, what: str, ids: Sequence[str], tasks: Sequence[str] = ()) -> int:
        selections = [(some, list[str]()) for some in batched(ids, _IDS_MAX)]
        selections += [([], some) for some in batched(tasks, _IDS_MAX)]
        total = 0
        for some_ids, some_tasks in selections:
            moved = more = 1
            while more and moved:  # if nothing moved, another process is handling them
                moved, more = self._remove_batch(what, some_ids, some_tasks)
                total += moved
        return total

    def _remove_batch(self, what: str, ids: Sequence[str], tasks: Sequence[str]) -> tuple[int, int]:
        failures, db = self._failures, self._shared.address.db
        where = ("", db, db) if failures is None else (failures.prefix, failures.db, db)
        keys = self._keys
        moved, more, *unsure = self._shared.eval(
            script("remove_dead_letters"),
            [keys.own_prefix, keys.prefix],
            [what, keys.sep, *where, len(ids), *ids, *tasks],
        )
        for key, value in zip(unsure[::2], unsure[1::2], strict=True):
            if failures is not None and record_of("", value, failures.formats).state != SUCCESS:
                self._shared.eval(script("delete_if_equal"), [key], [value, *where[1:]])
        return int(moved), int(more)


def parse_dead_letter(text: bytes, buried_at: float) -> DeadLetter:
    """Decode a stored dead letter."""
    head, _, raw = text.partition(b"\n")
    try:
        queue, _, _, _, reason, parked, _, crashes = _decode_header(head.decode("utf-8", "replace"))
        crashes = int(crashes)
    except (ValueError, TypeError):
        queue, reason, parked, crashes = "", "this dead letter is malformed and cannot be revived", False, 0
    return DeadLetter(decode_envelope(raw, str(queue)).message, str(reason), buried_at, crashes, bool(parked))

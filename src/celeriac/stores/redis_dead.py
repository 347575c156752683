"""Dead and parked letters on Redis: how they are kept is told in ``redis_lua/letters.lua``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec import Struct

from celeriac.model.message import DeadLetter
from celeriac.model.states import SUCCESS
from celeriac.stores.record_values import record_of
from celeriac.stores.redis_errors import ServerError, fault
from celeriac.stores.redis_keys import Keys
from celeriac.stores.redis_line import Line
from celeriac.stores.redis_scripts import script
from celeriac.wire.envelope import decode_envelope
from celeriac.wire.result_formats import JSON_ONLY, ResultFormats

# So many ids or names go into one run of a script, so that the server is never busy for long.
_IDS_MAX = 256
_OVER_MAX = 256
# Workers ask what is parked on the thread that renews their lease.
_ASK_S = 2.0

_decode_header = msgspec.json.Decoder(tuple[Any, ...]).decode


class FailureKeys(Struct, frozen=True):
    """Where the records of failures are that a revival deletes."""

    prefix: bytes | str
    """The beginning of the keys of records."""
    db: int
    """Their database."""
    formats: ResultFormats = JSON_ONLY


class DeadLetters:
    """Lists, revives and drops them. Any thread."""

    def __init__(self, line: Line, keys: Keys, failures: FailureKeys | None = None) -> None:
        self._line = line
        self._keys = keys
        self._failures = failures

    def listed(self, queues: Sequence[str], limit: int) -> list[DeadLetter]:
        """The letters of these queues, newest first."""
        if limit <= 0 or not queues:
            return []
        ours = self._keys.ours
        sets = [f"{ours}{kind}:{queue}" for queue in queues for kind in ("dead", "parked")]
        numbered: list[tuple[float, bytes]] = []
        replies = self._line.run([("ZREVRANGE", name, 0, limit - 1, "WITHSCORES") for name in sets])
        for reply in replies:
            told = _told(reply)
            numbered += [(float(at), number) for number, at in zip(told[::2], told[1::2], strict=True)]
        numbered.sort(reverse=True)
        del numbered[limit:]
        found: list[DeadLetter] = []
        for first in range(0, len(numbered), _IDS_MAX):
            some = numbered[first : first + _IDS_MAX]
            texts = self._line.call("HMGET", f"{self._keys.ours}letters", *[number for _, number in some])
            # A letter that went meanwhile is none any more.
            found += [letter_of(text, at) for (at, _), text in zip(some, texts, strict=True) if text is not None]
        return found

    def revive(self, ids: Sequence[str], parked_tasks: Sequence[str] = ()) -> int:
        """Put letters back on their queues, in front, crashes and failure forgotten; how many."""
        if parked_tasks:
            # Workers ask often, for all tasks they know, and nearly always nothing is parked.
            bound_s = min(_ASK_S, self._line.address.timeout_s)
            told = self._line.call("SMEMBERS", f"{self._keys.ours}parked-tasks", timeout_s=bound_s)
            parked = {name.decode("utf-8", "replace") for name in told}
            parked_tasks = [name for name in parked_tasks if name in parked]
        return self._out("revive", ids, parked_tasks)

    def drop(self, ids: Sequence[str]) -> int:
        """Delete letters for good; how many."""
        return self._out("drop", ids)

    def end_cancelled(self, ids: Sequence[str]) -> int:
        """Put those letters back that are parked, to be ended; how many."""
        return self._out("cancelled", ids)

    def remove_over(self, keep_s: float) -> int:
        """Delete a batch of those that have been kept for longer than that; how many."""
        return int(self._line.eval(script("letters_over"), [self._keys.ours], [keep_s, _OVER_MAX]))

    def _out(self, what: str, ids: Sequence[str], tasks: Sequence[str] = ()) -> int:
        total = 0
        for first in range(0, len(ids), _IDS_MAX):
            moved = more = 1
            while more and moved:
                moved, more = self._out_some(what, ids[first : first + _IDS_MAX], ())
                total += moved
        for first in range(0, len(tasks), _IDS_MAX):
            more = 1
            while more:
                moved, more = self._out_some(what, (), tasks[first : first + _IDS_MAX])
                total += moved
                # Where nothing moves, another one is faster.
                more = more and moved
        return total

    def _out_some(self, what: str, ids: Sequence[str], tasks: Sequence[str]) -> tuple[int, int]:
        failures, db = self._failures, self._line.address.db
        where = ("", db, db) if failures is None else (failures.prefix, failures.db, db)
        keys = self._keys
        moved, more, *unsure = self._line.eval(
            script("letters_out"), [keys.ours, keys.prefix], [what, keys.sep, *where, len(ids), *ids, *tasks]
        )
        for key, value in zip(unsure[::2], unsure[1::2], strict=True):
            if failures is not None and record_of("", value, failures.formats).state != SUCCESS:
                self._line.eval(script("give_up"), [key], [value, *where[1:]])
        return int(moved), int(more)


def letter_of(text: bytes, buried_at: float) -> DeadLetter:
    """A letter as it is kept."""
    head, _, raw = text.partition(b"\n")
    try:
        queue, _, _, _, reason, parked, _, crashes = _decode_header(head.decode("utf-8", "replace"))
        crashes = int(crashes)
    except (ValueError, TypeError):
        queue, reason, parked, crashes = "", "this letter is none of ours, and cannot be revived", False, 0
    return DeadLetter(decode_envelope(raw, str(queue)).message, str(reason), buried_at, crashes, bool(parked))


def _told(reply: Any) -> Any:
    if type(reply) is ServerError:
        raise fault(reply)
    return reply

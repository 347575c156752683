"""What a step of a holder says to the server, and what the server answers: one script, one round trip.

The scripts are in ``redis_lua/``; the names that are the same for every call of a process stand in front of their text.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha1
from typing import Any, NamedTuple

import msgspec

from celeriac.model.states import SUCCESS
from celeriac.stores.faults import StoreRejected
from celeriac.stores.record_values import record_of
from celeriac.stores.redis_keys import Keys
from celeriac.stores.redis_scripts import Script, script, script_of
from celeriac.stores.redis_strange import tell_strange
from celeriac.wire.result_formats import ResultFormats

_encode = msgspec.msgpack.Encoder().encode
LOST = b"lost"
"""The holder is not known any more: others have taken back what it had."""
SHORT = b"short"
"""The longer lease of an idle holder was not given: it has claimed something a moment ago."""


class Held(NamedTuple):
    """What this process knows of a claim of its own."""

    tag: str
    attempt: int
    step: int
    queue: str
    id: str
    task: str
    crashes: int
    history: int
    scored_at: float
    """Monotonic time of its place in Celery's index."""


class Inbox(NamedTuple):
    """Of a waiting connection."""

    step: int
    queue: str


class Batch:
    """What one step settles, as the script takes it. Positions begin with 1; 0 stands for no receipt."""

    __slots__ = ("follow_ups", "looked", "others", "parked", "queues", "records", "seen", "tags", "unwanted", "words")

    def __init__(self, looked: dict[bytes, list[str]] | None = None) -> None:
        self.looked: dict[bytes, list[str]] = {} if looked is None else looked
        """By key, the SHA-1 of each value there that may be replaced; empty if the key holds a SUCCESS."""
        """By key the SHA-1 of a compressed record that gives way; nothing for a SUCCESS, which stays."""
        self.tags: list[str] = []
        self.others: list[tuple[Any, ...]] = []
        self.records: list[Any] = []
        self.follow_ups: list[Any] = []
        self.queues: set[str] = set()
        """Of what follows."""
        self.words: list[tuple[str, bytes]] = []
        """To be said when all is done: see `Exchanges`."""
        self.seen: dict[str, int] = {}
        """The same digests for the script, as a set."""
        self.unwanted: Sequence[int | str] = ()
        self.parked: Sequence[str] = ()
        """Keys of what goes back unseen, and tags of what is put away: with this step, and no other."""

    def add_record(self, position: int, key: bytes, value: bytes, expires_ms: int) -> None:
        """One more, unless a SUCCESS is known to stand in its place."""
        if self.looked and (seen := self.looked.get(key)) is not None:
            if not seen:
                return
            self.seen.update(dict.fromkeys(seen, 1))
        self.records += (position, key, value, expires_ms)

    def look_into(self, unsure: Sequence[Any], formats: ResultFormats) -> None:
        """Decode the stored records whose state the script could not read, and note which may be replaced."""
        keys, values = self.records[1::4], self.records[2::4]
        stored = {keys[at]: old for at, old in zip(unsure[::2], unsure[1::2], strict=True)}
        # The script also meets this batch's own records, when several of them go to one key.
        own = [(key, value) for key, value in zip(keys, values, strict=True) if key in stored]
        for key, old in stored.items():
            self.looked[key] = _digest_unless_success(old, formats)
        for key, value in own:
            if self.looked[key]:
                self.looked[key] += _digest_unless_success(value, formats)


def _digest_unless_success(value: bytes, formats: ResultFormats) -> list[str]:
    return [] if record_of("", value, formats).state == SUCCESS else [sha1(value, usedforsecurity=False).hexdigest()]


EMPTY = Batch()


class Wish(NamedTuple):
    """What a step is to claim."""

    queues: Sequence[str]
    limit: int
    inbox: Inbox | None = None


NO_WISH = Wish((), 0)


class Answer(NamedTuple):
    """What a step did."""

    first_key: int
    """The key before that of the first envelope."""
    stale: Sequence[int]
    runs: Sequence[int]
    """Step, place in the queues and count, again and again: whose the envelopes are."""
    envelopes: Sequence[bytes]
    cancelled: Sequence[int]
    unsure: Sequence[Any]
    """Place of a record and the compressed one that stands there, again and again: then nothing was done."""
    due: Sequence[Any]
    now: float
    strange: Sequence[bytes]
    """Keys that hold something else than they should."""


class Scripts:
    """The scripts of one store, and what is said to them.

    :param result_db: the database of the results on the same server
    """

    def __init__(self, keys: Keys, broker_db: int, result_db: int) -> None:
        names = {
            "PREFIX": _quoted(keys.prefix),
            "SEP": _quoted(keys.sep),
            "STEPS": "{" + ", ".join(map(str, keys.steps)) + "}",
            "UNACKED": _quoted(keys.unacked),
            "INDEX": _quoted(keys.unacked_index),
            "RESULT_DB": str(result_db),
            "BROKER_DB": str(broker_db),
        }
        head = "".join(f"local {name} = {value}\n" for name, value in names.items())
        self.step = _with_names("step", head)
        self.extend = _with_names("extend", head)
        self.recover = _with_names("recover", head)
        self._key = keys.nodes

    def step_command(
        self, holder: Holder, batch: Batch, wish: Wish, slot: int = 0, number: int = 0
    ) -> tuple[bytes | str | int, ...]:
        """One step of a holder on the connection `slot`, under a number of its own."""
        said = _encode(
            (
                holder.name,
                holder.joins,
                holder.lease_s,
                slot,
                number,
                batch.tags,
                batch.others,
                len(batch.records),
                batch.seen or 0,
                wish.queues,
                wish.limit,
                wish.inbox,
                holder.base,
                holder.watcher,
            )
        )
        return ("EVALSHA", self.step.sha, 1, self._key, said, *batch.records, *batch.follow_ups)

    def extend_command(
        self,
        holder: Holder,
        lease_s: float,
        tags: Sequence[str],
        renewed: Sequence[str],
        keys: Sequence[str] | None = None,
        idle_lease_s: float | None = None,
    ) -> tuple[bytes | str | int, ...]:
        """Renew a lease; with `keys`, put back what is claimed and not among them. With `idle_lease_s` it becomes so
        long, unless the holder has claimed something a moment ago: then the answer is `SHORT`."""
        said = _encode((holder.name, holder.joins, lease_s, tags, renewed, keys, idle_lease_s))
        return ("EVALSHA", self.extend.sha, 1, self._key, said)

    def recover_command(
        self, holder: Holder, slot: int, number: int, inbox: Inbox | None = None
    ) -> tuple[bytes | str | int, ...]:
        """Ask what became of a request."""
        return ("EVALSHA", self.recover.sha, 1, self._key, holder.name, slot, number, *(inbox or ()))


class Holder:
    """Who claims: one opened broker, until its lease ends.

    :param name: random, so that no two are one
    """

    __slots__ = ("base", "held", "is_joined", "lease_s", "name", "watcher")

    def __init__(self, name: str, base: int, lease_s: float, watcher: str) -> None:
        self.name = name
        self.base = base
        """Where its keys begin, then the last one that it was given: no two holders share one, and no server that has lost
        its last moments gives one again, or an old receipt would fit another claim."""
        self.lease_s = lease_s
        self.watcher = watcher
        """The name under which this process looks after the others, if it does."""
        self.is_joined = False
        """Whether the server has answered it once: from then on, not to be known there means to be lost."""
        self.held: dict[int | str, Held] = {}

    @property
    def joins(self) -> int:
        """0: it is known and holds something, 1: it holds nothing, 2: it is not known yet."""
        return 2 if not self.is_joined else 0 if self.held else 1


def answer_of(reply: Any) -> Answer:
    """The reply of a step that is not `LOST`."""
    if not isinstance(reply, list) or len(reply) != len(Answer._fields):
        raise StoreRejected(f"the script for a step answers {reply!r}; which server is this?")
    seconds, micros = reply[7]
    reply[7] = int(seconds) + int(micros) / 1e6
    if reply[8]:
        tell_strange(reply[8])
    return Answer(*reply)


@lru_cache(maxsize=64)
def _with_names(name: str, head: str) -> Script:
    return script_of(name, head + script(name).text)


def _quoted(text: str) -> str:
    """A string of Lua, whatever is in it."""
    return '"' + "".join(f"\\{byte:03d}" for byte in text.encode()) + '"'

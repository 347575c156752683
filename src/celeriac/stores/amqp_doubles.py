"""Which of two copies of one message is run, where a store of keys is there to remember it.

A message is moved by publishing a copy, and then acknowledging the original. Who dies between the two leaves both: the
original comes back, and so does the copy. So each copy says of what it is one (`Copy`), and the store has, for a message
of which copies exist, the one that was in somebody's hands last, and a token of that claim (`Claimed`). Before a copy is
made, its original is claimed, and the copy names that token as its base. Whoever gets one of them into his hands claims it,
too:

- nothing is recorded, or this very copy: it is his;
- what is recorded is of a later generation, or another copy of this one: that one is, or was, in somebody's hands;
- what is recorded is the original, under the token that the copy names: whoever made the copy has not been followed by
  another, so the copy is the one to run;
- what is recorded is the original, under another token: it came back and is in somebody's hands, so the copy is dropped.

Of a message whose outcome is not known, there is always one that will not be dropped: the one recorded, or a copy that
names its token. Where nothing is known of a base, a copy is run: twice rather than never.

Follow-ups (the next step of a chain, callbacks, a retry) are published before their parent is acknowledged, so a parent that
runs again publishes them again. Their root derives from the parent (`Doubles.lineage`) and is the same each time, which
makes them copies of one generation: the first that is claimed is run.
"""

from __future__ import annotations

import re
import uuid
from collections import defaultdict
from collections.abc import Sequence
from hashlib import sha256
from itertools import count
from typing import NamedTuple

import msgspec
from msgspec import Struct

from celeriac.model.message import Message
from celeriac.model.ports import KvAtomic
from celeriac.stores.amqp_state import StateStore
from celeriac.stores.faults import StoreUnavailable
from celeriac.wire.amqp_headers import in_one_order

_VALUE = re.compile(rb"([0-9]{1,10}):([A-Za-z0-9._-]*):([A-Za-z0-9._-]*)")
_KEEP_S = 86400.0
"""A copy that comes back later than that is run again."""
_TRIES_MAX = 8
"""Each try that fails is another's success."""
_NONCE_CHARS = 12
_LINEAGE_CHARS = 16
_TEXT = re.compile(r"([A-Za-z0-9._-]{0,32}):([0-9]{1,9}):([A-Za-z0-9._-]{0,32}):([A-Za-z0-9._-]{0,40})")


class Copy(NamedTuple):
    """What a message says of itself, in `Marks.copy`. One that says nothing is the first of its kind."""

    root: str = ""
    """What all copies of one message have in common, beside the id: two messages may be sent with one id."""
    generation: int = 0
    nonce: str = ""
    base: str = ""
    """The token under which the original was claimed when this was made, if it was."""

    def text(self) -> str:
        """As it travels."""
        return f"{self.root}:{self.generation}:{self.nonce}:{self.base}"


_FIRST = Copy()


class Claimed(NamedTuple):
    """What the store has of a message."""

    generation: int
    nonce: str
    token: str

    def value(self) -> bytes:
        """As it is stored."""
        return f"{self.generation}:{self.nonce}:{self.token}".encode("ascii")


def read_copy(text: str) -> Copy:
    """What a message says of itself; what cannot be read says nothing."""
    found = _TEXT.fullmatch(text)
    return _FIRST if found is None else Copy(found[1], int(found[2]), found[3], found[4])


def is_copy(text: str) -> bool:
    """True if the message is a copy of one that was delivered to somebody."""
    return bool(text) and read_copy(text).generation > 0


def is_to_run(recorded: Claimed | None, copy: Copy) -> bool:
    """True if this copy is the one to run, False if another one is; see the beginning of this file."""
    if recorded is None or (recorded.generation, recorded.nonce) == (copy.generation, copy.nonce):
        return True
    if recorded.generation >= copy.generation:
        return False
    # A base that is not the recorded one says that the original was taken over, if it is the original that is recorded.
    return not copy.base or copy.base == recorded.token or recorded.generation < copy.generation - 1


def first_copy() -> str:
    """For a message that is sent now."""
    return Copy(root=_nonce(), nonce="0").text()


def follow_copy(ordinal: int, lineage: str = "") -> str:
    """Return the name of a follow-up: the same root if its parent is repeated, with another nonce.

    Args:
        ordinal: How many follow-ups of this parent with the same task id come before it.
        lineage: Identifies the parent.
    """
    return Copy(root=f"{lineage}f{ordinal}", nonce=_nonce()).text()


def follow_copies(lineage: str, messages: Sequence[Message]) -> list[str]:
    """Return the names of all follow-ups of one parent."""
    ordinals: defaultdict[str, count[int]] = defaultdict(count)
    return [follow_copy(next(ordinals[message.id]), lineage) for message in messages]


def unclaimed_copy(text: str) -> str:
    """For a copy of a message that nobody claims: if a crash leaves both, both are run."""
    return _next(read_copy(text), "")


def revived_copy(text: str) -> str:
    """For a dead letter that is put back: whatever is recorded, it is to run."""
    dead = read_copy(text)
    return dead._replace(generation=dead.generation + 1, nonce=_nonce(), base="").text()


class _Names(Struct):
    """What tells one run of a task from the next one that has the same id."""

    retries: int | None = 0
    replaced_task_nesting: int | None = 0


_decode_names = msgspec.json.Decoder(_Names).decode


class Doubles:
    """Claims messages of which there may be two. Any thread.

    Without a store every message may be run. Raises what the store raises; then a message may neither be run nor copied
    yet, and stays where it is.
    """

    def __init__(self, store: StateStore | None) -> None:
        self._store = store
        self._holder = _nonce()
        self._numbers = count(1)

    def claim(self, pairs: Sequence[tuple[Message, str]]) -> list[bool]:
        """Of each message that is in our hands, and what it says of itself: whether it is ours to run. If not, another
        copy is: acknowledge this one."""
        store = self._store
        if store is None:
            return [True] * len(pairs)
        with store.asked() as kv:
            return [self._claimed(kv, _key(store, message, copy), copy) for message, copy in _read(pairs)]

    def copies(self, pairs: Sequence[tuple[Message, str]]) -> list[str | None]:
        """What copies of these messages, which are in our hands, are to say of themselves.

        None: another one has it in his hands, or had since; make no copy, and leave it as it is: if it is ours it comes
        again.
        """
        store = self._store
        if store is None:
            return [_next(copy, "") for _, copy in _read(pairs)]
        with store.asked() as kv:
            return [self._copied(kv, _key(store, message, copy), copy) for message, copy in _read(pairs)]

    def lineage(self, message: Message, text: str, *, follows: bool, is_repeat: bool) -> str:
        """Return what identifies a message as the parent of follow-ups, the same for all its runs; empty without a store.

        A message that `follows` from a task has a unique root. Any other may be sent again on purpose, or revived, and
        then its follow-ups must run again: so its first run stores a new token, which repeated runs read.
        """
        store = self._store
        if store is None:
            return ""
        copy = read_copy(text)
        key = _key(store, message, copy)
        token = b""
        if not follows:
            token = _nonce().encode("ascii")
            with store.asked() as kv:
                if not is_repeat:
                    kv.set(f"{key}:lineage", token, _KEEP_S)
                elif not kv.add_if_absent(f"{key}:lineage", token, _KEEP_S):
                    token = kv.get_many([f"{key}:lineage"])[0] or token
        return sha256(key.encode("utf-8", "surrogatepass") + token).hexdigest()[:_LINEAGE_CHARS]

    def _claimed(self, kv: KvAtomic, key: str, copy: Copy) -> bool:
        claim = self._claim(copy)
        # Mostly nothing is recorded.
        if kv.add_if_absent(key, claim.value(), _KEEP_S):
            return True
        for _ in range(_TRIES_MAX):
            value, recorded = _recorded(kv, key)
            if not is_to_run(recorded, copy):
                return False
            if kv.compare_and_set(key, value, claim.value(), _KEEP_S):
                return True
        raise _crowded(key)

    def _copied(self, kv: KvAtomic, key: str, copy: Copy) -> str | None:
        claim = self._claim(copy)
        for _ in range(_TRIES_MAX):
            value, recorded = _recorded(kv, key)
            if recorded is not None and not self._is_ours(recorded, copy):
                return None
            if kv.compare_and_set(key, value, claim.value(), _KEEP_S):
                return _next(copy, claim.token)
        raise _crowded(key)

    def _is_ours(self, recorded: Claimed, copy: Copy) -> bool:
        """True unless others have this message in their hands by now, or another copy of it."""
        if (recorded.generation, recorded.nonce) != (copy.generation, copy.nonce):
            return is_to_run(recorded, copy)
        return recorded.token.startswith(f"{self._holder}.")

    def _claim(self, copy: Copy) -> Claimed:
        return Claimed(copy.generation, copy.nonce, f"{self._holder}.{next(self._numbers)}")


def _read(pairs: Sequence[tuple[Message, str]]) -> list[tuple[Message, Copy]]:
    return [(message, read_copy(text)) for message, text in pairs]


def _crowded(key: str) -> StoreUnavailable:
    return StoreUnavailable(f"others claim the same message at the same time ({key[-80:]}); it is tried again")


def _next(copy: Copy, base: str) -> str:
    return Copy(copy.root, copy.generation + 1, _nonce(), base).text()


def _key(store: StateStore, message: Message, copy: Copy) -> str:
    try:
        names = _decode_names(message.headers or b"{}")
    except msgspec.MsgspecError:
        names = _Names()
    # Another sender's names no root: then its content tells it from another one with the same id.
    root = copy.root or sha256(in_one_order(message.headers) + message.body).hexdigest()[:_NONCE_CHARS]
    run = f"{message.id}:{names.retries or 0}:{names.replaced_task_nesting or 0}"
    return store.key("copies", f"{message.queue}:{run}:{root}")


def _recorded(kv: KvAtomic, key: str) -> tuple[bytes | None, Claimed | None]:
    """What is there, and what it says; what cannot be read is none of ours, and is written over."""
    (value,) = kv.get_many([key])
    found = None if value is None else _VALUE.fullmatch(value)
    return value, None if found is None else Claimed(int(found[1]), found[2].decode(), found[3].decode())


def _nonce() -> str:
    return uuid.uuid4().hex[:_NONCE_CHARS]

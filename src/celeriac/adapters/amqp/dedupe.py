"""Deduplication of message copies through a key-value store.

A message is moved by publishing a copy and then acknowledging the original. A crash between the two leaves both, and
both are delivered. Each copy therefore carries its ancestry (`CopyId`), and the store records the most recently claimed
copy of a message together with a token (`CopyClaim`). The original is claimed before a copy is made, and the copy names
that token as its base. A consumer that receives either one tries to claim it, and the recorded claim decides:

- No claim, or a claim on this same copy: the consumer runs it.
- A claim on a later generation, or on another copy of this generation: that one was already taken, so this one is
  dropped.
- A claim on the original with the token that the copy names: the original was not taken again, so the copy runs.
- A claim on the original with another token: the original was redelivered and taken, so the copy is dropped.

Of a message whose outcome is not known, there is always one that will not be dropped: the one recorded, or a copy that
names its token. Where nothing is known of a base, a copy is run: twice rather than never.

A sender with a store gives each message a root of its own (`original_copy`). Without one, a message that is sent again
with the same id and content cannot be told from a leftover of the first.

Follow-ups (the next step of a chain, callbacks, a retry) are published before their parent is acknowledged, so a parent that
runs again publishes them again. Their root derives from the parent (`Deduplicator.lineages`) and is the same each time, which
makes them copies of one generation: the first that is claimed is run.

While a worker goes on without its store, it can claim nothing. The copies that it makes then keep the identity of what they
replace (`_alias_of`), so these rules still hold when the store is back. If a crash leaves both, both run. Its follow-ups are
new messages, which need no claim, so they run again if their parent does.
"""

from __future__ import annotations

import re
import secrets
from collections import defaultdict
from collections.abc import Sequence
from hashlib import sha256
from itertools import count
from typing import NamedTuple

import msgspec
from msgspec import Struct

from celeriac._core.model.message import Message
from celeriac._core.model.ports import AtomicKvStore
from celeriac.adapters.amqp.messages.headers import normalize_header_order
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.base.state import StateStore

_VALUE = re.compile(rb"([0-9]{1,10}):([A-Za-z0-9._-]*):([A-Za-z0-9._-]*)")
_KEEP_S = 86400.0
"""How long a claim is kept. A duplicate that arrives later runs again."""
_TRIES_MAX = 8
"""The limit on compare-and-set attempts. Each failure means that another process succeeded."""
_NONCE_CHARS = 12
_LINEAGE_CHARS = 16
_ROOT_CHARS_MAX = 32
_TEXT = re.compile(r"([A-Za-z0-9._-]{0,32}):([0-9]{1,9}):([A-Za-z0-9._-]{0,32}):([A-Za-z0-9._-]{0,40})")


class CopyId(NamedTuple):
    """The identity of one copy of a message, carried in `DeliveryMarks.copy`. A message without one is an original."""

    root: str = ""
    """Shared by all copies of one message. Distinguishes two messages that were sent with the same task id."""
    generation: int = 0
    nonce: str = ""
    base: str = ""
    """The token under which the original was claimed when this copy was made, if any."""

    def text(self) -> str:
        """Return the wire format."""
        return f"{self.root}:{self.generation}:{self.nonce}:{self.base}"


_FIRST = CopyId()
_AFTER_ORIGINAL_ROOT = _FIRST.text()


class CopyClaim(NamedTuple):
    """The stored record of which copy of a message was claimed last."""

    generation: int
    nonce: str
    token: str

    def value(self) -> bytes:
        """Return the stored format."""
        return f"{self.generation}:{self.nonce}:{self.token}".encode("ascii")


class Parent(NamedTuple):
    """A delivery whose follow-ups are about to be published."""

    message: Message
    copy: str
    follows: bool
    """Whether it is a follow-up itself."""
    is_repeat: bool
    """Whether an earlier run may have published follow-ups."""


def parse_copy_id(text: str) -> CopyId:
    """Parse a copy id. Malformed text is treated as an original."""
    found = _TEXT.fullmatch(text)
    if found is None:
        return _FIRST
    root, generation, nonce, base = found.groups()
    return CopyId(root.partition(".")[0], int(generation), nonce, base)


def should_run(recorded: CopyClaim | None, copy: CopyId) -> bool:
    """Return whether `copy` should run, given the recorded claim. The module docstring lists the rules."""
    if recorded is None or (recorded.generation, recorded.nonce) == (copy.generation, copy.nonce):
        return True
    if recorded.generation >= copy.generation:
        return False
    # If the recorded claim is on the original, a different token means that another consumer took it over.
    return not copy.base or copy.base == recorded.token or recorded.generation < copy.generation - 1


def original_copy() -> str:
    """Return the name of a newly sent message."""
    return _nonce() + _AFTER_ORIGINAL_ROOT


def is_original_copy(text: str) -> bool:
    """Return whether a name comes from `original_copy`. Such a message has no duplicate at its first delivery."""
    return text.endswith(_AFTER_ORIGINAL_ROOT)


def follow_copy(ordinal: int, lineage: str = "") -> str:
    """Return the name of a follow-up: the same root if its parent is repeated, with another nonce.

    Args:
        ordinal: How many follow-ups of this parent with the same task id come before it.
        lineage: Identifies the parent.
    """
    return CopyId(root=f"{lineage}f{ordinal}", nonce=_nonce()).text()


def follow_copies(lineage: str, messages: Sequence[Message]) -> list[str]:
    """Return the names of all follow-ups of one parent."""
    ordinals: defaultdict[str, count[int]] = defaultdict(count)
    return [follow_copy(next(ordinals[message.id]), lineage) for message in messages]


def retry_copy(failed_at: float) -> str:
    """Return the name for the retry of a kept failure. All retries of one failure share a root, so only one runs."""
    return CopyId(root=f"r{round(failed_at * 1e6)}", nonce=_nonce()).text()


def unclaimed_copy(text: str) -> str:
    """Return the id for a copy made without a claim, such as a revived one. If a crash leaves both, both run."""
    return _next_copy_id(parse_copy_id(text), "")


class _RunHeaders(Struct):
    """The headers that distinguish successive runs with the same task id."""

    retries: int | None = 0
    replaced_task_nesting: int | None = 0


_decode_run_headers = msgspec.json.Decoder(_RunHeaders).decode


class Deduplicator:
    """A registry of claims on messages that may have duplicates. Thread-safe.

    Without a store, every message may run. Store errors propagate; the message must then stay where it is, neither run
    nor copied.
    """

    def __init__(self, store: StateStore | None) -> None:
        self._store = store
        self._owner_id = _nonce()
        self._numbers = count(1)

    @property
    def has_store(self) -> bool:
        """Whether duplicates are detected."""
        return self._store is not None

    @property
    def is_store_down(self) -> bool:
        """Whether the worker goes on without its store, so that `claim` fails."""
        return self._store is not None and self._store.breaker.is_down

    def claim(self, pairs: Sequence[tuple[Message, str]]) -> list[bool]:
        """Claim (message, copy id) pairs and return whether each one should run. Acknowledge those that should not."""
        store = self._store
        if store is None:
            return [True] * len(pairs)
        wanted = [(_key(store, message, copy), copy) for message, copy in _parse_pairs(pairs)]
        # The common case: no claim is recorded.
        added = store.add_many([(key, self._claim(copy).value()) for key, copy in wanted], _KEEP_S)
        with store.session() as kv:
            return [is_added or self._claim_again(kv, *one) for is_added, one in zip(added, wanted, strict=True)]

    def copies(self, pairs: Sequence[tuple[Message, str]]) -> list[str | None]:
        """Claim (message, copy id) pairs and return the id for a new copy of each.

        None means that another process has claimed the message since. Make no copy and leave the delivery as it is: it
        is redelivered if it is the one to run.
        """
        store = self._store
        if store is None:
            return [_next_copy_id(copy, "") for _, copy in _parse_pairs(pairs)]
        if self.is_store_down:
            return [_alias_of(copy) for _, copy in _parse_pairs(pairs)]
        with store.session() as kv:
            return [self._claim_for_copy(kv, _key(store, message, copy), copy) for message, copy in _parse_pairs(pairs)]

    def lineages(self, parents: Sequence[Parent]) -> list[str]:
        """Return what identifies each parent of follow-ups, the same for all its runs; empty if no store answers.

        A message that `follows` from a task has a unique root. Any other may be sent again on purpose, or revived, and
        then its follow-ups must run again: so its first run stores a new token, which repeated runs read.
        """
        store = self._store
        if store is None or self.is_store_down:
            return [""] * len(parents)
        lineages: list[str] = []
        new_tokens: list[tuple[str, bytes]] = []
        for message, text, follows, is_repeat in parents:
            key = _key(store, message, parse_copy_id(text))
            token = b"" if follows else _nonce().encode("ascii")
            if token and is_repeat:
                with store.session() as kv:
                    if not kv.add_if_absent(f"{key}:lineage", token, _KEEP_S):
                        token = kv.get_many([f"{key}:lineage"])[0] or token
            elif token:
                new_tokens.append((f"{key}:lineage", token))
            lineages.append(sha256(key.encode("utf-8", "surrogatepass") + token).hexdigest()[:_LINEAGE_CHARS])
        if new_tokens:
            store.set_many(new_tokens, _KEEP_S)
        return lineages

    def _claim_again(self, kv: AtomicKvStore, key: str, copy: CopyId) -> bool:
        """Claim a copy of a message that already has a claim, if the rules allow it."""
        claim = self._claim(copy)
        for _ in range(_TRIES_MAX):
            value, recorded = _load_claim(kv, key)
            if not should_run(recorded, copy):
                return False
            if kv.compare_and_set(key, value, claim.value(), _KEEP_S):
                return True
        raise _contention_error(key)

    def _claim_for_copy(self, kv: AtomicKvStore, key: str, copy: CopyId) -> str | None:
        claim = self._claim(copy)
        for _ in range(_TRIES_MAX):
            value, recorded = _load_claim(kv, key)
            if recorded is not None and not self._is_ours(recorded, copy):
                return None
            if kv.compare_and_set(key, value, claim.value(), _KEEP_S):
                return _next_copy_id(copy, claim.token)
        raise _contention_error(key)

    def _is_ours(self, recorded: CopyClaim, copy: CopyId) -> bool:
        """Return True unless another process has since claimed this message or another copy of it."""
        if (recorded.generation, recorded.nonce) != (copy.generation, copy.nonce):
            return should_run(recorded, copy)
        return recorded.token.startswith(f"{self._owner_id}.")

    def _claim(self, copy: CopyId) -> CopyClaim:
        return CopyClaim(copy.generation, copy.nonce, f"{self._owner_id}.{next(self._numbers)}")


def _parse_pairs(pairs: Sequence[tuple[Message, str]]) -> list[tuple[Message, CopyId]]:
    return [(message, parse_copy_id(text)) for message, text in pairs]


def _contention_error(key: str) -> StoreUnavailable:
    return StoreUnavailable(f"other processes keep claiming the same message ({key[-80:]}); the claim will be retried")


def _next_copy_id(copy: CopyId, base: str) -> str:
    return CopyId(copy.root, copy.generation + 1, _nonce(), base).text()


def _alias_of(copy: CopyId) -> str:
    """Return a unique name that has the same claim as `copy`, and does not pass for a newly sent message."""
    root = f"{copy.root}.{_nonce()}"[:_ROOT_CHARS_MAX]
    base = copy.base if copy.generation else "-"  # `should_run` does not read the base of the first generation
    return copy._replace(root=root, base=base).text()


def _key(store: StateStore, message: Message, copy: CopyId) -> str:
    try:
        names = _decode_run_headers(message.headers or b"{}")
    except msgspec.MsgspecError:
        names = _RunHeaders()
    # Other clients' messages have no root, so a hash of the content distinguishes messages with the same id.
    root = copy.root or sha256(normalize_header_order(message.headers) + message.body).hexdigest()[:_NONCE_CHARS]
    run = f"{message.id}:{names.retries or 0}:{names.replaced_task_nesting or 0}"
    return store.key("copies", f"{message.queue}:{run}:{root}")


def _load_claim(kv: AtomicKvStore, key: str) -> tuple[bytes | None, CopyClaim | None]:
    """Return the stored value and the claim parsed from it. A malformed value yields no claim and is overwritten."""
    (value,) = kv.get_many([key])
    found = None if value is None else _VALUE.fullmatch(value)
    if found is None:
        return value, None
    generation, nonce, token = found.groups()
    return value, CopyClaim(int(generation), nonce.decode(), token.decode())


def _nonce() -> str:
    return secrets.token_hex(_NONCE_CHARS // 2)

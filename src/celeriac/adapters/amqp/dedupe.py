"""Deduplication of message copies through a key-value store.

A message is moved by publishing a copy and then acknowledging the original. A crash between the two leaves both, and
both are delivered. Each message therefore has an id for its copy (`CopyId`), whose text is the name of that copy. Its
*copy root* is shared by all copies of one call, and its *generation* is one more than that of the message it replaces.
A consumer that receives a possible duplicate deduplicates it. Making a copy does not use the store.

**A message is discarded only if another copy of it, of the same or a later generation, was taken** (`is_superseded`).

Some copy always runs, for this reason. The store names only a copy that a consumer has received. That consumer
acknowledges the copy in only three cases: the task has ended, the server has confirmed a replacement, or the store has
named another copy. Neither the replacement nor that other copy has an earlier generation. So the copy that the store
names last, or one that replaces it, is in the broker until the task has ended, and nothing supersedes it. A dedup
record that is late, repeated or forgotten does not change that.

That assumes that the server keeps what it has delivered. A classic queue may deliver a message before it is on disk,
and lose it in a crash. A consumer that loses its channel therefore withdraws such records (`Deduplicator.withdraw`).

Whatever is not superseded runs. If the dedup record shows that the task may have started elsewhere, it is marked as a
repeat (`judge_copy`). That happens in two cases:

- The server has delivered the very same copy twice, as a delay queue may. That cannot be told from a message that was
  requeued and then moved by an operator's tool, which would be the only one left.
- A maybe-started message is recorded before the copy that replaces it:

  1. Node A publishes a copy (generation 1) and dies before it acknowledges the original (generation 0).
  2. Node B receives the original, which is now maybe started, and records it.
  3. Node C receives the copy. Generation 0 does not supersede it, so it runs as a possible repeat.

  The task rarely runs on both nodes. Before B starts it, B makes its own copy of generation 1 and records that. Of the
  two copies of generation 1, the first that is recorded supersedes the other.

A sender with a state store gives each message a random root (`original_copy`). Any other message gets a *late root*
from the consumer that receives it. Its redelivery gets another one, so neither is ever discarded for the other. Late
roots share one dedup record for each task id, so the later delivery can still be marked as a possible repeat of the
earlier.

Follow-ups (the next step of a chain, callbacks, a retry) are published before the delivery that has caused them, their
parent, is acknowledged. So a parent that runs again publishes them again. Their root derives from the parent's
*lineage*, a digest that is the same for all copies of the parent (`lineage_of`). That makes the repeated follow-ups
copies of one generation: the first that is recorded runs.

A parent that has published its retry may run again too, and then succeed. The parent and the retry would each send the
next step. A retry therefore keeps the lineage of the call's first try in its root. Its follow-ups with another task id,
such as that next step, derive their roots from this lineage instead of the retry's own. The next step thus has the same
root whichever try sends it, and runs once (`follow_copies`). A snooze counts as a try. It leaves the count of retries as
it is, so its root also has the count of snoozes.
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

from celeriac._core.model.marks.snoozes import snoozes_of
from celeriac._core.model.message import Message
from celeriac._core.model.ports import AtomicKvStore
from celeriac._core.runtime.updates import Write, update_key
from celeriac.adapters.base.state import StateStore

_KEEP_S = 86400.0
"""How long a dedup record is kept. A duplicate that arrives later runs again."""
_NONCE_CHARS = 12
_LINEAGE_CHARS = 16
_LATE_PREFIX = "_"
_AFTER_ORIGINAL_ROOT = ":0:"
"""What follows the root in the name of a newly sent message: the generation 0 and an empty nonce."""
_TEXT = re.compile(r"([A-Za-z0-9._-]{1,32}):([0-9]{1,9}):([A-Za-z0-9._-]{0,32})(?::[A-Za-z0-9._-]{1,32})?")
"""The root, the generation, the nonce, and the suffix of an alias."""
_RETRY_SUFFIX = "t"
_RETRY_ROOT = re.compile(rf"([0-9a-f]{{{_LINEAGE_CHARS}}}){_RETRY_SUFFIX}[0-9]*")
"""The root of a task's own retry or snooze, such as ``3f9c0a1b5d7e2c48t``, or ``3f9c0a1b5d7e2c48t2`` after two snoozes.

It begins with the lineage of the first try.
"""
_IN_DOUBT = b"?"


class CopyId(NamedTuple):
    """The identity of one copy of a message, carried in `DeliveryMarks.copy`."""

    root: str
    """Shared by all copies of one message. Distinguishes two messages that were sent with the same task id."""
    generation: int = 0
    nonce: str = ""
    """Distinguishes the copies of one generation."""

    @property
    def has_late_root(self) -> bool:
        """Whether a consumer chose the root, so that a redelivery of the original has another."""
        return self.root.startswith(_LATE_PREFIX)

    def text(self) -> str:
        """Return the wire format, such as ``60e4bec8e349:1:5512b64b7066``."""
        return f"{self.root}:{self.generation}:{self.nonce}"


class DedupRecord(NamedTuple):
    """The stored record of which copy of a message was taken last."""

    copy: CopyId
    is_in_doubt: bool
    """Whether the task may start, or may have started, without a later copy of the message showing that start.

    A copy that is taken after such a record is marked as a possible repeat.
    """

    def value(self) -> bytes:
        """Return the stored format, such as ``60e4bec8e349:1:5512b64b7066?`` for a record that is in doubt."""
        return self.copy.text().encode("ascii") + _IN_DOUBT * self.is_in_doubt


class DedupRequest(NamedTuple):
    """A delivery that may be a duplicate."""

    message: Message
    """With the server's name of its queue, as an exchange may route a message to several."""
    copy: CopyId
    maybe_started: bool = False
    was_requeued_here: bool = False
    """Whether this process has requeued it unstarted, which explains an earlier record of the same copy."""


class DedupResult(NamedTuple):
    """The answer to a `DedupRequest`."""

    record: DedupRecord
    """The record afterwards. If it names another copy, the delivery is discarded."""
    is_repeat: bool = False
    """Whether the task may have been started from another message."""


# ------------------------------------------------------------------------------------------------------ the rules


def is_superseded(copy: CopyId, taken: CopyId) -> bool:
    """Return whether `copy` is discarded, given that a consumer has taken the copy `taken`."""
    return taken.root == copy.root and taken != copy and taken.generation >= copy.generation


def judge_copy(recorded: DedupRecord | None, request: DedupRequest) -> DedupResult:
    """Decide whether a delivery runs, given the record in the store.

    The first copy of a message is recorded, and a superseded copy leaves the record as it is. Any other copy takes the
    record over. It is a possible repeat if the record is in doubt, or if this very copy was recorded before and this
    process has not requeued it since.
    """
    copy = request.copy
    if recorded is None:
        return DedupResult(DedupRecord(copy, request.maybe_started))
    if is_superseded(copy, recorded.copy):
        return DedupResult(recorded)
    is_delivered_twice = recorded.copy == copy and not request.was_requeued_here
    is_repeat = recorded.is_in_doubt or is_delivered_twice
    # A doubt is not passed on under another root, or it would mark every later call that reuses the task id.
    is_in_doubt = request.maybe_started or (is_repeat and recorded.copy.root == copy.root)
    return DedupResult(DedupRecord(copy, is_in_doubt), is_repeat)


def needs_dedup(text: str, *, was_delivered: bool, was_forwarded: bool) -> bool:
    """Return whether a delivery may be a duplicate. The first delivery of an ordinary task is not.

    Args:
        text: Its copy id, if any.
        was_delivered: It was requeued, or comes from a hold queue.
        was_forwarded: It has passed through another queue, such as a delay queue, which may forward it twice.
    """
    if was_delivered:
        return True
    return bool(text) and (was_forwarded or not is_original_copy(text))


# ------------------------------------------------------------------------------------------------------ copy ids


def parse_copy_id(text: str) -> CopyId | None:
    """Parse a copy id. Return None if it is empty or malformed."""
    found = _TEXT.fullmatch(text)
    if found is None:
        return None
    root, generation, nonce = found.groups()
    return CopyId(root, int(generation), nonce)


def identify(text: str, unique_number: int | None = None) -> CopyId:
    """Return the copy id in `text`. Without one, return an id with a late root, which is random or `unique_number`.

    `UnackedDelivery.copy_id` passes the delivery's key as `unique_number`. That property calls this function on every
    read, and a random root would give the same delivery another identity each time.
    """
    copy = parse_copy_id(text)
    if copy is not None:
        return copy
    unique_text = _nonce() if unique_number is None else f"{unique_number:x}"
    return CopyId(_LATE_PREFIX + unique_text)


def original_copy() -> str:
    """Return the name of a newly sent message."""
    return _nonce() + _AFTER_ORIGINAL_ROOT


def is_original_copy(text: str) -> bool:
    """Return whether a name comes from `original_copy`."""
    return text.endswith(_AFTER_ORIGINAL_ROOT)


def next_copy(copy: CopyId) -> str:
    """Return the name of a copy that replaces `copy`, and supersedes it once it is taken."""
    return CopyId(copy.root, copy.generation + 1, _nonce()).text()


def alias_of(copy: CopyId) -> str:
    """Return a unique name with the same identity, for moving a possible duplicate that has no dedup record.

    The alias is the name with a random suffix, which `parse_copy_id` ignores. `next_copy` would be wrong here: if the
    message is a duplicate, its copy would have a later generation than the copy that has already run, and run again.
    """
    return f"{copy.text()}:{_nonce()}"


def lineage_of(parent: Message, copy: CopyId) -> str:
    """Return what identifies a parent of follow-ups, which is the same for all its copies."""
    name = f"{_run_name(parent)}:{copy.root}"
    return sha256(name.encode("utf-8", "surrogatepass")).hexdigest()[:_LINEAGE_CHARS]


def follow_copies(parent: Message, copy: CopyId, lineage: str, messages: Sequence[Message]) -> list[str]:
    """Return the names of all follow-ups of one parent: the same roots if it is repeated, with other nonces.

    Args:
        parent: The message of the parent.
        copy: Its copy id.
        lineage: Its `lineage_of`.
        messages: The follow-ups.
    """
    retry_root = _RETRY_ROOT.fullmatch(copy.root)
    first_lineage = lineage if retry_root is None else retry_root[1]
    if len(messages) == 1 and _is_retry(messages[0], parent):
        snoozes = snoozes_of(messages[0]) or ""
        return [CopyId(f"{first_lineage}{_RETRY_SUFFIX}{snoozes}", nonce=_nonce()).text()]

    # A root such as ``3f9c0a1b5d7e2c48f0`` is a lineage, "f", and the position among the follow-ups with that task id.
    ordinals: defaultdict[str, count[int]] = defaultdict(count)
    copies = []
    for message in messages:
        # The call itself may go on differently after each try, as a durable task does, so a message with its id gets
        # the lineage of this try. Other calls get that of the first try, so that they run once whichever try sends
        # them.
        origin = lineage if message.id == parent.id else first_lineage
        copies.append(CopyId(f"{origin}f{next(ordinals[message.id])}", nonce=_nonce()).text())
    return copies


def _is_retry(message: Message, parent: Message) -> bool:
    if message.id != parent.id:
        return False
    if snoozes_of(message) == snoozes_of(parent) + 1:
        return True
    return (_run_headers(message).retries or 0) == (_run_headers(parent).retries or 0) + 1


def retry_copy(failed_at: float) -> str:
    """Return the name for the retry of a kept failure. All retries of one failure share a root, so only one runs."""
    return CopyId(f"r{round(failed_at * 1e6)}", nonce=_nonce()).text()


def _nonce() -> str:
    return secrets.token_hex(_NONCE_CHARS // 2)


# ------------------------------------------------------------------------------------------------------ the store


class Deduplicator:
    """The dedup records of messages that may have duplicates. Thread-safe.

    Args:
        store: The state store. Without one, nothing is recorded and every message runs.
    """

    def __init__(self, store: StateStore | None) -> None:
        self._store = store

    @property
    def has_store(self) -> bool:
        """Whether duplicates are detected."""
        return self._store is not None

    @property
    def is_store_down(self) -> bool:
        """Whether the worker goes on without its store, so that `deduplicate` fails."""
        return self._store is not None and self._store.breaker.is_down

    @property
    def can_dedup(self) -> bool:
        """Whether there is a store, and it is not known to be down."""
        return self.has_store and not self.is_store_down

    def deduplicate(self, requests: Sequence[DedupRequest]) -> list[DedupResult]:
        """Judge and record deliveries. Needs `has_store`. Raises a store error, after which it can be repeated."""
        store = self._store
        assert store is not None
        keys = [store.key("copies", dedup_key(request)) for request in requests]
        # Usually there is no record, so all are judged as first copies and added in one batch. Only those whose key
        # exists are read and judged again.
        results = [judge_copy(None, request) for request in requests]
        entries = [(key, result.record.value()) for key, result in zip(keys, results, strict=True)]
        added = store.add_many(entries, _KEEP_S)
        with store.session() as kv:
            for at, is_added in enumerate(added):
                if not is_added:
                    results[at] = _judge_again(kv, keys[at], requests[at])
        return results

    def withdraw(self, requests: Sequence[DedupRequest]) -> None:
        """Make records supersede nothing and mark the next copy. Needs `has_store`. Raises a store error."""
        store = self._store
        assert store is not None
        # No copy has this bare prefix as its root, so the record supersedes none. The doubt marks the next as a repeat.
        withdrawn = DedupRecord(CopyId(_LATE_PREFIX), is_in_doubt=True).value()
        store.set_many([(store.key("copies", dedup_key(request)), withdrawn) for request in requests], _KEEP_S)


def _judge_again(kv: AtomicKvStore, key: str, request: DedupRequest) -> DedupResult:
    """Judge a copy of a message that already has a record. A malformed one is overwritten."""

    def judge(value: bytes | None) -> DedupResult:
        return judge_copy(None if value is None else _parse_record(value), request)

    def write(value: bytes | None) -> Write | None:
        record = judge(value).record
        # A record that names another copy says that this one is superseded, and then there is nothing to write.
        return (record.value(), _KEEP_S) if record.copy == request.copy else None

    before, _ = update_key(kv, key, write)
    return judge(before)


def _parse_record(value: bytes) -> DedupRecord | None:
    copy = parse_copy_id(value.removesuffix(_IN_DOUBT).decode("latin-1"))
    return None if copy is None else DedupRecord(copy, value.endswith(_IN_DOUBT))


def dedup_key(request: DedupRequest) -> str:
    """Return the name of the dedup record of a delivery.

    ``mail:7f3a:0:0:60e4bec8e349`` has the queue, the task id, the retries, the nesting of replaced tasks and the root.
    """
    root = "" if request.copy.has_late_root else request.copy.root
    return f"{_run_name(request.message)}:{root}"


class _RunHeaders(Struct):
    """The headers that distinguish successive runs with the same task id."""

    retries: int | None = 0
    replaced_task_nesting: int | None = 0


_decode_run_headers = msgspec.json.Decoder(_RunHeaders).decode


def _run_headers(message: Message) -> _RunHeaders:
    try:
        return _decode_run_headers(message.headers or b"{}")
    except msgspec.MsgspecError:
        return _RunHeaders()


def _run_name(message: Message) -> str:
    names = _run_headers(message)
    return f"{message.queue}:{message.id}:{names.retries or 0}:{names.replaced_task_nesting or 0}"

"""The kinds of things that a store holds, each with the way to list and to write it.

``celeriac migrate`` copies a source store to a destination, one `Kind` after the other, and each `Item` gets its own
move receipt. `copying.py` compares the source with these receipts, and writes what is missing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple

import msgspec
from msgspec.structs import replace

from celeriac._client.blobs import BLOB_PREFIX
from celeriac._core.control.move_marks import MOVE_PREFIX
from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.message import Bury, Message
from celeriac._core.model.ports import Broker, ChordStore, SortedStore, StateBackend
from celeriac._core.model.ports.transfer import BrokerTransfer, StoredChord, StoredMessage, Transfer
from celeriac._core.model.stores.failures import ARCHIVED_TYPE, FailureLimits
from celeriac._core.model.stores.state_keys import ACCEPTED_PREFIX
from celeriac._core.runtime.batches import batched
from celeriac._core.wire.serialization.serializers import PickleSerializer
from celeriac._settings import Settings
from celeriac._settings.adapter_options import failure_limits
from celeriac._settings.result_formats import result_formats

BATCH_ITEMS = 200
RECEIPT_KEEP_S = 8 * 86400.0
_CANCEL_S_MIN = 60.0
_OF_PROCESSES = (MOVE_PREFIX, ACCEPTED_PREFIX, "workers:", "console:", "warnings:")
"""The prefixes of the keys that are not copied. They describe the processes that use a store, which write them anew."""
_ABOVE_SORTED_KEYS = b"\xff" * 500

KindName = Literal[
    "state keys",
    "history and index entries",
    "blobs",
    "results",
    "chords",
    "failures of other brokers",
    "pauses",
    "commits of atomic tasks",
    "failures and dead letters",
    "waiting tasks",
    "revocations",
]
"""For a new kind, decide whether `celeriac.operations.deployment.release` has to check it against new code. A test asks for that."""


class Item(NamedTuple):
    """One thing in the source."""

    key: str
    """Unique within its kind."""
    name: str
    """What an operator knows it by."""
    value: Any
    content: bytes = b""
    """The part of the item that may change in the source after it was copied. Empty if nothing can change.

    The receipt has its digest, so a changed item is copied again.
    """
    size_bytes: int = 0
    replaces: bytes | None = None
    """The value that `Kind.read` has found under the item's key in the destination, or None if there was none."""
    obstacle: str = ""
    """Why it cannot be copied, if that is known in advance."""


Batch = Mapping[str, Item]
"""Items by the keys of their receipts."""


class Kind(NamedTuple):
    """One kind of thing, between two open stores."""

    noun: KindName
    receipts: Transfer
    """The part of the destination that notes which items it has received."""
    items: Callable[[], Iterator[Item]]
    write: Callable[[Batch], object] | None
    """Idempotent. None if the destination cannot hold this kind."""
    read: Callable[[Sequence[Any]], Sequence[bytes | None]] | None = None
    """Given the `Item.value` of some items, returns what the destination has under their keys.

    The result has None for each key that is absent. `read` itself is None if a copy cannot overwrite anything.
    """
    is_verbatim: bool = True
    """Whether `read` returns `Item.content` for a copy. Otherwise it only tells whether there is something."""
    writes_receipts: bool = False
    """Whether `write` stores each receipt itself, atomically with its item."""


def _values(batch: Batch) -> list[Any]:
    return [item.value for item in batch.values()]


def key_kind(source: StateBackend, destination: StateBackend, *, are_blobs: bool, is_in_use: bool) -> Kind:
    """Return the blobs or the other keys. `is_in_use` tells whether workers may be changing the destination's."""
    target = destination.transfer()

    def entries() -> Iterator[Item]:
        for entry in source.transfer().entries():
            if not entry.key.startswith(_OF_PROCESSES) and entry.key.startswith(BLOB_PREFIX) == are_blobs:
                yield Item(entry.key, entry.key, entry, entry.value)

    def swap(batch: Batch) -> None:
        """Write each key only if the destination still has the value that was read, so that no change is lost."""
        for item in batch.values():
            expected = (item.replaces, item.content)  # the second if this batch is being repeated
            if not any(
                destination.kv.compare_and_set(item.key, old, item.content, item.value.ttl_s) for old in expected
            ):
                raise BackendUnavailable(f"a worker has just changed the key {item.key!r}; run the command again")

    return Kind(
        "blobs" if are_blobs else "state keys",
        target,
        entries,
        write=swap if is_in_use else lambda batch: target.write_keys(_values(batch)),
        read=lambda found: target.read_keys([entry.key for entry in found]),
    )


def sorted_kind(source: StateBackend, destination: StateBackend) -> Kind:
    """Return the sorted keys."""
    index = destination.sorted
    assert index is not None
    assert source.sorted is not None
    return Kind(
        "history and index entries",
        destination.transfer(),
        partial(_sorted_entries, source.sorted),
        write=lambda batch: index.write_sorted({item.value: item.content for item in batch.values()}),
        read=index.read_sorted,
    )


def _sorted_entries(store: SortedStore) -> Iterator[Item]:
    start = b"\0"
    while keys := store.scan_sorted((start, _ABOVE_SORTED_KEYS), BATCH_ITEMS):
        for key, value in zip(keys, store.read_sorted(keys), strict=True):
            if value is not None:
                yield Item(key.hex(), repr(key), key, value)
        start = keys[-1] + b"\0"


def result_kinds(source: StateBackend, destination: StateBackend, conf: Settings) -> Iterator[Kind]:
    """Yield the results and the chords.

    Neither is stored verbatim, so their `Kind.read` returns ``b""`` for one that exists, whatever its content.
    """
    target = destination.transfer()
    # The chord store counts the finished header tasks of each chord.
    counter = destination.chords
    assert counter is not None
    accepts_pickles = not result_formats(conf).accepted.isdisjoint(("pickle", PickleSerializer.content_type))
    limits = failure_limits(conf)

    def records() -> Iterator[Item]:
        for record in source.transfer().records():
            # A SQL database has to load a record to convert it from or to its columns.
            is_refused = record.content_type == PickleSerializer.content_type and not accepts_pickles
            obstacle = "it is pickled; pass an app with -A that accepts pickled results" if is_refused else ""
            yield Item(record.id, record.id, record, record.payload, obstacle=obstacle)

    def chords() -> Iterator[Item]:
        for chord in source.transfer().chords():
            content = msgspec.msgpack.encode((chord.header.size, chord.added_ids, chord.results))
            yield Item(chord.header.group_id, chord.header.group_id, chord, content)

    def find_records(found: Sequence[Any]) -> list[bytes | None]:
        return [None if each is None else b"" for each in destination.read([record.id for record in found])]

    def find_chords(found: Sequence[Any]) -> list[bytes | None]:
        # A dry run without tasks changes nothing, and returns None unless the store has the chord.
        states = (counter.withdraw_failures(chord.header.group_id, {}, dry_run=True) for chord in found)
        return [None if state is None else b"" for state in states]

    def write_chords(batch: Batch) -> None:
        for chord in _values(batch):
            load_chord(counter, chord, limits)

    yield Kind(
        "results", target, records, lambda batch: target.load_records(_values(batch)), find_records, is_verbatim=False
    )
    yield Kind("chords", target, chords, write_chords, find_chords, is_verbatim=False)


def load_chord(store: ChordStore, chord: StoredChord, limits: FailureLimits) -> None:
    """Rebuild a chord in a store, by repeating the requests that have made it in the source. Idempotent."""
    left_s = chord.header.expires_s

    store.register_chords([chord.header])
    for task_id in chord.added_ids:
        store.add_header_task(chord.header.group_id, task_id, left_s)

    parts = [replace(part, expires_s=left_s, limits=limits) for part in chord.results]
    if chord.completed_by is not None and left_s is not None:
        parts = [replace(part, keep_s=min(part.keep_s, left_s)) for part in parts]

    # The task that has completed the chord in the source is added last, so that it completes the chord here too. Its
    # message may still have to start the body.
    last = [part for part in parts if part.task_id == chord.completed_by]
    others = [part for part in parts if part.task_id != chord.completed_by]

    single = [part for part in others if part.is_failure]
    for some in batched([part for part in others if not part.is_failure], BATCH_ITEMS):
        refused = store.add_results(some)
        single += [part for part in some if part.task_id in refused]
    for part in single + last:
        store.add_result(part)


def broker_kinds(source: Broker, destination: Broker, *, is_in_use: bool) -> list[Kind]:
    """Return the contents of a broker. `is_in_use` tells whether workers may be taking the destination's messages."""
    origin = source.transfer()
    target = destination.transfer()
    admin = destination.admin
    lanes = destination.lanes
    assert admin is not None
    assert lanes is not None

    def pause(batch: Batch) -> None:
        for queue, lane, label in _values(batch):
            if lane:
                lanes.pause_lanes(queue, [lane], label)
            else:
                admin.pause(queue, paused=True)

    def cancel(batch: Batch) -> None:
        for item in batch.values():
            admin.cancel([item.key], max(item.value, _CANCEL_S_MIN))

    pauses = Kind("pauses", target, partial(_pauses, source), pause)
    completions = Kind(
        "commits of atomic tasks",
        target,
        lambda: (Item(each.name, each.task_id, each, each.data) for each in origin.completions()),
        None if destination.transactions is None else lambda batch: target.load_completions(_values(batch)),
    )
    messages = [
        _message_kind("failures and dead letters", origin, target, partial(_letters, source, are_archived=False)),
        _message_kind("waiting tasks", origin, target, origin.messages),
    ]

    revocations = Kind(
        "revocations", target, lambda: (Item(name, name, left_s) for name, left_s in origin.cancellations()), cancel
    )

    # A revocation lasts as long as its message only if the message is stored first, so revocations usually come last.
    # But running workers could take a message before its revocation is there, so then they come first.
    return [pauses, completions, revocations, *messages] if is_in_use else [pauses, completions, *messages, revocations]


def _pauses(broker: Broker) -> Iterator[Item]:
    """Yield the paused queues and lanes, with the value ``(queue, lane, label)``. A whole queue has the lane ""."""
    assert broker.admin is not None
    assert broker.lanes is not None
    for depth in broker.admin.depth(broker.transfer().queues()):
        if depth.paused:
            yield Item(f" {depth.queue}", depth.queue, (depth.queue, "", ""))
        for lane, label in broker.lanes.paused_lanes(depth.queue).items():
            yield Item(f"{lane} {depth.queue}", f"{label} in {depth.queue}", (depth.queue, lane, label))


def _letters(broker: Broker, *, are_archived: bool) -> Iterator[StoredMessage]:
    """Yield the failures and dead letters of a broker: its own, or with `are_archived` those kept for other brokers."""
    assert broker.failures is not None
    cursor: int | None = 0
    while cursor is not None:
        page = broker.failures.page(limit=BATCH_ITEMS, cursor=cursor, oldest_first=True)
        for letter in page.letters:
            if (letter.message.content_type == ARCHIVED_TYPE) != are_archived:  # a database has both in one table
                continue

            yield StoredMessage(
                key=repr(letter.buried_at),
                message=letter.message,
                attempt=1,
                crashes=letter.crashes,
                burial=Bury(letter.reason, error=letter.error, failed=letter.failed),
                buried_at=letter.buried_at,
            )
        cursor = page.cursor


def call_name(message: Message) -> str:
    """Return the task and the id of a message as logs show them."""
    return f"{message.task}[{message.id}]"


def archive_kind(source: Broker, destination: Broker) -> Kind:
    """Return the failures that a state store keeps for other brokers, given the results of its `make_broker`."""
    letters = partial(_letters, source, are_archived=True)
    return _message_kind("failures of other brokers", source.transfer(), destination.transfer(), letters)


def _message_kind(
    noun: KindName, source: BrokerTransfer, destination: BrokerTransfer, messages: Callable[[], Iterator[StoredMessage]]
) -> Kind:
    def items() -> Iterator[Item]:
        for stored in messages():
            yield Item(stored.key, call_name(stored.message), stored, size_bytes=len(stored.message.body))

    def load(batch: Batch) -> None:
        converted = {key: _converted(item.value, source, destination) for key, item in batch.items()}
        destination.load_messages(converted, RECEIPT_KEEP_S)

    return Kind(noun, destination, items, load, writes_receipts=True)


def _converted(stored: StoredMessage, source: BrokerTransfer, destination: BrokerTransfer) -> StoredMessage:
    """Return a message as the destination has to store it, so that it keeps its position in the order of delivery.

    Brokers order priority numbers differently, so a priority is converted through its level of urgency.
    """
    message = stored.message
    level = source.level_of(message.priority)
    if destination.level_of(message.priority) != level:
        stored = stored._replace(message=replace(message, priority=destination.priority_at(level)))
    if message.ordered and stored.burial is not None and stored.burial.parked:
        # A parked message cannot be loaded into an ordered lane, so it is loaded as a waiting one. It holds up the
        # later messages of its key again once a worker has parked it.
        return stored._replace(burial=None)
    return stored

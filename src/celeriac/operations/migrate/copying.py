"""The copying of one kind of item, such as results or waiting tasks, from a source store to a destination.

A move may be interrupted and repeated, so only the missing items are copied. An item is *missing* if it has no move
receipt, or if its content has changed in the source since the receipt was written.

The destination may already have a value under the key of a missing item. Unless that value is safe to overwrite
(`_may_replace`), the item is a *conflict*, and is not copied.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from celeriac._core.control.move_marks import MOVE_PREFIX
from celeriac._core.model.errors import BackendRejected, BrokerRejected
from celeriac._core.model.ports.transfer import StoredKey
from celeriac._core.runtime.batches import batched_by_size
from celeriac.operations.migrate.contents import BATCH_ITEMS, RECEIPT_KEEP_S, Batch, Item, Kind

_BATCH_BYTES = 4 * 2**20
_REJECTIONS_MAX = 100
"""The most items that the destination may reject before the move fails.

With more, the fault is probably that of the store and not of the items, and workers must not start without them all.
"""
_REASON_CHARS_MAX = 200
_EXAMPLES_MAX = 5
_UNUSED_COUNTER = b"0"
"""The value of a counter that has been read, but has never counted anything.

A worker reads a counter by adding 0 to it, which creates an absent key with this value. So a worker that was started on
the destination only as a trial leaves such keys behind. They hold no data, and may be overwritten.
"""
_BEGUN = b"begun"
"""A provisional receipt, which is stored before its item is written. It says that the item may have been written."""


@dataclass
class Tally:
    """A number of items, and the names of the first."""

    count: int = 0
    examples: list[str] = field(default_factory=list)

    def add(self, name: str) -> None:
        """Count one item."""
        self.count += 1
        if len(self.examples) < _EXAMPLES_MAX:
            self.examples.append(name)


class Difference(NamedTuple):
    """The items of one batch that the destination has not received as they are now."""

    missing: dict[str, Item]
    """The items that have to be copied, by the keys of their receipts."""
    conflicts: list[Item]
    """The items that are not copied, because the destination has another value under their key.

    That value is not a copy that this move has made, so overwriting it could destroy data.
    """


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=12).digest() if content else b""


def differences(kind: Kind, move_id: str) -> Iterator[Difference]:
    """Compare the source with the destination, one batch at a time."""

    def receipt_key(item: Item) -> str:
        return MOVE_PREFIX + _digest(ascii((move_id, kind.noun, item.key)).encode()).hex()

    batches = batched_by_size(kind.items(), BATCH_ITEMS, _BATCH_BYTES, lambda item: item.size_bytes + len(item.content))
    for items in batches:
        batch = {receipt_key(item): item for item in items}
        receipts = dict(zip(batch, kind.receipts.read_keys(list(batch)), strict=True))
        missing = {key: item for key, item in batch.items() if receipts[key] != _digest(item.content)}

        conflicts = []
        if missing and kind.read is not None:
            found = kind.read([item.value for item in missing.values()])
            for key, present in zip(list(missing), found, strict=True):
                if present is None or _may_replace(kind, missing[key], present, receipts[key]):
                    missing[key] = missing[key]._replace(replaces=present)
                else:
                    conflicts.append(missing.pop(key))

        yield Difference(missing, conflicts)


def _may_replace(kind: Kind, item: Item, present: bytes, receipt: bytes | None) -> bool:
    """Return whether `present`, the value that the destination has under an item's key, may be overwritten.

    If the kind is *verbatim*, the destination returns values exactly as they were written, so they can be compared. A
    value may then be overwritten if it equals the item, is an unused counter, or matches the receipt, which shows that
    it is an earlier copy of the item.

    For any other kind, `present` only shows that there is a value. It is taken to be a copy that this move has written
    if the item has any receipt, including `_BEGUN`.
    """
    if kind.is_verbatim:
        return present in {item.content, _UNUSED_COUNTER} or _digest(present) == receipt
    return receipt is not None


def copy_missing(kind: Kind, move_id: str, rejections: dict[str, str]) -> Iterator[int]:
    """Write what the destination lacks, and yield the number of items that each batch has stored.

    If the destination rejects an item, the reason is added to `rejections` under the key of the item's receipt.
    """
    if kind.write is None:
        return
    for missing, _ in differences(kind, move_id):
        if batch := {key: item for key, item in missing.items() if not item.obstacle}:
            yield _copy(kind, batch, rejections)


def _copy(kind: Kind, batch: Batch, rejections: dict[str, str]) -> int:
    """Write a batch and its receipts, and return the number of items that the destination has accepted."""
    assert kind.write is not None
    # This process may be killed after it has written the items and before it has written their receipts. Values of this
    # kind cannot be compared, so without `_BEGUN` the next run would take those copies for conflicts.
    if not kind.is_verbatim:
        kind.receipts.write_keys([StoredKey(key, _BEGUN, RECEIPT_KEEP_S) for key in batch])

    try:
        kind.write(batch)
    except (BrokerRejected, BackendRejected) as exc:
        # The batch is repeated item by item, to find out which items are rejected.
        if len(batch) > 1:
            return sum(_copy(kind, {key: item}, rejections) for key, item in batch.items())
        if len(rejections) == _REJECTIONS_MAX:
            raise
        (key,) = batch
        rejections[key] = str(exc)[:_REASON_CHARS_MAX]
        return 0

    if not kind.writes_receipts:
        kind.receipts.write_keys([StoredKey(key, _digest(item.content), RECEIPT_KEEP_S) for key, item in batch.items()])
    return len(batch)

"""The copying of one kind of thing. The destination keeps a *receipt* for each item: a key with its content's digest."""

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
"""With more, the fault is probably the store's, and workers must not start without all these items."""
_REASON_CHARS_MAX = 200
_EXAMPLES_MAX = 5
_UNUSED_COUNTER = b"0"
"""What reading an absent counter leaves, as a worker does that was only tried on the destination."""
_BEGUN = b"begun"
"""The receipt of an item that may have been written."""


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
    """By the keys of their receipts."""
    conflicts: list[Item]
    """Those in whose place it has something other than a copy."""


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
    """Return whether what the destination has in an item's place may be overwritten.

    A verbatim value may be if it equals the item, is an unused counter, or is an earlier copy according to its receipt.
    Any other kind cannot be compared, so a receipt alone shows that this move has written it.
    """
    if kind.is_verbatim:
        return present in {item.content, _UNUSED_COUNTER} or _digest(present) == receipt
    return receipt is not None


def copy_missing(kind: Kind, move_id: str, rejections: dict[str, str]) -> Iterator[int]:
    """Write what the destination lacks, and yield the number of items that each batch has stored.

    The reasons why it has rejected others are added to `rejections`, by the keys of their receipts.
    """
    if kind.write is None:
        return
    for missing, _ in differences(kind, move_id):
        if batch := {key: item for key, item in missing.items() if not item.obstacle}:
            yield _copy(kind, batch, rejections)


def _copy(kind: Kind, batch: Batch, rejections: dict[str, str]) -> int:
    assert kind.write is not None
    if not kind.is_verbatim:  # after a kill, nothing else would tell the copies from conflicts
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

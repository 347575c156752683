"""The ids of the tasks in a workflow, which are all computed from one secret value, the seed (docs/design/security.md).

Whoever knows an id can read that result, so it must not be possible to compute one id from another without the seed.

An id is a version 8 UUID, ``TTTTTTTT-TBBB-8BBP-PPPP-SSSSSSSSSSSS``. The time ``T`` and the arbitrary digits ``B`` are
its block. ``P`` is its position in the block, and ``S`` is a hash of both and of the seed. For example,
``2da4ac68-ee0b-8d00-8002-0a6a8093eb16`` is at position 2 of the block ``2da4ac68-ee0b-8d0``.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress

from celeriac._core.model.ids import SHORT_TIME_MS

SEED_PROPERTY = "celeriac_seed"
"""The property with the seed, on the first and the last member of the group that a workflow ends in.

The messages of those members do not name each other, so the index of workflows computes their ids from the seed.
"""
MEMBERS_PROPERTY = "celeriac_members"
"""The property with the size of the group that a workflow begins with, on its first message, for the workflow's name."""

_BLOCK_CHARS = 17
_LOW_BITS = 14
"""The bits of a position that follow the two of the UUID's variant."""
_LOW_SIZE = 1 << _LOW_BITS
_VARIANT = 0x8000
_BLOCK_SIZE = 16 * _LOW_SIZE
_DIGITS = "0123456789abcdef"
_ROW_SIZE = 16
"""How many ids take their ``S`` from one hash, which is the costly part. Their positions differ in the last digit."""
_HASH_CHARS = 12
_HASH_AT = [slice(column * _HASH_CHARS, (column + 1) * _HASH_CHARS) for column in range(_ROW_SIZE)]
_SPREAD_MS = 4096
"""By how much the time of a block may be earlier than the time in the id from which the block is derived.

The members of a large group all have the same time. This spread keeps the blocks that are derived from them distinct.
"""


class DerivedIds:
    """A generator of ids that depend on an origin and a secret.

    A run that is repeated after a crash publishes the same ids, so duplicates are recognized.

    Args:
        origin_id: The id of what the ids follow from, such as a finished task.
        purpose: What tells this sequence from the others of its origin, such as the state in which that task has ended.
        read_secret: Returns what keeps those who know `origin_id` from computing the ids. It is called only if an id is
            needed, and its errors propagate.
    """

    _count = 0
    """The number of ids generated so far."""
    _block = ""
    _prefix = ""
    """What the ids of the current row begin with. A row is the `_ROW_SIZE` consecutive ids that share one hash."""
    _hashes = ""
    """The ``S`` of all ids of that row, one after the other."""
    seed = ""
    """What `id_at` needs to repeat these ids. Empty until it is known."""

    def __init__(self, origin_id: str, purpose: str, read_secret: Callable[[], str]) -> None:
        self._origin_id = origin_id
        self._purpose = purpose
        self._read_secret = read_secret

    @classmethod
    def random(cls) -> DerivedIds:
        """Return the ids of a new workflow."""
        digits = os.urandom(19).hex()
        ids = cls(digits, "", str)  # the secret is never read, because the seed is set here
        ids.seed = digits[6:]
        ids._block = _block_text(time.time_ns() // 1_000_000 % SHORT_TIME_MS, digits)
        return ids

    def __call__(self) -> str:
        """Return the next id."""
        count = self._count
        column = count % _ROW_SIZE
        if not column:
            self._begin_row(count)
        self._count = count + 1
        return f"{self._prefix}{_DIGITS[column]}-{self._hashes[_HASH_AT[column]]}"

    def _begin_row(self, count: int) -> None:
        if not self.seed:
            self.seed = _hash(f"{self._read_secret()}/{self._origin_id}/{self._purpose}", 16)
        if not self._block or (count and not count % _BLOCK_SIZE):
            self._block = self._derive_block(count // _BLOCK_SIZE)
        self._prefix, self._hashes = _row(self._block, count % _BLOCK_SIZE, self.seed)

    def _derive_block(self, number: int) -> str:
        """Return a block for this origin.

        Its time is up to `_SPREAD_MS` before that of the origin or the previous block. If the origin has no time, the
        block gets a value of at least `SHORT_TIME_MS`, which says that it has none either.
        """
        digits = _hash(f"{self._origin_id}/{self._purpose}/block {number}", 8)
        arbitrary = int(digits[5:], 16)
        origin_ms = _short_time_of(self._block or self._origin_id)
        if origin_ms is None:
            return _block_text(SHORT_TIME_MS + arbitrary % SHORT_TIME_MS, digits)
        return _block_text((origin_ms - arbitrary % _SPREAD_MS) % SHORT_TIME_MS, digits)


def _block_text(short_time: int, digits: str) -> str:
    """Return a block such as ``2da4ac68-ee0b-8d0``. `short_time` is in POSIX milliseconds modulo `SHORT_TIME_MS`."""
    when = short_time.to_bytes(5, "big").hex()
    return f"{when[1:9]}-{when[9]}{digits[:3]}-8{digits[3:5]}"


def _short_time_of(task_id: str) -> int | None:
    """Return the milliseconds in an id or a block, or None. Unlike `created_at`, it does not depend on the clock."""
    with suppress(ValueError):
        if task_id[13:15] == "-7":
            return int(task_id[:8] + task_id[9:13], 16) % SHORT_TIME_MS
        if task_id[13:15] == "-8" and (short_time := int(task_id[:8] + task_id[9], 16)) < SHORT_TIME_MS:
            return short_time
    return None


def _hash(text: str, size: int) -> str:
    import hashlib  # slow to import (a tenth of this package), and not needed for single tasks

    return hashlib.shake_128(text.encode("utf-8", "surrogatepass")).hexdigest(size)


def _row(block: str, position: int, seed: str) -> tuple[str, str]:
    """Return what the ids in the row of a position begin with, and their hashes as one text."""
    high = position >> _LOW_BITS
    low = position % _LOW_SIZE
    prefix = f"{block}{_DIGITS[high]}-{hex(_VARIANT + low)[2:5]}"
    return prefix, _hash(seed + prefix, _ROW_SIZE * _HASH_CHARS // 2)


def id_at(block: str, position: int, seed: str) -> str:
    """Return the id at a position of a block."""
    prefix, hashes = _row(block, position, seed)
    column = position % _ROW_SIZE
    return f"{prefix}{_DIGITS[column]}-{hashes[_HASH_AT[column]]}"


def is_derived(task_id: str) -> bool:
    """Return whether an id has the format that `DerivedIds` generates."""
    return len(task_id) == 36 and task_id[14] == "8" and task_id.count("-") == 4


def is_from_seed(task_id: str, seed: str) -> bool:
    """Return whether an id was generated with this seed."""
    return bool(seed) and id_at(block_of(task_id), position_of(task_id), seed) == task_id


def block_of(task_id: str) -> str:
    """Return the part of a derived id that it shares with the others of its sequence. Any other id is returned whole."""
    return task_id[:_BLOCK_CHARS] if is_derived(task_id) else task_id


def position_of(task_id: str) -> int:
    """Return how many ids come before this one in its block. 0 for an id that is not derived."""
    if not is_derived(task_id):
        return 0
    try:
        high = int(task_id[_BLOCK_CHARS], 16)
        low = int(task_id[19:23], 16) % _LOW_SIZE
    except ValueError:
        return 0
    return (high << _LOW_BITS) + low


def ids_before(task_id: str, seed: str, limit: int) -> list[str]:
    """Return up to `limit` ids that come before this one in its block, the nearest first. Empty for a wrong seed."""
    if not is_from_seed(task_id, seed):
        return []
    positions = range(position_of(task_id) - 1, -1, -1)[:limit]
    return [id_at(block_of(task_id), position, seed) for position in positions]


def in_same_block(first: str, last: str) -> bool:
    """Return whether two derived ids belong to the same block. Such ids sort by their position."""
    return is_derived(last) and first[:_BLOCK_CHARS] == last[:_BLOCK_CHARS]

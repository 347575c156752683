"""Deterministic ids for the tasks of a workflow. They are sequential, so a first and a last id identify a range."""

from __future__ import annotations

from collections.abc import Iterator

_COUNT_DIGITS = 5
_BLOCK = 16**_COUNT_DIGITS


class DerivedIds:
    """A generator of ids that depend only on the preceding task.

    A run that is repeated after a crash publishes the same ids, so duplicates are recognized. The ids sort like the id
    of the preceding task.

    Args:
        task_id: The id of the finished task.
        end: How the task ended, because one run may fail and the next succeed. None means that `task_id` is a new
            random id, which needs no hashing.
    """

    def __init__(self, task_id: str, end: str | None = None) -> None:
        self._task_id = task_id
        self._end = end
        self._count = 0
        self._begin = f"{task_id[:14]}8{task_id[15:-_COUNT_DIGITS]}" if end is None else ""

    def __call__(self) -> str:
        """Return the next id as a version 8 UUID string, whose content is application-defined."""
        count = self._count
        self._count = count + 1
        if not count % _BLOCK and (count or not self._begin):
            self._begin = self._block(count // _BLOCK)
        return self._begin + hex(_BLOCK + count)[-_COUNT_DIGITS:]

    def _block(self, number: int) -> str:
        """Return the common prefix of a block of about a million ids."""
        from hashlib import blake2b  # slow to import (a tenth of this package) and rarely needed

        text = f"{self._task_id}/{self._end}/{number}"
        digest = blake2b(text.encode("utf-8", "surrogatepass"), digest_size=12).hexdigest()
        head = self._task_id[:13]
        if len(self._task_id) != 36 or head[8:9] != "-" or not head.replace("-", "").isalnum():
            head = f"{digest[16:]}-{digest[12:16]}"
        return f"{head}-8{digest[:3]}-{'89ab'[int(digest[3], 16) & 3]}{digest[4:7]}-{digest[7:14]}"


def is_derived(task_id: str) -> bool:
    """Return whether an id has the format that `DerivedIds` generates."""
    return len(task_id) == 36 and task_id[14] == "8" and task_id.count("-") == 4


def block_of(task_id: str) -> str:
    """Return the part of a derived id that it shares with the others of its sequence. Any other id is returned whole."""
    return task_id[:-_COUNT_DIGITS] if is_derived(task_id) else task_id


def position_of(task_id: str) -> int:
    """Return how many ids come before this one in its sequence. 0 for an id that is not derived."""
    try:
        return max(0, int(task_id[-_COUNT_DIGITS:], 16)) if is_derived(task_id) else 0
    except ValueError:
        return 0


def ids_before(task_id: str, limit: int) -> list[str]:
    """Return up to `limit` ids that come before this one in its sequence, the nearest first."""
    numbers = range(position_of(task_id) - 1, -1, -1)[:limit]
    return [f"{block_of(task_id)}{number:05x}" for number in numbers]


def in_same_block(first: str, last: str) -> bool:
    """Return whether two derived ids belong to the same sequential block."""
    return is_derived(last) and first[:-_COUNT_DIGITS] == last[:-_COUNT_DIGITS]


def ids_between(first: str, last: str) -> Iterator[str]:
    """Yield the ids from `first` to `last` inclusive, or only these two if they are not in the same block."""
    if not in_same_block(first, last):
        yield from dict.fromkeys((first, last))
        return
    try:
        low, high = (int(each[-_COUNT_DIGITS:], 16) for each in (first, last))
    except ValueError:
        return
    yield from (f"{last[:-_COUNT_DIGITS]}{number:05x}" for number in range(low, high + 1))

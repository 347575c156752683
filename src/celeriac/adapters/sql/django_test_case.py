"""Commits and rollbacks inside a Django `TestCase`, which pytest-django's ``django_db`` also uses.

Such a test runs in one transaction that never commits, and all of the adapter's statements join it, so that the end of
the test undoes them. An *own block* is an ``atomic()`` block that the test or the code under test opens. It is only a
savepoint here, but it has to behave as the transaction that it is in production:

- When the outermost own block ends without a rollback, the changes that wait for the commit are made.
- A write that production makes on the adapter's own connection, such as the pause of a queue, survives the rollback of
  an own block. Here it is undone with the savepoint, so it is repeated afterwards.

Django has no hook for either, so the methods for savepoints are wrapped on the test's connection.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

_ATTRIBUTE = "celeriac_own_blocks"


def is_in_test_case(connection: Any) -> bool:
    """Return whether the connection is in the transaction of a `TestCase`."""
    return _test_case_depth(connection) > 0


def is_in_own_block(connection: Any) -> bool:
    """Return whether an own block is open. One without a savepoint does not count: its rollback would break the test."""
    depth = _test_case_depth(connection)
    # The outermost block has no entry in `savepoint_ids`.
    return depth > 0 and any(connection.savepoint_ids[depth - 1 :])


def _test_case_depth(connection: Any) -> int:
    """Return the depth, from 1, of the innermost block that a `TestCase` has opened, or 0."""
    blocks = enumerate(connection.atomic_blocks, 1)
    return max((depth for depth, block in blocks if block._from_testcase), default=0)  # noqa: SLF001 - Django's only sign


class OwnBlocks:
    """Follows the savepoints of one connection. What it holds is dropped when the outermost own block ends."""

    def __init__(self, connection: Any) -> None:
        self.on_commit: Callable[[], None] | None = None
        """Called when that block ends. Django releases a savepoint also after rolling it back, so it has to find out which."""
        self.lasting_writes: list[Callable[[], object]] = []
        """The functions that repeat the writes which have to survive a rollback, in order."""
        self._connection = connection
        self._write_counts: dict[str, int] = {}
        """By savepoint, the number of lasting writes before it. One that is missing is older than all of them."""

        self._create = connection.savepoint
        self._roll_back = connection.savepoint_rollback
        self._release = connection.savepoint_commit
        connection.savepoint = self._savepoint
        connection.savepoint_rollback = self._savepoint_rollback
        connection.savepoint_commit = self._savepoint_commit

    def _savepoint(self) -> str:
        savepoint: str = self._create()
        if self.lasting_writes:
            self._write_counts[savepoint] = len(self.lasting_writes)
        return savepoint

    def _savepoint_rollback(self, savepoint: str) -> None:
        self._roll_back(savepoint)
        for write in self.lasting_writes[self._write_counts.get(savepoint, 0) :]:
            write()

    def _savepoint_commit(self, savepoint: str) -> None:
        self._release(savepoint)
        if is_in_own_block(self._connection):
            return

        on_commit = self.on_commit
        self.on_commit = None
        self.lasting_writes.clear()
        self._write_counts.clear()
        if on_commit is not None:
            on_commit()


def own_blocks(connection: Any) -> OwnBlocks:
    """Return the `OwnBlocks` of a connection, and create it at the first use."""
    if _ATTRIBUTE not in vars(connection):
        setattr(connection, _ATTRIBUTE, OwnBlocks(connection))
    blocks: OwnBlocks = getattr(connection, _ATTRIBUTE)
    return blocks

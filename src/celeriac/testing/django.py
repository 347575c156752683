"""Django's transactions in a sandbox, for an app whose broker is ``django://``.

That broker stores a message in the caller's transaction. A sandbox stores it in memory, so it keeps the message back
until the ``atomic()`` block has ended, and so it does with revocations and changes of schedules. Django has no hook for
a rollback, or for a commit inside a `TestCase`, so the methods of `Atomic` and those for savepoints are wrapped while
the sandbox is open.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, TypeVar
from unittest import mock

from asgiref.sync import sync_to_async
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.transaction import Atomic

from celeriac._core.model.message import Message
from celeriac._core.model.ports import PendingChange, PendingChanges, Transactions
from celeriac._core.runtime.pending_changes import apply_changes

T = TypeVar("T")


class _Block:
    """An open ``atomic()`` block, and the messages and changes that wait for its commit.

    The changes are revocations and changes of schedules. `depth` counts all open blocks of the connection, including
    those of a `TestCase`. Only a block at depth 1 is therefore really committed when it ends.
    """

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self.kept_back: list[Message | PendingChange] = []
        self.savepoints: dict[str, int] = {}
        """For each savepoint that was created in it, the length of `kept_back` at that time."""


class _SandboxChanges:
    """The `PendingChanges` of some nested blocks, the outermost first."""

    def __init__(self, blocks: Sequence[_Block]) -> None:
        self._blocks = blocks

    def add(self, change: PendingChange) -> None:
        self._blocks[-1].kept_back.append(change)

    def surviving(self) -> Sequence[PendingChange]:
        return [each for block in self._blocks for each in block.kept_back if isinstance(each, PendingChange)]

    def revokes(self, task_id: str) -> bool:
        return any(task_id in change.revoked_ids for change in self.surviving())

    def cancel_sent(self, ids: Sequence[str]) -> None:
        """Do nothing, because no task runs between the commit and the changes."""


class _OpenBlocks(threading.local):
    def __init__(self) -> None:
        self.stack: list[_Block] = []


class SandboxTransactions:
    """The `ImplicitTransactions` of a sandbox: it tells the producer which transaction the caller is in.

    It follows the ``atomic()`` blocks on the broker's database. Blocks that were opened before the sandbox, and those
    that a `TestCase` opens around a test, are ignored.

    Args:
        url: The broker's URL.
        on_commit: Called with the messages of an outermost block that has committed.
    """

    def __init__(self, url: str, on_commit: Callable[[Sequence[Message]], None]) -> None:
        self._alias = url.partition("://")[2].strip("/") or DEFAULT_DB_ALIAS
        self.is_default: bool = self._alias == DEFAULT_DB_ALIAS
        self._on_commit = on_commit
        self._open = _OpenBlocks()

    def current(self) -> _Block | None:
        """Return the caller's innermost block, if there is one."""
        return self._open.stack[-1] if self._open.stack else None

    def joined(self) -> AbstractContextManager[None]:
        """Return a context manager that does nothing, because a store in memory cannot join a transaction."""
        return nullcontext()

    def pending_changes(self, open_part: Callable[[], Transactions | None]) -> PendingChanges | None:
        """Return the changes that wait for the end of the caller's outermost block, if there is one."""
        del open_part
        return _SandboxChanges(self._open.stack) if self._open.stack else None

    def await_committed_changes(
        self, open_part: Callable[[], Transactions | None], make_left: Callable[[Sequence[bytes]], None]
    ) -> None:
        """Do nothing, because no task runs between a commit and its changes."""

    def run_sync(self, call: Callable[[], T]) -> Awaitable[T]:
        """Run `call` where the ORM runs awaited queries."""
        return sync_to_async(call)()

    def keep_back(self, messages: Sequence[Message]) -> bool:
        """Keep messages until the caller's block ends. Return False if there is none."""
        block = self.current()
        if block is not None:
            block.kept_back += messages
        return block is not None

    @contextmanager
    def apart(self) -> Iterator[None]:
        """Hide the caller's blocks, also from the tasks that run on its thread."""
        stack = self._open.stack
        self._open.stack = []
        try:
            yield
        finally:
            self._open.stack = stack

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Follow the ``atomic()`` blocks of all threads."""
        enter_block = Atomic.__enter__
        exit_block = Atomic.__exit__

        def on_enter(atomic: Any) -> None:
            enter_block(atomic)
            if self._counts(atomic):
                self._begin()

        def on_exit(atomic: Any, kind: Any, error: Any, trace: Any) -> None:
            leave = partial(exit_block, atomic, kind, error, trace)
            block = self.current() if self._counts(atomic) else None
            # If the depths differ, the block that is ending is not the one on top of our stack.
            if block is not None and block.depth == len(connections[self._alias].atomic_blocks):
                self._end(leave, has_raised=kind is not None)
            else:
                leave()

        with mock.patch.multiple(Atomic, __enter__=on_enter, __exit__=on_exit), self._watching_savepoints():
            yield

    @contextmanager
    def _watching_savepoints(self) -> Iterator[None]:
        """Follow ``transaction.savepoint()`` and ``transaction.savepoint_rollback()``."""
        base: Any = BaseDatabaseWrapper  # Django's stubs lack its private methods
        create = base._savepoint  # noqa: SLF001 - a connection may have wrappers of the public methods
        roll_back = base._savepoint_rollback  # noqa: SLF001 - as above

        def on_create(connection: Any, savepoint: str) -> None:
            create(connection, savepoint)
            block = self.current()
            if block is not None and connection.alias == self._alias:
                block.savepoints[savepoint] = len(block.kept_back)

        def on_rollback(connection: Any, savepoint: str) -> None:
            roll_back(connection, savepoint)
            block = self.current()
            if block is not None and connection.alias == self._alias and savepoint in block.savepoints:
                del block.kept_back[block.savepoints[savepoint] :]

        with mock.patch.multiple(BaseDatabaseWrapper, _savepoint=on_create, _savepoint_rollback=on_rollback):
            yield

    def _counts(self, atomic: Any) -> bool:
        return (atomic.using or DEFAULT_DB_ALIAS) == self._alias and not atomic._from_testcase  # noqa: SLF001 - Django's only sign

    def _begin(self) -> None:
        connection = connections[self._alias]
        block = _Block(len(connection.atomic_blocks))
        self._open.stack.append(block)
        # Django calls the `on_commit` callbacks while it leaves the block, before `_end` could commit it. The caller's
        # callbacks may send tasks or raise, so ours is registered now, which makes it the first.
        if block.depth == 1:
            connection.on_commit(partial(self._commit, block))

    def _end(self, leave: Callable[[], object], has_raised: bool) -> None:
        """End the innermost block. `leave` is Django's own ``__exit__``. After a rollback, what it holds is dropped."""
        connection = connections[self._alias]
        block = self._open.stack.pop()
        is_doomed = has_raised or connection.needs_rollback or connection.closed_in_transaction
        leave()
        if not is_doomed:
            self._commit(block)

    def _commit(self, block: _Block) -> None:
        """Pass what a block holds to the enclosing block or, if there is none, send the messages and apply the changes.

        For a block at depth 1, this is called twice: by Django's ``on_commit``, and then by `_end`. The first call
        empties the block, so nothing is sent twice.
        """
        kept_back = block.kept_back
        block.kept_back = []
        outer = self.current()
        if outer is not None:
            outer.kept_back += kept_back
            return

        if messages := [each for each in kept_back if isinstance(each, Message)]:
            self._on_commit(messages)
        apply_changes(each for each in kept_back if isinstance(each, PendingChange))

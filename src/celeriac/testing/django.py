"""Django's transactions in a sandbox, for an app whose broker is ``django://``.

That broker stores a message in the caller's transaction. A sandbox stores it in memory, so it keeps the message back
until the ``atomic()`` block has ended. Django has no hook for a rollback, or for a commit inside a `TestCase`, so the
methods of `Atomic` are wrapped while the sandbox is open.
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
from django.db.transaction import Atomic

from celeriac._core.model.message import Message

T = TypeVar("T")


class _Block:
    """An open ``atomic()`` block, at a depth from 1, and the messages that were sent in it."""

    def __init__(self, depth: int) -> None:
        self.depth = depth
        self.messages: list[Message] = []


class _OpenBlocks(threading.local):
    def __init__(self) -> None:
        self.stack: list[_Block] = []


class SandboxTransactions:
    """The `ImplicitTransactions` of a sandbox. Blocks that are older than it, or belong to a `TestCase`, do not count.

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
        """Return a block that changes nothing."""
        return nullcontext()

    def run_sync(self, call: Callable[[], T]) -> Awaitable[T]:
        """Run `call` where the ORM runs awaited queries."""
        return sync_to_async(call)()

    def hold(self, messages: Sequence[Message]) -> bool:
        """Keep messages until the caller's block ends. Return False if there is none."""
        block = self.current()
        if block is not None:
            block.messages += messages
        return block is not None

    @contextmanager
    def as_worker(self) -> Iterator[None]:
        """Hide the caller's blocks from the tasks that run on its thread."""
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

        def on_exit(atomic: Any, kind: object, error: object, trace: object) -> None:
            leave = partial(exit_block, atomic, kind, error, trace)
            block = self.current() if self._counts(atomic) else None
            if block is not None and block.depth == len(connections[self._alias].atomic_blocks):
                self._end(leave, has_raised=kind is not None)
            else:
                leave()

        with mock.patch.multiple(Atomic, __enter__=on_enter, __exit__=on_exit):
            yield

    def _counts(self, atomic: Any) -> bool:
        return (atomic.using or DEFAULT_DB_ALIAS) == self._alias and not atomic._from_testcase  # noqa: SLF001 - Django's only sign

    def _begin(self) -> None:
        connection = connections[self._alias]
        block = _Block(len(connection.atomic_blocks))
        self._open.stack.append(block)
        if block.depth == 1:  # before the caller's own callbacks, which may send tasks or raise
            connection.on_commit(partial(self._commit, block))

    def _end(self, leave: Callable[[], object], has_raised: bool) -> None:
        connection = connections[self._alias]
        block = self._open.stack.pop()
        is_doomed = has_raised or connection.needs_rollback or connection.closed_in_transaction
        leave()
        if not is_doomed:
            self._commit(block)

    def _commit(self, block: _Block) -> None:
        messages = block.messages
        block.messages = []
        if messages and not self.hold(messages):
            self._on_commit(messages)

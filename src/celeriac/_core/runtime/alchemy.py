"""Questions about the SQLAlchemy sessions and connections of user code. SQLAlchemy is not imported."""

from __future__ import annotations

from typing import Any


def unscoped(transaction: Any) -> Any:
    """Return the caller's session of a `scoped_session` or `async_scoped_session`, and anything else unchanged."""
    return transaction() if hasattr(transaction, "session_factory") else transaction


def is_asynchronous(transaction: object) -> bool:
    """Return whether the option `transaction` is an `AsyncSession` or an `AsyncConnection`."""
    return hasattr(unscoped(transaction), "run_sync")


def is_autocommit(connection: Any) -> bool:
    """Return whether each statement commits at once. SQLAlchemy reports a transaction even then."""
    return bool(connection._is_autocommit_isolation())  # noqa: SLF001 - it has no public name


def has_unflushed_changes(session: Any) -> bool:
    """Return whether a session has added, deleted or modified objects that it has not written yet."""
    return bool(session.new or session.deleted or any(map(session.is_modified, session.dirty)))


def is_in_begin_block(session_or_connection: Any) -> bool:
    """Return whether the transaction is that of ``with ....begin():``, and has not just begun with a query."""
    return session_or_connection._trans_context_manager is not None  # noqa: SLF001 - as above

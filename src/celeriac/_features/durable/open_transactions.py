"""Detection of the database transactions that the body of a durable task has opened.

A wait unwinds the body, which would roll such a transaction back while its steps stay recorded.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from celeriac._client.integration import Integration


class TransactionCheck:
    """Tells the transactions that a body opens from those around it, such as that of a test.

    Create it on the body's thread when the body begins. It never connects to a database.
    """

    def __init__(self, integration: Integration | None) -> None:
        self._integration = integration
        self._outer = None if self._integration is None else self._integration.current_transaction()
        self._outer_depths = {connection: _depth_of(connection) for connection in _django_connections()}

    def opened_since(self) -> str | None:
        """Describe a transaction that the caller is in and that was opened after this check was created, if there is one.

        A savepoint in an earlier transaction counts. Transactions belong to threads, so those of other threads do not.
        """
        for connection in _django_connections():
            if _depth_of(connection) > self._outer_depths.get(connection, 0):
                return f"a Django transaction on the database {connection.alias!r}"
        integration = self._integration
        if integration is not None:
            transaction = integration.current_transaction()
            if transaction is not None and transaction is not self._outer:
                return f"a transaction of {type(integration).__name__}"
        return None


def _django_connections() -> list[Any]:
    """Return the caller's connections, if Django is in use."""
    if "django.db" not in sys.modules:
        return []
    connections = getattr(sys.modules["django.db"], "connections", None)  # another thread may be importing it
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(connections.all(initialized_only=True))


def _depth_of(connection: Any) -> int:
    """Return the number of open transactions and savepoints, without those of Django's `TestCase`."""
    # A test's connection may be shared with threads on which the check was not created.
    depth = sum(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)
    if connection.in_atomic_block:
        is_manual = not connection.commit_on_exit
    else:
        is_manual = connection.connection is not None and not connection.autocommit
    # With AUTOCOMMIT off in the settings, nothing shows whether a transaction has begun.
    if is_manual and connection.settings_dict["AUTOCOMMIT"]:
        return depth + 1
    return depth

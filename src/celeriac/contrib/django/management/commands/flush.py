"""Django's command ``flush``, with which a ``TransactionTestCase`` empties the test database after each test."""

from __future__ import annotations

from typing import Any

from django.core.management.commands import flush

from celeriac._core.runtime.django_tests import is_testing
from celeriac.adapters.sql.django import empty_tables


class Command(flush.Command):  # type: ignore[misc]
    """In tests, also empties the tables of ``django://``. Django leaves them out because they have no models."""

    def handle(self, **options: Any) -> None:
        """Flush the database that the options name."""
        if is_testing():
            empty_tables(options["database"])
        super().handle(**options)

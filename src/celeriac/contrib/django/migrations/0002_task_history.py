"""Creates the table of the task history. It has no model."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from django.db import migrations

from celeriac.adapters.registry import open_backend_class


def create_table(_apps: Any, schema_editor: Any) -> None:
    """Create the table, if it is missing, in the database that is being migrated."""
    connection = schema_editor.connection
    if connection.vendor in {"postgresql", "mysql", "sqlite"}:
        store: Any = open_backend_class(f"django://{connection.alias}", {"create_tables": True}, {})
        with closing(store):
            store.open()
            store.prepare_history()


class Migration(migrations.Migration):  # type: ignore[misc]
    """Reversing it keeps the table."""

    atomic = False  # the adapter uses its own connection and transaction
    dependencies = (("celeriac", "0001_initial"),)
    operations = (migrations.RunPython(create_table, migrations.RunPython.noop),)

"""Creates the tables of the broker and the result backend. They have no models."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from django.db import migrations

from celeriac.adapters.registry import open_backend_class, open_broker_class


def create_tables(_apps: Any, schema_editor: Any) -> None:
    """Create the missing tables in the database that is being migrated."""
    connection = schema_editor.connection
    if connection.vendor not in {"postgresql", "mysql", "sqlite"}:
        return  # a project may have further databases of other kinds
    url, options = f"django://{connection.alias}", {"create_tables": True}
    stores: list[Any] = [open_broker_class(url, options), open_backend_class(url, options, {})]
    for store in stores:
        with closing(store):
            store.open()


class Migration(migrations.Migration):  # type: ignore[misc]
    """Reversing it keeps the tables, because they may hold tasks."""

    initial = True
    atomic = False  # the adapter uses its own connection and transaction
    operations = (migrations.RunPython(create_tables, migrations.RunPython.noop),)

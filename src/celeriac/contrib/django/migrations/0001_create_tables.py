"""Creates the tables of the broker, the result backend and the task history. They have no models."""

from __future__ import annotations

from django.db import migrations

from celeriac.contrib.django.models import create_tables


class Migration(migrations.Migration):  # type: ignore[misc]
    """Reversing it keeps the tables, because they may hold tasks."""

    initial = True
    atomic = False  # the adapter uses its own connection and transaction
    operations = (migrations.RunPython(lambda _, editor: create_tables(editor.connection), migrations.RunPython.noop),)

"""Creates the tables that index failures and dead letters. They have no models."""

from __future__ import annotations

from django.db import migrations

from celeriac.contrib.django.models import create_tables


class Migration(migrations.Migration):  # type: ignore[misc]
    """Reversing it keeps the tables."""

    atomic = False  # the adapter uses its own connection and transaction
    dependencies = (("celeriac", "0002_task_history"),)
    operations = (migrations.RunPython(lambda _, editor: create_tables(editor.connection), migrations.RunPython.noop),)

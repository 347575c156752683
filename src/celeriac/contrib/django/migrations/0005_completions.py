"""Adds the table of the completion records of atomic tasks."""

from __future__ import annotations

from django.db import migrations

from celeriac.contrib.django.models import create_tables


class Migration(migrations.Migration):  # type: ignore[misc]
    """Reversing it keeps the table."""

    atomic = False  # the adapter uses its own connection and transaction
    dependencies = (("celeriac", "0004_lanes"),)
    operations = (migrations.RunPython(lambda _, editor: create_tables(editor.connection), migrations.RunPython.noop),)

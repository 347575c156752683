"""Adds the columns and indexes of lanes to the table of messages."""

from __future__ import annotations

from django.db import migrations

from celeriac.contrib.django.models import create_tables


class Migration(migrations.Migration):  # type: ignore[misc]
    """Reversing it keeps them."""

    atomic = False  # the adapter uses its own connection and transaction
    dependencies = (("celeriac", "0003_failures"),)
    operations = (migrations.RunPython(lambda _, editor: create_tables(editor.connection), migrations.RunPython.noop),)

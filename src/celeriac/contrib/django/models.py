"""The creation of the tables. They have no models, but Django sends `post_migrate` only to apps with this module."""

from __future__ import annotations

from typing import Any

from django.apps import apps
from django.db import connections, router
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import post_migrate

from celeriac.adapters.registry import open_backend_class, open_broker_class


def create_tables(connection: Any) -> None:
    """Create or upgrade the tables of the broker, the result backend and the task history. Idempotent."""
    if connection.vendor not in {"postgresql", "mysql", "sqlite"}:
        return  # a project may have further databases of other kinds
    url = f"django://{connection.alias}"
    backend = open_backend_class(url, {}, {})
    assert backend is not None, "the URL names a backend"
    for store in (open_broker_class(url, {}), backend):
        store.migrate_schema(may_upgrade=True, is_dry_run=False)


def _create_without_migrations(using: str, plan: object = None, **_: Any) -> None:
    """Create the tables in a test database that is built with migrations turned off. `flush` sends no `plan`."""
    is_off = MigrationLoader.migrations_module("celeriac")[0] is None
    if is_off and plan is not None and router.allow_migrate(using, "celeriac"):
        create_tables(connections[using])


post_migrate.connect(_create_without_migrations, sender=apps.get_app_config("celeriac"))

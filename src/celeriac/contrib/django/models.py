"""The creation of the tables. They have no models, but Django sends `post_migrate` only to apps with this module."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any, cast

from django.apps import apps
from django.db import connections, router
from django.db.migrations.loader import MigrationLoader
from django.db.models.signals import post_migrate

from celeriac.adapters.registry import open_backend_class, open_broker_class

if TYPE_CHECKING:
    from celeriac.adapters.sql.django import DjangoBackend


def create_tables(connection: Any) -> None:
    """Create or upgrade the tables of the broker, the result backend and the task history. Idempotent."""
    if connection.vendor not in {"postgresql", "mysql", "sqlite"}:
        return  # a project may have further databases of other kinds
    url = f"django://{connection.alias}"
    options = {"create_tables": True}
    backend = cast("DjangoBackend", open_backend_class(url, options, {}))
    with closing(open_broker_class(url, options)) as broker, closing(backend):
        broker.open()
        backend.open()
        backend.prepare_history()


def _create_without_migrations(using: str, plan: object = None, **_: Any) -> None:
    """Create the tables in a test database that is built with migrations turned off. `flush` sends no `plan`."""
    is_off = MigrationLoader.migrations_module("celeriac")[0] is None
    if is_off and plan is not None and router.allow_migrate(using, "celeriac"):
        create_tables(connections[using])


post_migrate.connect(_create_without_migrations, sender=apps.get_app_config("celeriac"))

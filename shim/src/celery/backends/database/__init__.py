"""The SQL result backend as programs see it that read its tables themselves, such as Airflow."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

import sqlalchemy as sa
from sqlalchemy import orm

from celeriac._settings import Settings
from celeriac.app.base import Celeriac
from celeriac.result.backend import STORE_CLASSES, ResultStore
from celery.app.base import Celery
from celery.backends import base  # noqa: F401 - it extends `ResultStore`
from celery.backends.database.models import Row, Task, TaskSet
from celery.backends.database.session import SessionManager
from celery.utils.time import maybe_iso8601, to_utc

__all__ = ["DatabaseBackend", "SessionManager", "Task", "TaskSet", "retry", "session_cleanup"]

T = TypeVar("T")


@contextmanager
def session_cleanup(session: orm.Session) -> Iterator[None]:
    """Close the session at the end of the block, which rolls back whatever was not committed."""
    with session:
        yield


def retry(function: Callable[..., T]) -> Callable[..., T]:
    """Decorate a function to be tried up to ``max_retries`` times (a keyword argument, default 3) on database errors."""

    @functools.wraps(function)
    def retrying(*args: Any, max_retries: int = 3, **kwargs: Any) -> T:
        for _ in range(max_retries - 1):
            with suppress(sa.exc.DBAPIError, sa.exc.InvalidRequestError, orm.exc.StaleDataError):
                return function(*args, **kwargs)
        return function(*args, **kwargs)

    return retrying


class _FixedSettings(Settings):
    """Settings whose result backend is not replaced by ``CELERY_RESULT_BACKEND``."""

    def __getitem__(self, key: str) -> Any:
        return self.changes[key] if key == "result_backend" else super().__getitem__(key)


def _app_with_results_at(app: Celeriac, url: str) -> Celeriac:
    """Return an app with the settings of `app`, which are read at its first use, and another result backend."""
    other = Celery(app.main, set_as_current=False)
    other.conf = _FixedSettings({"result_backend": url}, app.conf.without_defaults, owner=other)
    return other


class DatabaseBackend(ResultStore):
    """The class of `app.backend` if results are in a SQL database. With a `url`, it uses that database."""

    taskset_cls = TaskSet

    def __init__(self, app: Celeriac, url: str | None = None, dburi: str | None = None) -> None:
        super().__init__(app)
        url = url or dburi
        if url:
            self.app = _app_with_results_at(app, f"db+{url.removeprefix('db+')}")

    def as_uri(self, include_password: bool = False) -> str:
        """Return the database's SQLAlchemy URL, with the password masked unless `include_password` is true."""
        return super().as_uri(include_password).removeprefix("db+").removeprefix("database+")

    def get_task_meta(self, task_id: str, cache: bool = True) -> dict[str, Any]:
        """Return the record of a task. Its ``date_done`` is a naive datetime in UTC, as in the table."""
        meta = super().get_task_meta(task_id)
        if done_at := maybe_iso8601(meta["date_done"]):
            meta["date_done"] = to_utc(done_at).replace(tzinfo=None)
        return meta

    def _adapter(self) -> Any:
        return self.app._celeriac.result_consumer.backend()

    def ResultSession(self) -> orm.Session:  # noqa: N802 - Celery's public name
        """Return a new session on the result database, whose tables then exist."""
        database = self._adapter().database
        engine = database.check_open()
        # The default schema of Celeriac's own tables does not hold the results.
        options = {} if database.schema == database.named_schema else {"schema_translate_map": None}
        level = "SERIALIZABLE" if engine.name == "sqlite" else "READ COMMITTED"
        return orm.Session(engine.execution_options(isolation_level=level, **options))

    @functools.cached_property
    def task_cls(self) -> type[Any]:
        """The model of the table that `database_table_names` and `database_table_schemas` select."""
        table = self._adapter().results.tasks.table
        if table.fullname == Task.__tablename__:
            return Task
        model = type("Task", (), {"to_dict": Row.to_dict})
        orm.registry().map_imperatively(model, Task.__table__.to_metadata(sa.MetaData(), table.schema, name=table.name))
        return model


STORE_CLASSES["sql"] = DatabaseBackend

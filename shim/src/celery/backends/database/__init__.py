"""Celery's class for the SQL result backend, for programs that extend it or read its tables, such as Airflow.

`DatabaseBackend` writes no rows itself. Its methods pass each state to an app, whose built-in SQL adapter writes it. If
the instance has a database URL, that is a second, hidden app with this URL as its result backend. A subclass always
needs such an app: the subclass is itself the result backend of the program's app, so it would only call itself again.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

import sqlalchemy as sa
from sqlalchemy import orm

from celeriac._core.model.errors import BackendMisconfigured
from celeriac._settings import Settings
from celeriac._settings.addresses import backend_url
from celeriac.app.base import Celeriac
from celeriac.result.backend import STORE_CLASSES, ResultStore, write_state
from celery._attributes import derived
from celery._overrides.results import ENCODING, store_name
from celery.app.base import Celery
from celery.backends import base  # noqa: F401 - it extends `ResultStore`
from celery.backends._adapter import CeleryBackendAdapter
from celery.backends.database.models import Row, Task, TaskSet
from celery.backends.database.session import SessionManager
from celery.utils.time import maybe_iso8601, maybe_timedelta, to_utc

__all__ = ["DatabaseBackend", "SessionManager", "Task", "TaskSet", "retry", "session_cleanup"]

T = TypeVar("T")

_BUILT_IN = dict.fromkeys(("db", "database"), "celeriac.adapters.sql.backend:SqlBackend")
"""The `override_backends` of the hidden app. With them, its URL always selects the built-in adapter."""
_ROW_FORMAT = ("task_cls", "taskset_cls", "_get_result_meta", *ENCODING)
"""The attributes with which Celery builds a row. Here the adapter builds it, so a subclass must not override them."""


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


def _apps_by_url(_conf: Settings) -> dict[str, Celeriac]:
    """Return an empty cache. `conf.derived` keeps it, so the callers with the same settings share one."""
    return {}


def _app_with_results_at(app: Celeriac, url: str) -> Celeriac:
    """Return an app with the settings of `app`, which are read at its first use, and another result backend."""
    # Each thread has its own instance of a subclass, and they should share their connections.
    apps = app.conf.derived(_apps_by_url) if app.conf.is_loaded else {}
    if url not in apps:
        other = Celery(app.main, set_as_current=False)
        changes = {"result_backend": url, "override_backends": _BUILT_IN}
        other.conf = _FixedSettings(changes, app.conf.without_defaults, bound_app=other)
        apps[url] = other
    return apps[url]


class DatabaseBackend(ResultStore):
    """The class of `app.backend` if results are in a SQL database. With a `url`, it uses that database.

    A subclass that the app selects receives each state. Its inherited methods pass it on to Celeriac's adapter.
    """

    supports_autoexpire = supports_native_join = False
    taskset_cls = TaskSet
    expires = derived(lambda self: maybe_timedelta(self.prepare_expires(None)))

    def __init__(self, app: Celeriac, url: str | None = None, dburi: str | None = None) -> None:
        super().__init__(app)
        url = url or dburi
        if not url and type(self) is not DatabaseBackend and store_name(app.conf) == "sql":
            url = backend_url(app.conf)
        if url:
            self.app = _app_with_results_at(app, f"db+{url.removeprefix('db+').removeprefix('database+')}")

    @classmethod
    def as_adapter(cls, url: str, options: Mapping[str, Any]) -> CeleryBackendAdapter:
        """Return the adapter through which Celeriac uses this class. Raises BackendMisconfigured."""
        if "://" not in url:
            raise BackendMisconfigured(f"result_backend: {cls.__name__} needs a database; write {url}+URL")
        changed = [name for name in _ROW_FORMAT if getattr(cls, name) is not getattr(DatabaseBackend, name)]
        if changed:
            raise BackendMisconfigured(
                f"result_backend: {cls.__name__}.{changed[0]} would have no effect; name other tables in "
                "database_table_names, or subclass BaseBackend to write rows of your own"
            )
        return CeleryBackendAdapter(cls, url, options)

    def store_result(
        self: Any, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> Any:
        """Store the state of a task, and return `result` in the form in which it is stored."""
        encoded = self.encode_result(result, state)
        # A subclass may override `_store_result`, which in Celery receives the encoded value. Without a subclass, the
        # original value is passed on, and `write_state` encodes it.
        is_subclass = type(self) is not DatabaseBackend
        self._store_result(task_id, encoded if is_subclass else result, state, traceback, request=request)
        return encoded

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Any = None, **_: Any
    ) -> None:
        write_state(self.app, task_id, state, result, request, traceback)

    def forget(self, task_id: str) -> None:
        """Delete the record of a task."""
        self._forget(task_id)

    def save_group(self, group_id: str, result: Any) -> Any:
        """Store a `GroupResult`."""
        return self._save_group(group_id, result)

    def restore_group(self, group_id: str, cache: bool = True) -> Any:
        """Return a stored `GroupResult`, or None."""
        return (self._restore_group(group_id) or {}).get("result")

    def delete_group(self, group_id: str) -> None:
        """Delete a stored `GroupResult`."""
        self._delete_group(group_id)

    _forget = ResultStore.forget
    _save_group = ResultStore.save_group
    _delete_group = ResultStore.delete_group

    def _restore_group(self, group_id: str) -> dict[str, Any] | None:
        group = super().restore_group(group_id)
        return None if group is None else {"result": group}

    def as_uri(self, include_password: bool = False) -> str:
        """Return the database's SQLAlchemy URL, with the password masked unless `include_password` is true."""
        return super().as_uri(include_password).removeprefix("db+").removeprefix("database+")

    def get_task_meta(self, task_id: str, cache: bool = True) -> dict[str, Any]:
        """Return the record of a task. Its ``date_done`` is a naive datetime in UTC, as in the table."""
        return self._get_task_meta_for(task_id)

    def _get_task_meta_for(self, task_id: str) -> dict[str, Any]:
        meta = super().get_task_meta(task_id)
        if done_at := maybe_iso8601(meta["date_done"]):
            meta["date_done"] = to_utc(done_at).replace(tzinfo=None)
        return meta

    def _adapter(self) -> Any:
        return self.app._celeriac.result_consumer.backend()

    def ResultSession(self, session_manager: Any = None) -> orm.Session:  # noqa: N802 - Celery's public name
        """Return a new session on the result database, whose tables then exist. `session_manager` creates it if given."""
        if session_manager is not None:
            conf = self.app.conf
            options = {"short_lived_sessions": conf["database_short_lived_sessions"]}
            options |= conf["database_engine_options"] or {}
            return session_manager.session_factory(dburi=self.as_uri(include_password=True), **options)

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

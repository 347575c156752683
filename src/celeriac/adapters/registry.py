"""Finding, importing and instantiating the broker or result backend that a URL names.

The code that sends and runs tasks does not import adapters. When it needs a store, it calls this module, mostly through
`celeriac._settings.adapters`. An adapter and its driver are therefore imported only if a URL asks for them, and a
missing driver is reported with the command that installs it.

The adapter is chosen by the scheme of the URL. Built-in adapters have a row in `celeriac.adapters.table`, which gives
the path of the class and the extra that installs its driver. For any other scheme, the entry points of the installed
distributions are searched. A broker or a backend can also be named by the path of its class, and a backend by an alias.
A backend class that is written for Celery is wrapped in an adapter by the compatibility package.

Despite their names, `open_broker_class`, `open_backend_class` and `open_built_in_backend` do not connect: the caller
has to call `open` on the object that they return. The module also creates the few other objects from the adapters'
packages that outside code needs, such as the server of ``celeriac serve``.
"""

from __future__ import annotations

import importlib
import importlib.util
import re
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import quote
from weakref import WeakValueDictionary

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import BackendMisconfigured, BrokerMisconfigured, ImproperlyConfigured
from celeriac._core.model.ports import Backend, BlobStore, Broker, Clock, StateBackend
from celeriac._core.model.ports.markers import ScopeCheck
from celeriac._core.model.stores.urls import mask_url, parse_url
from celeriac._core.runtime.event_loop import process_loop
from celeriac._core.system.fork import around_fork
from celeriac._core.system.interpreter import EXTRAS_WITHOUT_BUILD
from celeriac.adapters.base.errors import MissingDriver
from celeriac.adapters.base.options import refuse_tls_options
from celeriac.adapters.table import (
    BACKENDS,
    BROKERS,
    DRIVER_IMPORTS,
    SQL_EXTRAS,
    Adapter,
    backend_row,
    broker_row,
    find_row,
)

if TYPE_CHECKING:
    from celeriac.adapters.base.identity import BrokerIdentity

BROKER_GROUP = "celeriac.brokers"
BACKEND_GROUP = "celeriac.backends"
"""Entry point groups in which other distributions register adapters as ``scheme = module:class``."""

CELERY_BACKEND_GROUP = "celery.result_backends"
"""The group of result backends that are written for Celery. They need the ``celery`` compatibility package."""
BACKEND_ALIASES: dict[str, Any] = {}
"""Result backend classes, or their dotted paths, by scheme. The setting ``override_backends`` takes precedence."""

CLIENT_BROKERS: WeakValueDictionary[int, Broker] = WeakValueDictionary()
"""The brokers of this process by their `id`, except those of workers. The test sandbox blocks them."""
BROKER_HOOKS: list[Callable[[Broker], None]] = []
"""Functions that are called with each new broker."""

DISABLED = frozenset({"disabled", "disabled://"})
_BACKEND_CLASS = re.compile(r"[\w.]+[.:]\w+(?=$|(?:\+[\w+]+)?://)")
"""The path of a class: alone, in place of a URL's scheme, or before the scheme and a plus sign."""


def load_broker_class(url: str, class_path: str = "") -> type[Broker]:
    """Return the class with the dotted name `class_path`, or else the built-in or installed one for a URL.

    Raises:
        BrokerMisconfigured: No adapter supports the scheme, its driver is missing, or the class is not a broker.
    """
    path = class_path or _find(BROKERS, BROKER_GROUP, url, BrokerMisconfigured)
    if path is None:
        raise BrokerMisconfigured(_unknown_scheme_message("broker_url", url, BROKERS, BROKER_GROUP))
    try:
        cls = _load(path, url, BrokerMisconfigured)
    except BrokerMisconfigured as exc:
        if "Transport" in class_path:  # probably kombu's, so that repairing the import would not help
            raise _not_a_broker(class_path) from exc
        raise
    if not (isinstance(cls, type) and issubclass(cls, Broker)):
        raise _not_a_broker(class_path or cls)
    return cls


def _not_a_broker(name: object) -> BrokerMisconfigured:
    """Return the error for a class that is named as a broker and is none."""
    return BrokerMisconfigured(
        f"{name} is not a subclass of Broker, and a kombu transport class cannot be used; use a built-in broker URL, "
        "or port the class as docs/extending/write-a-broker.md describes"
    )


def open_broker_class(url: str, options: Mapping[str, Any], class_path: str = "") -> Broker:
    """Return a new, unopened broker for a URL. Raises as `load_broker_class` does."""
    cls: Any = load_broker_class(url, class_path)
    _check_tls_options(cls, url, options)
    broker: Broker = cls(url, options)
    with suppress(TypeError):  # a class with slots has no weak references
        CLIENT_BROKERS[id(broker)] = broker
    for hook in tuple(BROKER_HOOKS):
        hook(broker)
    return broker


def broker_factory(scheme: str, url: str, options: Mapping[str, Any]) -> Callable[[], Broker]:
    """Return a `StateBackend.make_broker` with the built-in broker for `scheme`, which is imported only when it is called."""

    def make_broker() -> Broker:
        cls: Any = load_broker_class(f"{scheme}://")
        broker: Broker = cls(url, {**options, "result_backend": None})
        return broker

    return make_broker


def aliased_backend(url: object, aliases: Mapping[str, Any] | None) -> Any:
    """Return the class, or its path, that `aliases` or `BACKEND_ALIASES` has for a URL, or None.

    An alias is the URL's scheme, or the part of it before a plus sign, as ``db`` is for ``db+sqlite://``.
    """
    scheme = str(url).partition("://")[0].lower()
    known = {**BACKEND_ALIASES, **(aliases or {})}
    return known.get(scheme) or known.get(scheme.partition("+")[0])


def open_backend_class(
    url: Any, options: Mapping[str, Any], aliases: Mapping[str, Any], app: object = None
) -> Backend | None:
    """Return a new, unopened backend for a URL, alias, dotted class path or class, or None if results are disabled.

    `app` is passed to backends that are written for Celery.

    Raises:
        BackendMisconfigured: No adapter supports the scheme, or its driver is missing.
    """
    if aliased := aliased_backend(url, aliases):
        return _new_backend(_load(aliased, url, BackendMisconfigured), url, options, app)
    if url in DISABLED:
        return None
    if not isinstance(url, str):
        return _new_backend(url, f"{url.__module__}.{url.__qualname__}", options, app)
    if named := _BACKEND_CLASS.match(url):
        return _new_backend(_load(aliases.get(named[0], named[0]), url, BackendMisconfigured), url, options, app)

    path = _find_celery_backend(url) or _find(BACKENDS, BACKEND_GROUP, url, BackendMisconfigured)
    if path is None:
        raise BackendMisconfigured(_unknown_scheme_message("result_backend", url, BACKENDS, BACKEND_GROUP))
    return _new_backend(_load(path, url, BackendMisconfigured), url, options, app)


def names_celery_backend(url: Any, aliases: Mapping[str, Any] | None) -> bool:
    """Return whether a URL selects a backend from `CELERY_BACKEND_GROUP`, such as ``django-db``. Does not import it."""
    if not isinstance(url, str) or url in DISABLED or aliased_backend(url, aliases) or _BACKEND_CLASS.match(url):
        return False
    return _find_celery_backend(url) is not None


def _find_celery_backend(url: str) -> Adapter | _EntryPoint | None:
    """Locate the backend that is written for Celery and has the scheme of a URL, unless one of ours comes first."""
    # Our adapters come first, except for "django-cache". The package django-celery-results has its own format for that
    # name, which Celery's processes may still be reading.
    is_theirs_first = _scheme(url, BackendMisconfigured) == "django-cache"
    if not is_theirs_first and _find(BACKENDS, BACKEND_GROUP, url, BackendMisconfigured):
        return None
    return _find((), CELERY_BACKEND_GROUP, url, BackendMisconfigured)


def open_built_in_backend(url: str, options: Mapping[str, Any]) -> Backend:
    """Return a new, unopened backend for a URL with a built-in scheme, ignoring aliases. Raises BackendMisconfigured."""
    path = _find(BACKENDS, BACKEND_GROUP, url, BackendMisconfigured)
    assert path is not None
    return _new_backend(_load(path, url, BackendMisconfigured), url, options, app=None)


def _new_backend(cls: Any, url: str, options: Mapping[str, Any], app: object) -> Backend:
    """Instantiate a backend class. A class that is written for Celery provides an adapter for itself."""
    if hasattr(cls, "as_adapter"):
        cls = cls.as_adapter
        options = {**options, "app": app}
    elif any(base.__module__ == "celery.backends.base" for base in getattr(cls, "__mro__", ())):
        raise BackendMisconfigured(
            f"result_backend: {mask_url(url)} is written for Celery; replace Celery with the compatibility package"
        )
    else:
        _check_tls_options(cls, url, options)
    made: Backend = cls(url, options)
    return made


def _check_tls_options(cls: Any, url: str, options: Mapping[str, Any]) -> None:
    """Refuse TLS options, unless the class declares that it applies or refuses each of them itself."""
    if not getattr(cls, "handles_tls_options", False):
        refuse_tls_options(
            url, options, mask_url(url), "set up TLS for this system as docs/production/security.md describes"
        )


def import_before_fork(row: Adapter, url: str) -> None:
    """Import an adapter and its driver, if it is in `DRIVER_IMPORTS`."""
    if row.name not in DRIVER_IMPORTS:
        return
    with suppress(Exception):  # the process that opens the store reports the error, with its fix
        _load(row, url, BrokerMisconfigured)
        if path := DRIVER_IMPORTS[row.name]:
            _load(row._replace(path=path), url, BrokerMisconfigured)(url)


def require_driver(package: str, *, needed_by: str, extra: str) -> None:
    """Raise MissingDriver unless a package is installed, for an adapter that imports it only when it connects."""
    with suppress(ImportError):  # an import hook may refuse the package
        if sys.modules.get(package) or importlib.util.find_spec(package):
            return
    raise MissingDriver(f"{needed_by} needs the {package} package", install_command(extra))


def import_driver(module: str, *, needed_by: str, extra: str) -> ModuleType:
    """Import a module of such a package. Raises MissingDriver."""
    try:
        with _importing, process_loop.importing_driver():
            return importlib.import_module(module)
    except ImportError as exc:
        raise MissingDriver(f"{needed_by} needs the module {module} ({exc})", install_command(extra)) from exc


def find_kombu_tables(url: str, options: Mapping[str, Any]) -> Broker | None:
    """Return an unopened reader of the tables of Celery's ``sqla+`` transport, or None if the URL has none."""
    if not url.lower().startswith(("sqla+", "sqlalchemy+")):
        return None
    row = broker_row(url)._replace(path="sql.kombu_tables:KombuTables")
    tables = _load(row, url, BrokerMisconfigured)(url, options)
    tables.open()
    try:
        return tables if tables.exist() else None
    finally:
        tables.close()


def is_sqlite_store(path: str) -> bool:
    """Return whether a file exists and has the format of the SQLite store. Raises BrokerUnavailable."""
    if not Path(path).is_file():
        return False
    from celeriac.adapters.sqlite.schema import is_store_file  # imported lazily: it loads the driver

    return is_store_file(path)


def make_identity(
    store: StateBackend,
    make_broker: Callable[[], Broker],
    namespace: str | None = None,
    default_queue: str = "",
    app_name: str = "",
) -> BrokerIdentity:
    """Return the identity under which a state store knows a broker. Does not connect.

    `add_scope` must not have been called on `store`. `celeriac.adapters.base.scope.identity_in` describes the
    arguments.
    """
    from celeriac.adapters.base.scope import identity_in  # imported lazily: a plain send needs no state

    return identity_in(store, make_broker, namespace, default_queue, app_name)


def find_earlier_store(broker: Broker, default_queue: str, app_name: str) -> ScopeCheck:
    """Check an app without a state store: its open broker may show that it once had one."""
    from celeriac.adapters.base.left_behind import check_without_store  # imported lazily: a plain send needs no state

    return check_without_store(broker, default_queue, app_name)


def add_scope(store: StateBackend, identity: BrokerIdentity, schedule_prefix: str, *, is_store_named: bool) -> None:
    """Separate one broker's keys in a state store from those of other brokers, by wrapping its `kv` in a `ScopedKv`."""
    from celeriac.adapters.base.scope import ScopedKv  # imported lazily: a plain send needs no state

    store.kv = ScopedKv(store.kv, identity, schedule_prefix, is_store_named=is_store_named)


def open_server(url: str, directory: Path, any_name: bool) -> Any:
    """Return the bound `StoreServer` of ``celeriac serve``. Raises BrokerMisconfigured or OSError."""
    row = broker_row(_scheme(url, BrokerMisconfigured))
    if not row.path.startswith("extra.remote."):
        raise BrokerMisconfigured(f"{mask_url(url)} is not a zeromq:// or pyro:// URL")
    listener = _load(row._replace(path=f"extra.remote.{row.name}:{row.name.title()}Listener"), url, BrokerMisconfigured)
    server = _load(row._replace(path="extra.remote.server:StoreServer"), url, BrokerMisconfigured)
    return server(url, listener, directory, any_name)


def open_served_store(path: Path, options: Mapping[str, Any]) -> tuple[Any, Any]:
    """Return the open `ServedBroker` and SQLite backend for one client of ``celeriac serve``."""
    url = f"sqlite:///{quote(str(path))}"
    broker = _load("celeriac.adapters.sqlite.served:ServedBroker", url, BrokerMisconfigured)(url, options)
    backend = _load(backend_row(url), url, BackendMisconfigured)(url, options)
    broker.open()
    backend.open()
    return broker, backend


def open_blob_folder(path: str, clock: Clock) -> BlobStore:
    """Return a blob store that keeps large bodies in a directory."""
    from celeriac.adapters.base.blob_folder import BlobFolder  # imported lazily: rarely needed

    return BlobFolder(path, clock)


def validate_broker_url(url: str) -> None:
    """Raise BrokerMisconfigured if one of the URLs in `url` is malformed."""
    _scheme(url, BrokerMisconfigured)


def can_keep_results(url: str) -> bool:
    """Return whether a broker's URL can also serve as the result backend."""
    validate_broker_url(url)  # a malformed URL is reported as the broker's
    row = broker_row(url)
    return row.keeps_results if row.name else _find(BACKENDS, BACKEND_GROUP, url, BackendMisconfigured) is not None


def may_keep_failures(url: str, state_url: Any) -> bool:
    """Return False for a broker of ours that keeps no failed task with this state store, without loading a driver."""
    # These stores keep failures, as brokers and as state stores. Any other built-in broker needs one of them as its
    # state store, except that the remote ones never keep failures. Of a broker that is not built in, nothing is known.
    stores = ("redis.", "sql.", "sqlite.")
    row = broker_row(url)
    if not row.name or row.path.startswith(("memory.", "amqp.", *stores)):  # RabbitMQ falls back to dead letters
        return True
    return not row.path.startswith("extra.remote.") and backend_row(state_url).path.startswith(stores)


_importing = threading.RLock()
# A fork during an import would leave the module locked in the child forever, so a fork waits for the import.
# The hooks look the lock up each time, because eventlet's monkey patching replaces it.
around_fork(
    before=lambda: _importing.acquire(),  # noqa: PLW0108
    in_parent=lambda: _importing.release(),  # noqa: PLW0108
    in_child=lambda: _importing.release(),  # noqa: PLW0108
)


_Misconfigured = type[BrokerMisconfigured] | type[BackendMisconfigured]


class _EntryPoint(NamedTuple):
    """An adapter that another distribution registers through an entry point."""

    scheme: str
    path: str
    distribution: str
    """The distribution's name and version."""


def _entry_points(group: str) -> list[_EntryPoint]:
    """Return the adapters of other distributions. This scans all installed packages, so use it only for unknown
    schemes.
    """
    from importlib.metadata import entry_points

    return [
        _EntryPoint(
            one.name, one.value, f"{one.dist.name} {one.dist.version}" if one.dist else "an unknown distribution"
        )
        for one in entry_points(group=group)
    ]


def _scheme(url: str, error: _Misconfigured) -> str:
    """Return the scheme of the first URL in `url`. Raises `error` if any of them is malformed."""
    if url.lower().startswith("azureblockblob://"):  # the rest is a connection string, not a URL
        return "azureblockblob"
    try:
        return parse_url(url).scheme
    except ImproperlyConfigured as exc:
        raise error(str(exc)) from None


def _find(known: tuple[Adapter, ...], group: str, url: str, error: _Misconfigured) -> Adapter | _EntryPoint | None:
    """Locate the adapter class for a URL, first among the rows `known` and then among the entry points of `group`.

    Built-in schemes therefore cannot be overridden. Any other scheme must be registered only once.
    """
    scheme = _scheme(url, error)
    row = find_row(known, scheme)
    if row.name:
        return row
    found = [each for each in _entry_points(group) if each.scheme == scheme]
    if len({each.path for each in found}) > 1:
        several = " and ".join(sorted(f"{each.distribution} ({each.path})" for each in found))
        raise error(f"{scheme}:// is declared by several installed distributions, {several}: uninstall all but one")
    return found[0] if found else None


def _load(target: Any, url: str, error: _Misconfigured) -> Any:
    """Import an adapter class from a row, entry point or path, or return a given class. Raises `error` with a fix."""
    path = target
    distribution = ""
    extra = ""
    if isinstance(target, Adapter):
        path = f"celeriac.adapters.{target.path}"
        extra = _extra_of(target, url)
    elif isinstance(target, _EntryPoint):
        path = target.path
        distribution = f" of {target.distribution}"
    if not isinstance(path, str):
        return path

    module, _, name = path.rpartition(":" if ":" in path else ".")
    try:
        with _importing:
            return getattr(_import_adapter(module, error), name)
    except (ImportError, AttributeError) as exc:
        reason = f"cannot load {path}{distribution} for {mask_url(url)}: {exc}"
        if extra in EXTRAS_WITHOUT_BUILD:
            advice = "its driver has no build for PyPy, so use CPython, or else Redis, RabbitMQ or SQL"
            raise MissingDriver(f"{reason}; {advice}") from exc
        if extra and isinstance(exc, ImportError):
            raise MissingDriver(reason, install_command(extra)) from exc
        raise error(reason) from exc


def _import_adapter(module: str, error: _Misconfigured) -> ModuleType:
    """Import the module of an adapter, and set Django up for it if it imports models, as that of ``django-db`` does.

    Only the failed import shows that it does. Setting Django up for every adapter would be slow, and would break a
    project that uses its app before Django can be set up, as in its ``celery.py``.
    """
    try:
        return importlib.import_module(module)
    except Exception as exc:
        not_ready = getattr(sys.modules.get("django.core.exceptions"), "AppRegistryNotReady", ())
        if not isinstance(exc, not_ready) or sys.modules["django.apps"].apps.loading:
            raise

    try:
        sys.modules["django"].setup()
    except Exception as exc:
        raise error(
            f"{module} needs Django's models, but django.setup() raised {type(exc).__name__}: {exc}; "
            "run `manage.py check` to see where"
        ) from exc
    return importlib.import_module(module)


def _extra_of(row: Adapter, url: str) -> str:
    """Return the extra that an adapter needs for a URL. For SQL, that is the one with the database's driver."""
    words = url.lower().partition(":")[0].split("+") if row.name == "sql" else ()
    return next((SQL_EXTRAS[word] for word in words if word in SQL_EXTRAS), row.extra)


def _unknown_scheme_message(field: str, url: str, known: tuple[Adapter, ...], group: str) -> str:
    scheme = parse_url(url).scheme
    available = [f"{name}://" for name in sorted(name for row in known for name in row.schemes)] + [
        f"{each.scheme}:// ({each.distribution})" for each in _entry_points(group)
    ]
    advice = f"another distribution may add it (entry point {group})"
    return (
        f"{field}: no installed adapter supports {scheme}:// ({mask_url(url)}); "
        f"available: {', '.join(available)}; {advice}"
    )

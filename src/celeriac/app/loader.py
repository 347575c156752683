"""Loading of the task modules, routers and time zones that the settings name."""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import tzinfo
from typing import Any

from celeriac._core.model.advice.tolerance import refuse_or_warn
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.rules.route import Router
from celeriac._settings import Settings
from celeriac._settings.addresses import broker_traits
from celeriac._settings.entities import make_entities
from celeriac._settings.sources import read_source, resolve
from celeriac.schedules.zones import zone_named


class TaskDiscovery:
    """One `autodiscover_tasks` request.

    Args:
        packages: Package names, a function that returns them at load time, or None for Django's installed apps.
        related_name: The module to look for in each package. None imports only the packages.
    """

    def __init__(self, packages: Iterable[str] | Callable[[], Iterable[str]] | None, related_name: str | None) -> None:
        self.packages = packages
        self.related_name = related_name

    def load(self) -> None:
        """Import the task modules. Packages without one are skipped; errors raised inside a module propagate."""
        packages = _django_apps if self.packages is None else self.packages
        for package in packages() if callable(packages) else packages:
            _import_related(package, self.related_name)


class AppLoader:
    """The part of Celery's ``app.loader`` that imports the task modules."""

    def __init__(self, load_tasks: Callable[[], object]) -> None:
        self.import_default_modules = load_tasks


def _uses_django() -> bool:
    return bool(os.environ.get("DJANGO_SETTINGS_MODULE")) and importlib.util.find_spec("django") is not None


def setup_django() -> None:
    """Turn the Django integration on if ``DJANGO_SETTINGS_MODULE`` is set. Task modules import models, so call it first."""
    if _uses_django():
        from celeriac.app.django import install  # imported lazily: it imports Django

        install()


def keep_django_caches() -> None:
    """Keep Django's caches open between tasks, also in a program that has called ``settings.configure()``."""
    conf = sys.modules.get("django.conf")
    if conf is not None and conf.settings.configured:
        from celeriac.app.django_caches import keep_caches  # imported lazily: it imports Django

        keep_caches()


def register_django_tasks() -> None:
    """Register the imported tasks of Django's task API, if one of its backends is Celeriac's.

    A task may be defined for another backend, and be sent to ours with ``using(backend=...)``.
    """
    api = sys.modules.get("django.tasks") or sys.modules.get("django_tasks")
    if api is None or not importlib.import_module("django.conf").settings.configured:
        return

    # Creating the backends imports the module of ours, also if the project names a subclass.
    misconfigured = importlib.import_module("django.core.exceptions").ImproperlyConfigured
    for alias in api.task_backends:
        with suppress(misconfigured):  # Django reports it where that backend is used
            api.task_backends[alias]
    if (backend := sys.modules.get("celeriac.contrib.django.backend")) is not None:
        backend.register_imported_tasks()


def _django_apps() -> list[str]:
    """Return Django's installed apps, or an empty list if Django is not used."""
    # A program may also have set Django up by itself, without the environment variable.
    if not _uses_django() and not getattr(getattr(sys.modules.get("django.apps"), "apps", None), "ready", False):
        return []
    apps = importlib.import_module("django.apps").apps
    if not apps.ready and not apps.loading:
        importlib.import_module("django").setup()
    return [config.name for config in apps.get_app_configs()]


def _import_related(package: str, related_name: str | None) -> None:
    """Import ``<package>.<related_name>`` if it exists. `package` may also name a Django `AppConfig` class."""
    try:
        target = resolve(package)
    except ModuleNotFoundError as error:
        # If `a.b` cannot be imported, Celery assumes that `b` is a class, and silently searches `a` instead. Programs
        # rely on that: they list optional modules, whose dependencies may be missing. So with the compatibility package
        # this only warns, and searches `a` too. Without that package, `refuse_or_warn` raises the error.
        parent = package.rpartition(".")[0]
        if not parent:
            raise
        refuse_or_warn(error, f"autodiscover_tasks() skips {package}")
        package, target = parent, resolve(parent)

    if isinstance(target, type):  # a Django app may be named by its AppConfig class
        package = target.name  # type: ignore[attr-defined]
        importlib.import_module(package)

    if related_name is None:
        return

    name = f"{package}.{related_name}"
    try:
        exists = name in sys.modules or importlib.util.find_spec(name) is not None
    except ModuleNotFoundError:  # `package` is a plain module
        exists = False
    if exists:
        importlib.import_module(name)


_DEFAULT_MODULE = "celeryconfig"


def read_default_module() -> Mapping[str, Any]:
    """Return the settings in the ``celeryconfig`` module, or an empty mapping if there is no such module."""
    try:
        module = importlib.import_module(_DEFAULT_MODULE)
    except ModuleNotFoundError as exc:
        if exc.name != _DEFAULT_MODULE:
            raise
        return {}
    return read_source(module)


def resolved_routes(routes: Any) -> Any:
    """Return `task_routes` with the dotted names of routers imported. Raises ImproperlyConfigured."""
    if isinstance(routes, str):
        routes = [routes]
    if not isinstance(routes, (list, tuple)):
        return routes
    return [_router(item) if isinstance(item, str) else item for item in routes]


def _router(name: str) -> Any:
    try:
        router = resolve(name)
    except (ImportError, AttributeError) as exc:
        raise ImproperlyConfigured(f"setting task_routes: cannot import router {name!r}: {exc}") from exc
    if isinstance(router, type) and not isinstance(router, Mapping):
        return router()
    return router


def make_router(conf: Settings) -> Router:
    """Build the router for these settings. Raises ImproperlyConfigured."""
    broker = broker_traits(conf, for_writing=True)
    router = Router(
        routes=resolved_routes(conf["task_routes"]),
        queues=conf["task_queues"],
        default_queue=conf["task_default_queue"],
        create_missing=bool(conf["task_create_missing_queues"]),
        entities=conf.derived(make_entities),
        has_exchanges=broker.has_exchanges,
        delivery_mode=conf["task_default_delivery_mode"],
    )
    router.priority_max = broker.priority_max
    return router


def resolve_timezone(name: Any, utc: bool) -> tzinfo | None:
    """Return the named time zone. Without a name, return UTC if `utc` is True, otherwise None for local time.

    Raises:
        ImproperlyConfigured: The name is unknown.
    """
    if name is None:
        return zone_named("UTC") if utc else None
    if isinstance(name, tzinfo):
        return name

    try:
        return zone_named(str(name))
    except (KeyError, ValueError, OSError) as exc:
        raise ImproperlyConfigured(
            f"setting timezone: {name!r} is not a known time zone; use a name such as Europe/London, "
            "and install tzdata if the system has no time zones"
        ) from exc

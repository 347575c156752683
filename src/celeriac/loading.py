"""Imports what an app names: modules of tasks, routers, time zones."""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Iterable, Mapping
from datetime import timezone, tzinfo
from typing import Any

from celeriac.catalogue import has_exchanges, is_amqp
from celeriac.core.route import Router
from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.message import PRIORITY_MAX
from celeriac.queues_of import make_entities
from celeriac.settings import Settings
from celeriac.settings_source import read_source, resolve
from celeriac.stores_of import broker_url


class Discovery:
    """One request to look for task modules in packages.

    :param packages: names, or a function that returns them when tasks are loaded; None: the apps of a site of Django's
    :param related_name: module looked for in each; None: the packages themselves
    """

    def __init__(self, packages: Iterable[str] | Callable[[], Iterable[str]] | None, related_name: str | None) -> None:
        self.packages = packages
        self.related_name = related_name

    def load(self) -> None:
        """Import what is there. A package without such a module is passed over; errors inside modules come through."""
        packages = _apps_of_django if self.packages is None else self.packages
        for package in packages() if callable(packages) else packages:
            _import_related(package, self.related_name)


def _apps_of_django() -> list[str]:
    """What is installed in the site whose settings the environment names, as `manage.py` has it; nothing without one. It is
    set up first, because modules of tasks import models."""
    if not os.environ.get("DJANGO_SETTINGS_MODULE") or importlib.util.find_spec("django") is None:
        return []
    apps = importlib.import_module("django.apps").apps
    if not apps.ready:
        importlib.import_module("django").setup()
    return [config.name for config in apps.get_app_configs()]


def _import_related(package: str, related_name: str | None) -> None:
    named = resolve(package)
    if isinstance(named, type):  # an app of Django's may be named by the class of its configuration
        package = named.name  # type: ignore[attr-defined]
        importlib.import_module(package)
    if related_name is None:
        return
    name = f"{package}.{related_name}"
    try:
        found = name in sys.modules or importlib.util.find_spec(name) is not None
    except ModuleNotFoundError:  # `package` is a plain module
        found = False
    if found:
        importlib.import_module(name)


_DEFAULT_MODULE = "celeryconfig"


def read_default_module() -> Mapping[str, Any]:
    """The settings of the module that programs without an app of their own are configured by; none if it is not there."""
    try:
        module = importlib.import_module(_DEFAULT_MODULE)
    except ModuleNotFoundError as exc:
        if exc.name != _DEFAULT_MODULE:
            raise
        return {}
    return read_source(module)


def resolved_routes(routes: Any) -> Any:
    """`task_routes` with dotted names of routers replaced by what they name. Raises ImproperlyConfigured."""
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
    """Where calls go by these settings. Raises ImproperlyConfigured."""
    url = broker_url(conf, for_writing=True)
    router = Router(
        resolved_routes(conf["task_routes"]),
        conf["task_queues"],
        conf["task_default_queue"],
        bool(conf["task_create_missing_queues"]),
        conf.derived(make_entities),
        has_exchanges(url),
        conf["task_default_delivery_mode"],
    )
    if is_amqp(url):
        router.priority_max = PRIORITY_MAX
    return router


def zone_of(name: Any, utc: bool) -> tzinfo | None:
    """The zone of that name; without one UTC, or None (the machine's own) when `utc` is False.

    Raises ImproperlyConfigured for a name that no zone has.
    """
    if name is None:
        return timezone.utc if utc else None
    if isinstance(name, tzinfo):
        return name
    if name in {"UTC", "utc"}:
        return timezone.utc
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(str(name))
    except (KeyError, ValueError, OSError) as exc:
        raise ImproperlyConfigured(
            f"setting timezone: {name!r} is no known time zone; write it like Europe/London"
        ) from exc

"""Finding the replaced and overridden methods that have no effect, for a starting worker and for ``doctor``.

A program can change a method of Celery in two ways: it *overrides* the method in a subclass, or it *replaces* the
method by assigning to the class itself. Celeriac never calls some of the methods that Celery calls, so such a change
would be ignored silently. `celery._overrides.inventory` lists those methods, and this module searches the loaded
classes for them.

A class is *own* if Celeriac or this package defines it. A method is *foreign* if it was written anywhere else. A class
is *used* if the app selects it or one of its subclasses, for example as the class of a task or of a pool.
"""

from __future__ import annotations

import logging
import pkgutil
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.pools.custom import BasePool
from celeriac._settings.pools import POOL_ALIASES
from celeriac._settings.serializers import result_serializer_name
from celeriac.app.base import Celeriac
from celeriac.app.task import TaskBase
from celeriac.result.backend import STORE_CLASSES, ResultStore
from celeriac.worker.bootsteps.notifier import request_classes
from celeriac.worker.config import WorkerConfig
from celeriac.worker.request import Request
from celery._overrides import inventory, results
from celery._overrides.origin import function_of, is_foreign
from celery._refused import rule_for

logger = logging.getLogger("celery.worker")

_SELECTED = (Celeriac, TaskBase, Request, BasePool, ResultStore)
"""The classes whose subclasses are checked only if the app uses them.

A package often defines several such subclasses, of which an app selects one or none.
"""
_COMPONENTS = ("amqp_cls", "control_cls", "events_cls", "loader_cls", "log_cls")
_NEVER = "Celery calls it, and Celeriac never does"
_ONLY_IN_SUBCLASS = "it is called only in a subclass that the app selects; override it there"
_NOT_ON_STORE = (
    "it is not called for this result store; subclass KeyValueStoreBackend and name your class in result_backend, or "
    "encrypt results with encryption_keys alone"
)
_ON_INSTANCE = "it is not called on this object; replace it in the class, or override it in a subclass"
_TOO_LATE = "it was replaced after the worker had been configured; replace it when the app's module is imported"


class Override(NamedTuple):
    """A program's method that has no effect."""

    owner: type
    attribute: str
    method: Any
    reason: str
    is_used: bool = True
    """False in a subclass that the app does not select. Other code may use it, but the worker does not."""

    @property
    def name(self) -> str:
        """The name for `worker_allowed_overrides`, such as ``Request.execute``."""
        return f"{self.owner.__name__}.{self.attribute}"

    @property
    def code(self) -> Any:
        """The code object of the method, or None if it is not a function."""
        return getattr(function_of(self.method), "__code__", None)

    def is_allowed(self, app: Celeriac) -> bool:
        """Return whether the app's workers run in spite of it."""
        return not self.is_used or self.name in app.conf["worker_allowed_overrides"]

    def __str__(self) -> str:
        return f"the override of {self.name} has no effect: {self.reason}"


def find_overrides(app: Celeriac, worker_classes: Iterable[Any]) -> list[Override]:
    """Return the methods without effect, for an app whose tasks are imported.

    Args:
        app: The app.
        worker_classes: What the worker's options select, such as its pools, as classes, names or paths.
    """
    components = [getattr(app, name, None) for name in _COMPONENTS]
    named = _classes([*worker_classes, *components, *app.steps["worker"], *app.steps["consumer"]])
    selected = {type(app), *(task.__class__ for task in app.tasks.values()), *named, Request}
    with suppress(ImproperlyConfigured):  # the worker reports an invalid class
        selected.update(request_classes(app.tasks).values())
    used = {base for cls in selected for base in cls.__mro__}
    found = [*_in_classes(used), *_in_place_of_subclasses(used), *_in_result_backend(app)]

    # A method of a base class is found once for each subclass, and counts as used if any of those is used. The sort
    # puts the used findings last, so that they replace the others in the dictionary.
    found.sort(key=lambda one: one.is_used)
    unique = {(one.owner, one.attribute): one for one in found}
    return sorted(unique.values(), key=lambda one: one.name)


def _classes(references: Iterable[Any]) -> Iterator[type]:
    """Yield the classes among `references`, and those that their paths name. Paths inside ``celery.`` are skipped."""
    for given in references:
        reference = POOL_ALIASES.get(given, given)
        is_path = isinstance(reference, str) and {":", "."} & {*reference} and not reference.startswith("celery.")
        with suppress(ImportError, AttributeError, ValueError):  # a path that the worker reports
            cls = pkgutil.resolve_name(reference) if is_path else reference
            if isinstance(cls, type):
                yield cls


def _descendants(cls: type) -> Iterator[type]:
    """Yield a class and all its subclasses."""
    yield cls
    subclass: type
    for subclass in type.__subclasses__(cls):
        yield from _descendants(subclass)


def _is_own(cls: type) -> bool:
    """Return whether Celeriac or this package defines the class. Subclasses made at run time may copy `__module__`."""
    module = sys.modules.get(cls.__module__)
    is_in_package = cls.__module__.partition(".")[0] in {"celery", "celeriac"}
    return is_in_package and module is not None and vars(module).get(cls.__name__) is cls


def _foreign_in(classes: Iterable[type], names: Iterable[str]) -> Iterator[tuple[type, str, Any]]:
    """Yield the class, the name and the method for each of these names that a program has defined in a class."""
    wanted = set(names)
    for cls in classes:
        for name in wanted & vars(cls).keys():
            if is_foreign(vars(cls)[name]):
                yield cls, name, vars(cls)[name]


def _uncalled(base: type, owner: type, name: str, method: Any) -> Override:
    """Return the finding for a method that Celeriac never calls. `owner` defines it, and `base` selects the advice."""
    rule = None if name.startswith("_") else rule_for(base, name)
    return Override(owner, name, method, f"{_NEVER}; {rule.advice}" if rule and rule.advice else _NEVER)


def _provided_below(base: type, cls: type) -> set[str]:
    """Return the names that are defined by the own classes between `cls` and its base class `base`.

    The inventory may list a method as missing from `base` although an own subclass provides it, as the app's worker
    provides `start`. An override of such a method is not reported.
    """
    between = [one for one in cls.__mro__ if one is not base and base in one.__mro__ and _is_own(one)]
    return {name for one in between for name, value in vars(one).items() if not is_foreign(value)}


def _in_classes(used: set[type]) -> Iterator[Override]:
    """Yield the foreign methods that Celeriac never calls, from the classes of the inventory and their subclasses.

    The inventory lists, for each class, the methods that Celery calls and Celeriac never does. `used` has the classes
    that the app selects, with their bases. An unused subclass of a class in `_SELECTED` is skipped. Any other unused
    subclass is reported with ``is_used=False``, so that it causes only a warning.
    """
    for base, names in inventory.uncalled_by_class().items():
        if issubclass(base, ResultStore):  # `_in_result_backend` checks these
            continue
        for cls in _descendants(base):
            is_used = cls in used or _is_own(cls)
            if is_used or not issubclass(cls, _SELECTED):
                # Search the class and its bases, which include the program's mixins. Leave out the bases that `base`
                # has from another library, because their methods are not the program's overrides.
                classes = [one for one in cls.__mro__ if one not in base.__mro__ or _is_own(one)]
                for owner, name, method in _foreign_in(classes, names):
                    if name not in _provided_below(base, cls):
                        yield _uncalled(base, owner, name, method)._replace(is_used=is_used)


def _in_place_of_subclasses(used: set[type]) -> Iterator[Override]:
    """Yield the methods that a program has replaced in an own class, although only a subclass has them called.

    Celeriac calls the methods in `ONLY_IN_SUBCLASSES` only if the app selects a subclass. Replacing one in the own
    class therefore has no effect, unless the program also has a subclass that inherits it. Nothing is reported if there
    is such a subclass. For the classes in `_SELECTED`, the app must also use that subclass.
    """
    for base, names in inventory.loaded(inventory.ONLY_IN_SUBCLASSES).items():
        for cls in filter(_is_own, _descendants(base)):
            subclasses = [one for one in _descendants(cls) if not _is_own(one)]
            if not any(one in used or not issubclass(one, _SELECTED) for one in subclasses):
                for owner, name, method in _foreign_in([cls], names):
                    yield Override(owner, name, method, _ONLY_IN_SUBCLASS)


def _in_result_backend(app: Celeriac) -> Iterator[Override]:
    """Yield the methods without effect in the app's result backend, which is a built-in store or a program's class."""
    if "celery.backends.base" not in sys.modules:
        return

    stand_in = results.celery_class(app.conf)
    if stand_in is not None:
        yield from _in_built_in_store(app, stand_in)
        return

    backend = app._celeriac.result_consumer.user_backend()
    if backend is None:
        return

    cls = type(backend)
    # The app has a backend class of its own. Celeriac calls its methods for storing, so those are not reported. A class
    # that extends neither `DatabaseBackend` nor `RedisBackend` supports a new store. For Celery, it has to implement
    # the methods that wait for results and count chords. Celeriac does both itself, so those are not reported either.
    names = inventory.uncalled_methods(cls) - {*results.STORING}
    is_new_store = not any(one.__name__ in {"DatabaseBackend", "RedisBackend"} and _is_own(one) for one in cls.__mro__)
    for owner, name, method in _foreign_in(cls.__mro__, names):
        if not (is_new_store and name in inventory.NOT_NEEDED_BY_STORES and not _is_own(owner)):
            yield _uncalled(ResultStore, owner, name, method)


def _in_built_in_store(app: Celeriac, stand_in: type) -> Iterator[Override]:
    """Yield what has no effect if the app selects a built-in result store by its URL.

    `stand_in` is the class that Celery would use for that store. A replaced method has no effect in three cases:

    - Celeriac never calls it.
    - It encodes or stores results, but that kind of method is not applied for this store, or `stand_in` has another
      method under its name.
    - It was replaced on the object ``app.backend``, and not in a class.
    """
    applied: set[str] = set()
    if results.encodes_through_class(app.conf):
        applied.update(results.ENCODING)
    if results.stores_through_class(app.conf):
        applied.update(results.STORING)

    # `of_app` is the class of `app.backend`, which may differ from `stand_in`. A program can replace methods in either.
    of_app = STORE_CLASSES.get(results.store_name(app.conf), ResultStore)
    uncalled = (inventory.uncalled_methods(stand_in) | inventory.uncalled_methods(of_app)) - {*results.STORING}
    names = {*uncalled, *results.ENCODING, *results.STORING}

    for owner, name, method in _foreign_in({*stand_in.__mro__, *of_app.__mro__}, names):
        if name in uncalled:
            yield _uncalled(ResultStore, owner, name, method)
        elif name not in applied or getattr(stand_in, name, None) is not getattr(owner, name):
            yield Override(owner, name, method, _NOT_ON_STORE)

    instance = vars(app).get("_backend")
    if isinstance(instance, ResultStore):
        for name in names & vars(instance).keys():
            yield Override(type(instance), name, vars(instance)[name], _ON_INSTANCE)


def _replaced_too_late(app: Celeriac, config: WorkerConfig) -> Iterator[Override]:
    """Yield the methods of the result backend that would take effect, had they been replaced before `config` was made."""
    names: list[str] = []
    if result_serializer_name(app.conf) != config.results.serializer:
        names += results.ENCODING
    if results.stores_through_class(app.conf) and not config.results.written_by_task:
        names += results.STORING
    cls = results.celery_class(app.conf)
    for owner, name, method in _foreign_in(cls.__mro__ if cls else (), names):
        yield Override(owner, name, method, _TOO_LATE)


def require_effect(worker: Any, logged: Mapping[str, Override]) -> dict[str, Override]:
    """Log the methods without effect, and return all of them by name.

    Args:
        worker: The starting worker.
        logged: The result of an earlier call. The methods in it are not logged again.

    Raises:
        ImproperlyConfigured: Such a method is in a class that the app uses, and not in `worker_allowed_overrides`.
    """
    app = worker.app
    config = worker.config
    classes = [pool.class_path for pool in config.policy.pools]
    classes += [config.autoscaler, *map(type, (worker, *worker.steps, *worker.consumer.steps))]
    found = {one.name: one for one in (*find_overrides(app, classes), *_replaced_too_late(app, config))}

    for name, one in found.items():
        if name not in logged:
            location = f"{one.code.co_filename}:{one.code.co_firstlineno}" if one.code else one.owner.__module__
            level = logging.WARNING if one.is_allowed(app) else logging.ERROR
            logger.log(level, "%s: %s", location, one, extra={"action": "override_without_effect"})

    refused = [name for name, one in found.items() if not one.is_allowed(app)]
    if refused:
        raise ImproperlyConfigured(
            f"these overrides would have no effect: {', '.join(refused)}. Remove them or, to run without them, add "
            f"{refused} to the setting worker_allowed_overrides"
        )
    return found

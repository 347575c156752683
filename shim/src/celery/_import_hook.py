"""The import hook, and the ``__getattr__`` that it gives to this package's modules and classes.

This package does not provide every name of Celery. A rule in `celery._refused` lists some missing names, the modules or
classes that lack them, and advice on what to use instead. When a program imports or reads such a name, the code here
adds the advice to the error. It also supplies the names of `celery._defined` and `celery._imported`, which the modules
do not define themselves.

The hook also applies the changes that must wait until another module is imported. To *prepare* a module is to apply
those changes and to add the ``__getattr__`` functions.
"""

from __future__ import annotations

import dis
import importlib
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache, partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from celery._imported import home_of, resolve
from celery._integrations import exception_bases
from celery._refused import BEFORE_ADVICE, RULES, Rule, first_rule, rule_for

_IMPORTED_AFTER = {
    "celeriac.app.control": "celery._patches.control",
    "celeriac.cli.commands.worker": "celery._patches.worker_options",
    "celeriac.schedules": "celery._patches.schedules",
    "celeriac.app.worker": "celery._patches.program",
    "celeriac.events.receiver": "celery._patches.events",
    "celeriac._core.logs.setup": "celery._patches.streams",
    "celeriac._core.logs.tasks": "celery._patches.task_lines",
    "celeriac.worker.bootsteps.controller": "celery._patches.worker",
    "celeriac.worker.node.loop": "celery._patches.node",
    "kombu.serialization": "celery._integrations.kombu_serializers",
    "sentry_sdk.integrations.celery": "celery._integrations.sentry",
}
"""By module: the module of this package that changes it, and that is therefore imported right after it."""
_CLASSES = {owner for rule in RULES for owner in rule.owners.split() if owner.startswith("celer") and ":" in owner}
"""The classes that the rules name, as ``module:Class``. Each gets a ``__getattr__`` once its module is imported."""
_WATCHED = {*exception_bases.NAMESAKES, *_IMPORTED_AFTER, *(path.partition(":")[0] for path in _CLASSES)}
_imported_classes: dict[str, type] = {"builtins:object": object}
"""The classes of the rules that have been imported, by path."""
_IMPORT_FROM = dis.opmap["IMPORT_FROM"]


def install() -> None:
    """Prepare the modules that are imported already, and all later ones. Idempotent."""
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())
        for name in [*filter(_is_watched, sys.modules)]:
            _prepare(sys.modules[name])


def _is_watched(name: str) -> bool:
    return name.partition(".")[0] == "celery" or name in _WATCHED


def _prepare(module: ModuleType) -> None:
    """Apply this package's changes to a module that has just been executed, and to the classes of the rules in it."""
    if module.__name__ in _IMPORTED_AFTER:
        importlib.import_module(_IMPORTED_AFTER[module.__name__])
    exception_bases.add_bases(module)
    if module.__name__.partition(".")[0] == "celery":
        # Without `__all__`, a module is asked for it through `__getattr__`, which can add names when they are needed.
        own_exports = vars(module).pop("__all__", None)
        vars(module)["__getattr__"] = partial(_module_getattr, module, vars(module).get("__getattr__"), own_exports)
    for path in _CLASSES:
        home, _, name = path.partition(":")
        if home == module.__name__:
            _imported_classes[path] = getattr(module, name)
            _explain_attributes(_imported_classes[path])


def _module_getattr(module: ModuleType, own: Any, own_exports: Sequence[str] | None, name: str) -> Any:
    """Look up a name that a module of this package does not define, or raise an error with the advice of its rule.

    Four places are tried in order:

    1. `own`, which is the ``__getattr__`` that the module defines itself, or None.
    2. The submodule with that name.
    3. The name's home (`celery._imported`), if Celery's version of the module imports the name, such as
       ``datetime:timedelta`` for ``celery.schedules.timedelta``.
    4. The constants, aliases and placeholders in `celery._defined`.

    `own_exports` is the ``__all__`` that the module defines itself, or None.
    """
    if name == "__all__":
        return _exports(module, own_exports)

    if own is not None:
        try:
            return own(name)
        except AttributeError:
            pass  # explained below

    dotted_name = f"{module.__name__}.{name}"
    if "__path__" in vars(module) and (name == "__main__" or not name.startswith("__")):
        try:
            return importlib.import_module(dotted_name)
        except ModuleNotFoundError as exc:
            if exc.name != dotted_name:
                raise

    if home := home_of(dotted_name):
        # The home may be refused itself, or belong to a package that is not installed.
        with suppress(ImportError, AttributeError):
            return resolve(home)

    if not name.startswith("_"):
        defined = importlib.import_module("celery._defined")
        if defined.is_listed(dotted_name):
            return defined.look_up(dotted_name)

    rule = rule_for(module, name)
    caller = sys._getframe(1)  # noqa: SLF001
    # The statement `from module import name` replaces an AttributeError with an ImportError of its own, which would
    # lack the advice. So if the caller is executing that statement, the ImportError is raised here. The exception is a
    # submodule that is still being imported: the statement finds it in `sys.modules`, but only after an AttributeError.
    if rule and caller.f_code.co_code[caller.f_lasti] == _IMPORT_FROM and dotted_name not in sys.modules:
        raise ImportError(_message(f"cannot import name {name!r} from {module.__name__!r}", rule), name=module.__name__)
    raise AttributeError(_message(f"module {module.__name__!r} has no attribute {name!r}", rule), name=name, obj=module)


def _exports(module: ModuleType, own_exports: Sequence[str] | None) -> Sequence[str]:
    """Return the names that ``from module import *`` gives: the module's own, and those from `celery._defined`."""
    added = importlib.import_module("celery._defined").exported_by(module.__name__)
    if own_exports is not None:
        return [*own_exports, *added] if added else own_exports
    if not added:
        raise AttributeError(f"module {module.__name__!r} has no attribute '__all__'", name="__all__", obj=module)
    return [*(name for name in vars(module) if not name.startswith("_")), *added]


def _explain_attributes(cls: Any) -> None:
    """Give a class a ``__getattr__`` that adds the advice of a rule to the error for a missing attribute.

    It first tries the ``__getattr__`` that the class had, or else that of its bases.
    """
    own = vars(cls).get("__getattr__")

    def __getattr__(self: Any, name: str) -> Any:  # noqa: N807
        try:
            if own is not None:
                return own(self, name)
            following = getattr(super(cls, self), "__getattr__", None)
            # A property that raised AttributeError is read again, so that its own error is the one shown.
            return following(name) if following else object.__getattribute__(self, name)
        except AttributeError as exc:
            rule = _rule_of_class(cls, name)
            # The advice is added only if the error is about this name, has no advice yet, and does not come from a
            # property that the class does have.
            if rule and exc.name in (None, name) and BEFORE_ADVICE not in str(exc) and not hasattr(type(self), name):
                exc.args = (_message(str(exc), rule),)
            raise

    cls.__getattr__ = __getattr__


@lru_cache(maxsize=1024)
def _rule_of_class(cls: type, name: str) -> Rule | None:
    """Return the rule for an attribute that a class lacks. Unlike `rule_for`, this imports no class to compare it."""
    return first_rule(name, lambda path: _imported_classes.get(path) in cls.__mro__)


def _message(error: str, rule: Rule | None) -> str:
    return f"{error}{BEFORE_ADVICE}{rule.advice}" if rule else error


class _Finder:
    """The import hook. It finds no modules itself, but asks the other finders.

    If they find a watched module, its loader is wrapped so that the module is prepared after it has been executed. If
    they do not, and a rule covers the module, the import fails with the rule's advice.
    """

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not _is_watched(fullname):
            return None
        others = (finder for finder in sys.meta_path if finder is not self)
        found = next(filter(None, (finder.find_spec(fullname, path, target) for finder in others)), None)
        if found is None:
            package, _, name = fullname.rpartition(".")
            if rule := first_rule(name, package.__eq__):
                raise ModuleNotFoundError(_message(f"No module named {fullname!r}", rule), name=fullname)
        elif found.loader is not None:
            found.loader = _PreparingLoader(found.loader)  # type: ignore[assignment]  # one by its methods
        return found


class _PreparingLoader:
    """A loader wrapper that prepares a module after executing it, and delegates everything else."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        made: ModuleType | None = self._loader.create_module(spec)
        return made

    def exec_module(self, module: ModuleType) -> None:
        self._loader.exec_module(module)
        _prepare(module)

    def __getattr__(self, name: str) -> object:
        return getattr(self._loader, name)

"""Resolution of the ``-A`` option to an app. Independent of click, so that child processes can use it.

The lookup order is Celery's: ``module:attribute``; then the last component as an attribute of its parent module; then
the whole name as a module. A module is searched for ``app``, ``celery``, a submodule ``celery``, and finally its first
app instance.
"""

from __future__ import annotations

import importlib
import inspect
import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType, TracebackType
from typing import Any

import celeriac
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.rules.wording import listed

_NAMES = ("app", "celery")
_MISSING = object()
_LISTED_MAX = 8
"""Maximum number of a module's attributes listed in an error, to keep the error readable."""


class AppNotFound(ImproperlyConfigured):
    """No app was found under the given name.

    Args:
        message: A description of the failed lookup.
        hint: The suggested fix.
        details: The traceback, if the user's module raised an exception.
        celery_app: The app of the real Celery that was found instead, if any.
    """

    def __init__(self, message: str, hint: str, details: str = "", celery_app: object = None) -> None:
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.details = details
        self.celery_app = celery_app


@contextmanager
def cwd_in_path() -> Iterator[None]:
    """Temporarily put the working directory at the front of `sys.path`, unless it is already on it."""
    here = os.getcwd()  # noqa: PTH109 - sys.path holds text
    if here in sys.path:
        yield
        return
    sys.path.insert(0, here)
    try:
        yield
    finally:
        # In a Django project the directory stays on the path, because Django may import the modules that its settings
        # name at any later time.
        if here in sys.path and not os.environ.get("DJANGO_SETTINGS_MODULE"):
            sys.path.remove(here)


def find_app(path: str) -> celeriac.Celeriac:
    """Import and return the app that `path` names.

    Raises:
        AppNotFound: There is no such app. If the user's module raised, `details` holds the traceback.
    """
    path = path.strip()
    _check_form(path)
    with cwd_in_path():
        if ":" in path:
            module_name, _, attribute = path.partition(":")
            return _app_at_attribute(_load(module_name), attribute)
        found = _attribute_or_module(path)
        return _in_module(found) if isinstance(found, ModuleType) else _require_app(found)


def _check_form(path: str) -> None:
    if path.endswith(".py") or "/" in path or os.sep in path:
        module = path.removesuffix(".py").replace(os.sep, "/").strip("./").replace("/", ".")
        raise AppNotFound("this is a file name, not a module name", f"Use the module name: -A {module}")
    if not all(path.partition(":")[0].split(".")):
        raise AppNotFound("this is not a valid module name", "Name the module that contains your app: -A proj")


def _attribute_or_module(path: str) -> Any:
    parent, _, last = path.rpartition(".")
    if not parent:
        return _load(path)
    found = getattr(_load(parent), last, _MISSING)
    return _load(path) if found is _MISSING else found


def _load(name: str) -> ModuleType:
    """Import a module, distinguishing a missing module from one that raises on import."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError as exc:
        if exc.name is None or not _is_part_of(exc.name, name):
            raise _import_failed_error(name, exc) from exc
        raise _missing_module_error(exc.name, name) from exc
    except (Exception, SystemExit) as exc:
        raise _import_failed_error(name, exc) from exc


def _is_part_of(part: str, name: str) -> bool:
    return name == part or name.startswith(f"{part}.")


def _missing_module_error(part: str, name: str) -> AppNotFound:
    """Return the error for the module `name`. `part` is the missing module: `name` itself or a package above it."""
    parent, _, last = part.rpartition(".")
    if not parent:
        return AppNotFound(
            f"there is no module {part!r} in {os.getcwd()} or elsewhere on the Python path",  # noqa: PTH109
            "Change to the project's directory, or pass it with --workdir.",
        )
    module = sys.modules.get(parent)
    what = f"module {parent!r} has no attribute or submodule {last!r}"
    if module is None:
        return AppNotFound(f"there is no module {name!r}", "Check the name.")
    return AppNotFound(f"{what}; it has {_listing(module)}", _advice(module, parent))


def _import_failed_error(name: str, exc: BaseException) -> AppNotFound:
    if isinstance(exc, ModuleNotFoundError):
        package = (exc.name or "").partition(".")[0]
        why = f"it imports {exc.name!r}, which was not found"
        hint = f"Install {package!r} in this environment ({sys.prefix}), or correct the import."
        if package == __name__.partition(".")[0]:
            hint = "This version does not have that module yet. Remove the import; see docs/celery/switching.md."
    else:
        why = f"importing it raised {type(exc).__name__}: {exc}"
        hint = "Correct the module; the traceback above shows the line."
        if type(exc).__module__ == "django.core.exceptions":  # a module with models, imported before Django's setup
            hint = _advice_of_other_app(name.partition(".")[0]) or hint
    return AppNotFound(f"module {name!r} was found, but {why}", hint, user_traceback(exc))


def user_traceback(exc: BaseException) -> str:
    """Format a traceback, starting at the first frame of the user's code."""
    return "".join(traceback.format_exception(type(exc), exc, _skip_import_frames(exc.__traceback__)))


def _skip_import_frames(tb: TracebackType | None) -> TracebackType | None:
    """Skip the import machinery's frames at the top of a traceback."""
    first = tb
    while tb is not None:
        file = tb.tb_frame.f_code.co_filename
        if file not in {__file__, importlib.__file__} and "frozen importlib." not in file:
            return tb
        tb = tb.tb_next
    return first


def _app_at_attribute(module: ModuleType, attribute: str) -> celeriac.Celeriac:
    """Resolve ``module:attribute``, where the attribute may be dotted."""
    if not attribute:
        return _in_module(module)
    found: Any = module
    for name in attribute.split("."):
        found = getattr(found, name, _MISSING)
        if found is _MISSING:
            raise AppNotFound(
                f"module {module.__name__!r} has no attribute {attribute!r}; it has {_listing(module)}",
                _advice(module, module.__name__),
            )
    return _in_module(found) if isinstance(found, ModuleType) else _require_app(found)


def _is_celery_app(value: Any) -> bool:
    return any(cls.__name__ == "Celery" and cls.__module__.startswith("celery.") for cls in type(value).__mro__)


def _require_app(found: Any) -> celeriac.Celeriac:
    if isinstance(found, celeriac.Celeriac):
        return found
    kind = type(found)
    if _is_celery_app(found):
        hint = "Change its import: from celeriac import Celery"
        raise AppNotFound("this is an app of the package `celery`", hint, celery_app=found)
    hint = "Name the Celeriac app itself, as in -A proj:app, or only its module"
    if inspect.isroutine(found) or inspect.isclass(found):  # a web application is callable too, but makes no app
        hint = "Call it in the module and name the result, as in: app = make_app()"
    raise AppNotFound(f"this is {kind.__module__}.{kind.__qualname__}, not a Celeriac app", hint)


def _in_module(module: ModuleType) -> celeriac.Celeriac:
    """Return the app in a module: under a usual name, in the submodule ``celery``, or else under any name."""
    for name in _NAMES:
        found = getattr(module, name, None)
        if isinstance(found, celeriac.Celeriac):
            return found

    if hasattr(module, "__path__"):
        below = _app_in_celery_submodule(module)
        if below is not None:
            return below

    for value in tuple(vars(module).values()):
        # Check the real type: a proxy such as `current_app` passes isinstance and would create an app.
        if issubclass(type(value), celeriac.Celeriac):
            assert isinstance(value, celeriac.Celeriac)
            return value

    # There is no Celeriac app. If there is one of the real Celery, `_require_app` raises an error that says so.
    for value in (*(getattr(module, name, None) for name in _NAMES), *vars(module).values()):
        if _is_celery_app(value):
            return _require_app(value)

    create = (
        f"Write `app = Celeriac({module.__name__!r})` in it, or name the app's module and attribute: -A module:name"
    )
    raise AppNotFound(
        f"module {module.__name__!r} contains no Celeriac app; it has {_listing(module)}",
        _advice_of_other_app(module.__name__.removesuffix(".celery")) or create,
    )


def _advice_of_other_app(tried: str) -> str | None:
    """Return a hint if a package in the working directory, other than `tried`, has a ``celery.py``.

    A Django site usually defines its app in such a file, so the user has probably named the wrong package.
    """
    for path in sorted(Path().glob("*/celery.py")):
        package = path.parent.name
        if package != tried:
            return f"If the app is in {path}, use -A {package}"
    return None


def _app_in_celery_submodule(module: ModuleType) -> celeriac.Celeriac | None:
    name = f"{module.__name__}.celery"
    try:
        below = importlib.import_module(name)
    except ModuleNotFoundError as exc:
        if exc.name is not None and _is_part_of(exc.name, name):
            return None
        raise _import_failed_error(name, exc) from exc
    except (Exception, SystemExit) as exc:
        raise _import_failed_error(name, exc) from exc
    return _in_module(below)


def _listing(module: ModuleType) -> str:
    names = sorted(name for name in vars(module) if not name.startswith("_"))
    return listed(names, _LISTED_MAX) or "no public names"


def _advice(module: ModuleType, name: str) -> str:
    apps = [key for key, value in vars(module).items() if issubclass(type(value), celeriac.Celeriac)]
    if apps:
        return f"Use -A {name}:{apps[0]}"
    return "Check the name: -A module, -A module:attribute or -A package.module"

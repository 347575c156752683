"""Conversion of exceptions to and from their form in result records.

Celeriac's exceptions are written under the names of their counterparts in Celery, kombu and billiard, and those names
are read back as Celeriac's classes. A class without a counterpart is written under its own name in data formats. A
pickle must name an importable class, so it uses the nearest base class that has a counterpart.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from types import ModuleType
from typing import Any

from celeriac.model import errors
from celeriac.model.errors import DecodeError, SecurityError, UnpickleableExceptionWrapper
from celeriac.model.hidden import ENCRYPTED_TEXT, hides_all
from celeriac.wire.saferepr import saferepr

Name = tuple[str, str]
"""A module name and a qualified class name."""

OWN_MODULE = "celeriac.exceptions"

_CELERY = "celery.exceptions"
_KOMBU = "kombu.exceptions"
_BILLIARD = "billiard.exceptions"
FOREIGN_MODULES = frozenset({_CELERY, _KOMBU, _BILLIARD})
"""Modules that are never imported: their exceptions decode to Celeriac's or to placeholder classes."""

WRITTEN_AS: Mapping[type[BaseException], Name] = {
    errors.CeleriacError: (_CELERY, "CeleryError"),
    errors.CeleriacWarning: (_CELERY, "CeleryWarning"),
    errors.UnpickleableExceptionWrapper: ("celery.utils.serialization", "UnpickleableExceptionWrapper"),
    **{
        cls: (_CELERY, cls.__name__)
        for cls in (
            errors.AlreadyRegistered,
            errors.AlwaysEagerIgnored,
            errors.BackendError,
            errors.ChordError,
            errors.DuplicateTaskNameWarning,
            errors.Ignore,
            errors.ImproperlyConfigured,
            errors.IncompleteStream,
            errors.InvalidTaskError,
            errors.MaxRetriesExceededError,
            errors.NotRegistered,
            errors.QueueNotFound,
            errors.Reject,
            errors.Retry,
            errors.SecurityError,
            errors.TaskError,
            errors.TaskPredicate,
            errors.TaskRevokedError,
            errors.TimeoutError,
            errors.WorkerShutdown,
            errors.WorkerTerminate,
        )
    },
    **{
        cls: (_KOMBU, cls.__name__)
        for cls in (errors.ContentDisallowed, errors.DecodeError, errors.EncodeError, errors.OperationalError)
    },
    **{
        cls: (_BILLIARD, cls.__name__)
        for cls in (
            errors.SoftTimeLimitExceeded,
            errors.Terminated,
            errors.TimeLimitExceeded,
            errors.WorkerLostError,
        )
    },
}

_ALSO_READ: Mapping[Name, type[BaseException]] = {
    # Celery re-exports these from its own module, and older releases wrote them under that name.
    **{
        (_CELERY, cls.__name__): cls
        for cls in (
            errors.OperationalError,
            errors.SoftTimeLimitExceeded,
            errors.Terminated,
            errors.TimeLimitExceeded,
            errors.WorkerLostError,
        )
    },
    (_CELERY, "RetryTaskError"): errors.Retry,
    (_CELERY, "SystemTerminate"): errors.WorkerTerminate,
    (_CELERY, "BackendGetMetaError"): errors.BackendError,
    (_CELERY, "BackendStoreError"): errors.BackendError,
}


def _celeriac_exceptions() -> dict[Name, type[BaseException]]:
    ours: dict[Name, type[BaseException]] = {}
    for value in vars(errors).values():
        if isinstance(value, type) and issubclass(value, BaseException) and value.__module__ == OWN_MODULE:
            ours[OWN_MODULE, value.__name__] = value
            ours[errors.__name__, value.__name__] = value
    return ours


READ_AS: Mapping[Name, type[BaseException]] = {
    **_celeriac_exceptions(),
    **{name: cls for cls, name in WRITTEN_AS.items()},
    **_ALSO_READ,
}
"""The Celeriac class for each known name on the wire."""


def name_of(cls: type[BaseException]) -> Name:
    """Return the name under which an exception class is written in data formats."""
    known = WRITTEN_AS.get(cls)
    return known if known is not None else (str(cls.__module__), cls.__qualname__)


def name_to_import(cls: type[BaseException]) -> Name:
    """Return the name of the class, or of its nearest base, that a reader with only Celery installed can import."""
    for base in cls.__mro__:
        known = WRITTEN_AS.get(base)
        if known is not None:
            return known
    return "builtins", "Exception"


_TEXT_CHARS_MAX = 4096
_NAME_CHARS_MAX = 200


def exception_record(exc: BaseException, encodable: Callable[[Any], object]) -> dict[str, Any]:
    """Return an exception's type, arguments and module as a dict. Never raises.

    Arguments that `encodable` rejects are replaced by their repr. If the arguments cannot be read at all, only the name
    is recorded.
    """
    if isinstance(exc, UnpickleableExceptionWrapper):
        return {"exc_type": exc.exc_cls_name, "exc_message": [exc.text], "exc_module": exc.exc_module}
    module, name = name_of(type(exc))
    return {
        "exc_type": name,
        "exc_message": [_encodable_or_text(arg, encodable) for arg in _args_of(exc)],
        "exc_module": module,
    }


def _encodable_or_text(value: Any, encodable: Callable[[Any], object]) -> Any:
    try:
        encodable(value)
    except Exception:  # noqa: BLE001 - hooks are user code
        return saferepr(value, _TEXT_CHARS_MAX)
    return value


def ensure_picklable(exc: BaseException) -> BaseException:
    """Return the exception if it survives pickling, else a wrapper that keeps its name and text."""
    import pickle  # few programs need it

    try:
        pickle.loads(pickle.dumps(exc))  # our own bytes
    except Exception:  # noqa: BLE001 - reduce hooks and constructors are user code
        args = [saferepr(arg, _TEXT_CHARS_MAX) for arg in _args_of(exc)]
        module, name = name_of(type(exc))
        return UnpickleableExceptionWrapper(module, name, args, format_exception(exc))
    return exc


def format_exception(exc: BaseException) -> str:
    """Format an exception's name and arguments. Never raises."""
    return f"{type(exc).__name__}({', '.join(saferepr(arg) for arg in _args_of(exc))})"


def shown_error(call: object, exc: BaseException) -> BaseException:
    """Return an exception of `call` for display. Of an encrypted task, only its class's name and its frames are left."""
    if not hides_all(call) or type(exc) in (errors.WorkerLostError, errors.TimeLimitExceeded):  # the worker's own texts
        return exc
    return placeholder_class(type(exc).__module__, type(exc).__name__)(ENCRYPTED_TEXT).with_traceback(exc.__traceback__)


def _args_of(exc: BaseException) -> tuple[Any, ...]:
    try:
        return tuple(exc.args)
    except Exception:  # noqa: BLE001 - `args` may be a user-defined property
        return ()


def exception_from(record: Any) -> BaseException:
    """Rebuild an exception from its record, without importing anything.

    If the module is loaded and has a class of that name, it is instantiated with the recorded arguments. If the
    constructor rejects them (its signature differs from what it passed to ``super().__init__``), it is bypassed: the
    exception has the right class and text, but lacks the attributes that the constructor sets. An unknown class is
    replaced by a placeholder with the same name.

    Raises:
        SecurityError: The name refers to something other than an exception class.
        DecodeError: The record is malformed or has no type.
    """
    if isinstance(record, BaseException):
        return record
    if isinstance(record, str):
        return Exception(record)
    if not isinstance(record, dict):
        raise DecodeError(f"an exception record is a {type(record).__name__}, not a mapping")
    name = record.get("exc_type")
    module = record.get("exc_module")
    if not isinstance(name, str) or not name:
        raise DecodeError("an exception record has no 'exc_type'")
    cls = _class_of(module if isinstance(module, str) else "", name)
    message = record.get("exc_message")
    if message is None:
        message = ()
    args = message if isinstance(message, (list, tuple)) else (message,)
    for make in (cls, partial(cls.__new__, cls)):
        try:
            made: Any = make(*args)
            _ = str(made), repr(made)
        except Exception:  # noqa: BLE001, S112 - constructors are user code
            continue
        if isinstance(made, BaseException):
            return made
    return Exception(f"{cls.__name__}({', '.join(saferepr(arg) for arg in args)})")


def caught_error_record(exc: BaseException, encodable: Callable[[Any], object]) -> dict[str, Any]:
    """Like `exception_record`, with what an ``except`` clause may depend on: the base classes and the attributes."""
    attributes = {name: value for name, value in vars(exc).items() if _encodable_or_text(value, encodable) is value}
    bases = [[*name_of(cls)] for cls in type(exc).__mro__[1:] if issubclass(cls, Exception)]
    return {**exception_record(exc, encodable), "bases": bases, "attributes": attributes}


def caught_error_from(record: Mapping[str, Any]) -> Exception:
    """Rebuild the exception of `caught_error_record`. A class that is not loaded is replaced by its nearest loaded base."""
    error = exception_from(record)
    for module, name in record.get("bases") or ():
        is_unknown = type(error) is placeholder_class(type(error).__module__, record["exc_type"][:_NAME_CHARS_MAX])
        if not is_unknown or name == "Exception":
            break
        record = {**record, "exc_module": module, "exc_type": name}
        error = exception_from(record)
    vars(error).update(record.get("attributes") or {})
    return error if isinstance(error, Exception) else errors.TaskError(format_exception(error))


def _class_of(module: str, name: str) -> type[BaseException]:
    ours = READ_AS.get((module, name))
    if ours is not None:
        return ours
    found: Any = sys.modules.get(module or "builtins")
    for part in name.split("."):
        # Avoid `getattr`: a module's `__getattr__` could import something.
        space = vars(found) if isinstance(found, (ModuleType, type)) else {}
        if part not in space:
            return placeholder_class(module, name[:_NAME_CHARS_MAX])
        found = space[part]
    if isinstance(found, type) and issubclass(found, BaseException):
        return found
    raise SecurityError(
        f"refused a result whose exception is {module[:80]!r}.{name[:80]!r}, which is not an exception class"
    )


@lru_cache(maxsize=256)
def placeholder_class(module: str, name: str) -> type[Exception]:
    """Return a placeholder exception class with this name. The class is reused while it stays in the cache."""
    plain = name.encode("utf-8", "replace").decode("utf-8").replace("\0", "?").rpartition(".")[2] or "Exception"
    return type(plain, (Exception,), {"__module__": module or __name__, "__qualname__": plain})

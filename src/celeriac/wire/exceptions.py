"""Conversion of exceptions to and from their form in result records.

Celeriac's exceptions are written under the names of their counterparts in Celery, kombu and billiard, and those names
are read back as Celeriac's classes. A class without a counterpart is written under its own name in data formats. A
pickle must name an importable class, so it uses the nearest base class that has a counterpart.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import lru_cache, partial
from types import MemberDescriptorType, ModuleType
from typing import Any

from celeriac.model import errors
from celeriac.model.errors import DecodeError, SecurityError, UnpickleableExceptionWrapper
from celeriac.model.hidden import ENCRYPTED_TEXT, hides_all
from celeriac.wire.converters import make_strict_converter
from celeriac.wire.saferepr import saferepr
from celeriac.wire.serialization.models import is_model, plain_model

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
_ABSENT = object()
_CONTAINERS: Mapping[str, type] = {cls.__name__: cls for cls in (list, tuple, set, frozenset, dict)}
_UNRECORDED_SLOTS = frozenset({(BaseException, "__suppress_context__"), (AttributeError, "obj")})
"""The first belongs to the traceback, and the second may be any object of the program."""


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
    """Like `exception_record`, with what an ``except`` clause may depend on: bases, arguments and attributes.

    Enums, models, tuples, sets, dict keys and exceptions in them keep their types. An argument that cannot be encoded is
    replaced by its repr, and such an attribute is left out.
    """
    return _caught_record(exc, encodable, (id(exc),))


def _caught_record(exc: BaseException, encodable: Callable[[Any], object], parents: tuple[int, ...]) -> dict[str, Any]:
    args = []
    for arg in _args_of(exc):
        try:
            args.append(_tagged(arg, encodable, parents))
        except Exception:  # noqa: BLE001 - hooks are user code
            args.append(["plain", saferepr(arg, _TEXT_CHARS_MAX)])
    attributes = {}
    for name in (*vars(exc), *_slots_of(type(exc))):
        with suppress(Exception):  # an empty slot, or a value that cannot be encoded
            value = vars(exc)[name] if name in vars(exc) else getattr(exc, name)
            attributes[name] = _tagged(value, encodable, parents)
    bases = [[*name_of(cls)] for cls in type(exc).__mro__[1:] if issubclass(cls, Exception)]
    return {**exception_record(exc, encodable), "bases": bases, "args": args, "attributes": attributes}


def _slots_of(cls: type) -> list[str]:
    """Return the attributes that are not in an instance's dict: ``__slots__``, and fields such as OSError's errno."""
    return [
        name
        for base in cls.__mro__
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType) and (base, name) not in _UNRECORDED_SLOTS
    ]


def _tagged(value: Any, encodable: Callable[[Any], object], parents: tuple[int, ...]) -> list[Any]:
    """Return a value as a list that begins with its kind. Raises if a part cannot be encoded or contains itself."""
    if id(value) in parents:
        raise ValueError("the value contains itself")
    parents = (*parents, id(value))
    inner = partial(_tagged, encodable=encodable, parents=parents)
    cls = type(value)
    if isinstance(value, BaseException):
        return ["error", _caught_record(value, encodable, parents)]
    if isinstance(value, Enum):
        return ["class", inner(value.value), cls.__module__, cls.__qualname__]
    if _is_named_tuple(cls):
        return ["class", inner(tuple(value)), cls.__module__, cls.__qualname__]
    if is_model(cls):
        with suppress(TypeError, ValueError):  # it has no plain form, but the serializer may still know it
            return ["class", inner(plain_model(value)), cls.__module__, cls.__qualname__]
    if cls is dict:
        return ["dict", [inner(pair) for pair in value.items()]]
    if cls in _CONTAINERS.values():
        return [cls.__name__, [inner(item) for item in value]]
    encodable(value)
    return ["plain", value]


def _untagged(tagged: Sequence[Any]) -> Any:
    kind, content, *class_name = tagged
    if kind == "plain":
        return content
    if kind == "error":
        return caught_error_from(content)
    if kind != "class":
        items = [_untagged(item) for item in content]
        try:
            return _CONTAINERS[kind](items)
        except TypeError:  # a key or a member of a set has stayed plain, and is not hashable
            return items
    plain = _untagged(content)
    cls = _loaded(*class_name)
    is_allowed = isinstance(cls, type) and (issubclass(cls, Enum) or is_model(cls) or _is_named_tuple(cls))
    convert = make_strict_converter(cls) if is_allowed else None
    try:
        return plain if convert is None else convert(plain)
    except ValueError:  # the class has changed
        return plain


def _is_named_tuple(cls: type) -> bool:
    return issubclass(cls, tuple) and hasattr(cls, "_fields")


def caught_error_from(record: Mapping[str, Any]) -> Exception:
    """Rebuild the exception of `caught_error_record`, without importing anything.

    An exception class that is not loaded, or cannot be instantiated, is replaced by its nearest base that can. An enum or
    a model whose class is not loaded stays plain data.
    """
    error = _rebuilt(record) if "args" in record else exception_from(record)
    return error if isinstance(error, Exception) else errors.TaskError(format_exception(error))


def _rebuilt(record: Mapping[str, Any]) -> BaseException:
    args = tuple(map(_untagged, record["args"]))
    attributes = {name: _untagged(tagged) for name, tagged in record["attributes"].items()}
    for module, name in ((record["exc_module"], record["exc_type"]), *record["bases"]):
        cls = _class_of(module, name)
        if cls is Exception or cls is placeholder_class(module, name[:_NAME_CHARS_MAX]):
            continue
        for make in (cls, partial(cls.__new__, cls)):
            with suppress(Exception):  # constructors are user code, and need not accept what they have passed on
                error: BaseException = make(*args)
                if type(error) is cls:
                    return _restored(error, args, attributes)
    is_plain = (record["exc_module"], record["exc_type"]) == name_of(Exception)
    cls = Exception if is_plain else placeholder_class(record["exc_module"], record["exc_type"][:_NAME_CHARS_MAX])
    return _restored(cls(), args, attributes)


def _restored(error: BaseException, args: tuple[Any, ...], attributes: Mapping[str, Any]) -> BaseException:
    """Overwrite what the constructor has set. Raises if the exception cannot be shown afterwards."""
    slots = _slots_of(type(error))
    with suppress(AttributeError):  # it is a property
        object.__setattr__(error, "args", args)
    for name, value in attributes.items():
        if name not in slots:
            vars(error)[name] = value
        elif getattr(error, name, _ABSENT) is not value:  # OSError would show a filename that was set to None
            with suppress(AttributeError):  # it is read-only, and comes from the arguments
                object.__setattr__(error, name, value)
    _ = str(error), repr(error)
    return error


def _loaded(module: str, name: str) -> Any:
    """Return what has this qualified name in a module that is already loaded, or `_ABSENT`."""
    found: Any = sys.modules.get(module or "builtins")
    for part in name.split("."):
        # Avoid `getattr`: a module's `__getattr__` could import something.
        space = vars(found) if isinstance(found, (ModuleType, type)) else {}
        if part not in space:
            return _ABSENT
        found = space[part]
    return found


def _class_of(module: str, name: str) -> type[BaseException]:
    found = READ_AS.get((module, name)) or _loaded(module, name)
    if found is _ABSENT:
        return placeholder_class(module, name[:_NAME_CHARS_MAX])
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

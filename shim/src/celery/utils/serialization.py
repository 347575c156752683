"""Serialization helpers that Celery programs use."""

from __future__ import annotations

import base64
import pickle
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from itertools import takewhile
from typing import Any, NoReturn

from kombu.utils.encoding import safe_repr

from celeriac.exceptions import UnpickleableExceptionWrapper

STRTOBOOL_DEFAULT_TABLE = {"false": False, "no": False, "0": False, "true": True, "yes": True, "1": True, "on": True, "off": False}  # fmt: skip
unwanted_base_classes = (Exception, BaseException, object)


def b64encode(s: str | bytes) -> str:
    """Encode data as a Base64 string."""
    return base64.b64encode(s.encode() if isinstance(s, str) else s).decode()


def b64decode(s: str | bytes) -> bytes:
    """Decode Base64 data."""
    return base64.b64decode(s)


def strtobool(term: str | bool, table: Mapping[str, bool] | None = None) -> bool:
    """Convert a string such as ``yes``, ``on`` or ``0`` to a bool.

    Raises:
        TypeError: The string is not a known boolean value.
    """
    if not isinstance(term, str):
        return term
    try:
        return (table or STRTOBOOL_DEFAULT_TABLE)[term.lower()]
    except KeyError:
        raise TypeError(f"cannot convert {term!r} to a bool") from None


def jsonify(
    obj: Any,
    builtin_types: tuple[type, ...] = (int, float, str),
    key: str | None = None,
    keyfilter: Callable[[Any], bool] | None = None,
    unknown_type_filter: Callable[[Any], Any] | None = None,
) -> Any:
    """Convert a value to JSON types, keeping the keys that `keyfilter` accepts.

    Raises:
        ValueError: A value has another type, and there is no `unknown_type_filter` to convert it.
    """
    if obj is None or isinstance(obj, builtin_types):
        return obj

    if isinstance(obj, (list, tuple)):
        return [jsonify(one, builtin_types, key, keyfilter, unknown_type_filter) for one in obj]
    if isinstance(obj, dict):
        names = filter(keyfilter, obj) if keyfilter else obj
        return {name: jsonify(obj[name], builtin_types, name, keyfilter, unknown_type_filter) for name in names}

    if isinstance(obj, (datetime, time)):
        return obj.isoformat(timespec="milliseconds" if obj.microsecond else "seconds").replace("+00:00", "Z")
    if isinstance(obj, (date, timedelta)):
        return str(obj)

    if unknown_type_filter is None:
        raise ValueError(f"cannot convert the {type(obj).__name__} at the key {key!r}; pass unknown_type_filter")
    return unknown_type_filter(obj)


def subclass_exception(name: str, parent: type[BaseException], module: str) -> type[BaseException]:
    """Create a subclass of `parent` whose ``__module__`` is `module`."""
    return type(name, (parent,), {"__module__": module})


def create_exception_cls(name: str, module: str, parent: type[BaseException] | None = None) -> type[BaseException]:
    """Create an exception class, by default a subclass of Exception."""
    return subclass_exception(name, parent or Exception, module)


def ensure_serializable(items: Iterable[Any], encoder: Callable[[Any], object]) -> tuple[Any, ...]:
    """Return the items as a tuple. An item that `encoder` refuses is replaced with its `repr`."""
    return tuple(item if _survives(item, encoder) else safe_repr(item) for item in items)


def itermro(cls: type, stop: Collection[type]) -> Iterator[type]:
    """Iterate over a class and its bases, up to the first one in `stop`."""
    return takewhile(lambda base: base not in stop, cls.__mro__)


def find_pickleable_exception(exc: BaseException, loads: Any = pickle.loads, dumps: Any = pickle.dumps) -> Any:
    """Return an exception with the same arguments that can be pickled, or None.

    The class of `exc` is tried first, and then its bases. `Exception` and `BaseException` are not tried.
    """
    for base in itermro(type(exc), unwanted_base_classes):
        with suppress(Exception):  # constructors and reduce hooks are user code
            similar = base(*exc.args)
            loads(dumps(similar))
            return similar
    return None


def get_pickleable_exception(exc: BaseException) -> BaseException:
    """Return the exception if it can be pickled, else one of a base class, else an `UnpickleableExceptionWrapper`."""
    if _survives(exc, pickle.dumps, pickle.loads):
        return exc
    return find_pickleable_exception(exc) or _wrap(UnpickleableExceptionWrapper, exc)


def get_pickleable_etype(cls: type, loads: Any = pickle.loads, dumps: Any = pickle.dumps) -> type:
    """Return the class if it can be pickled, else Exception."""
    return cls if _survives(cls, dumps, loads) else Exception


def get_pickled_exception(exc: BaseException) -> BaseException:
    """Rebuild the exception that an `UnpickleableExceptionWrapper` describes. Any other is returned unchanged."""
    if isinstance(exc, UnpickleableExceptionWrapper):
        return create_exception_cls(exc.exc_cls_name, exc.exc_module)(*exc.exc_args)
    return exc


def raise_with_context(exc: BaseException) -> NoReturn:
    """Raise an exception, with the one that is being handled as its cause."""
    handled = sys.exc_info()[1]
    if handled is None or handled is exc:
        raise exc
    raise exc from handled


def _survives(value: Any, dumps: Callable[[Any], Any], loads: Callable[[Any], object] = id) -> bool:
    """Return whether a value can be encoded and decoded. The default `loads` never fails, so it tests only encoding."""
    try:
        loads(dumps(value))
    except Exception:  # noqa: BLE001 - encoders and reduce hooks are user code
        return False
    return True


def _wrap(cls: type[UnpickleableExceptionWrapper], exc: BaseException) -> BaseException:
    return cls(type(exc).__module__, type(exc).__name__, ensure_serializable(exc.args, pickle.dumps), safe_repr(exc))


UnpickleableExceptionWrapper.from_exception = classmethod(_wrap)  # type: ignore[attr-defined]
UnpickleableExceptionWrapper.restore = get_pickled_exception  # type: ignore[attr-defined]

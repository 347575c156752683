"""Finding exception classes among those that are loaded, and making their instances without a constructor.

Names come from stored records, so nothing here imports a module. Where a class cannot show an error as it was raised,
the error is an instance of a stand-in.

A class is *named* if its module and its qualified name lead to it. A class that is defined inside a function usually is
not. An *absent* attribute is one that the original error had but the record lacks, so the rebuilt error must not show
any value for it.
"""

from __future__ import annotations

import os
import sys
import zlib
from abc import ABCMeta
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import MemberDescriptorType, ModuleType
from typing import Any, NamedTuple, cast

from celeriac._core.system.interpreter import allocate, is_compiled, is_slot

ErrorClass = type[BaseException]

ABSENT = object()
"""Returned by a lookup that finds nothing, because None may be a value."""
SCALARS = (str, int, float, bool, type(None))

_ORIGIN = "__celeriac_origin__"
_NAME_CHARS_MAX = 200
_UNRECORDED_SLOTS = frozenset({(BaseException, "__suppress_context__"), (AttributeError, "obj")})
"""Slots that are not stored. The first belongs to the traceback, and the second may be any object of the program."""
_BLANK_ARGS: tuple[Any, ...] = ("", [])
"""Arguments for a compiled class that requires a title and a list of errors, as pydantic's ValidationError does."""


# Classes


def loaded(module: str, name: str) -> Any:
    """Return what has this qualified name in a module that is already loaded, or `ABSENT`."""
    found: Any = sys.modules.get(module or "builtins") or _main_module_named(module)
    for part in name.split("."):
        # Avoid `getattr`: a module's `__getattr__` could import something.
        space = vars(found) if isinstance(found, (ModuleType, type)) else {}
        if part not in space:
            return ABSENT
        found = space[part]
    return found


def _main_module_named(module: str) -> ModuleType | None:
    """Return ``__main__`` if its file is that of `module`.

    A script ``tasks.py`` is ``__main__`` in its own process, but a worker imports it as ``tasks``, and records that
    name.
    """
    main = sys.modules.get("__main__")
    path = f"{os.sep}{getattr(main, '__file__', '')}"
    return main if path.endswith(f"{os.sep}{module.replace('.', os.sep)}.py") else None


def is_named(cls: type) -> bool:
    """Return whether a class is found under its name. One that a function has made usually is not."""
    return loaded(str(cls.__module__), cls.__qualname__) is cls


def has_unnamed_code(cls: type) -> bool:
    """Return whether this class or one of its bases is not named, and defines a method or a property."""
    members = (member for base in cls.__mro__ if not is_named(base) for member in vars(base).values())
    return any(callable(member) or isinstance(member, (property, classmethod)) for member in members)


def loaded_classes() -> Iterator[ErrorClass]:
    """Yield every exception class of this process, except for stand-ins. Of two siblings, the older comes first."""
    pending: list[ErrorClass] = [BaseException]
    while pending:
        cls = pending.pop()
        yield cls
        subclasses: list[ErrorClass] = type.__subclasses__(cls)
        pending += [each for each in reversed(subclasses) if each.__bases__[0] is not StandIn]


def variant_of(cls: type) -> int:
    """Return a checksum that tells apart the classes that one function makes, which all have the same qualified name.

    It covers the names of the class and its bases, its public constants, and the variables of its module that hold it.
    """
    module_items = [*getattr(sys.modules.get(cls.__module__), "__dict__", {}).items()]
    aliases = sorted(name for name, value in module_items if value is cls)
    constants = [(name, vars(cls)[name]) for name in public_names(cls) if type(vars(cls)[name]) in SCALARS]
    names = [each.__name__ for each in (cls, *cls.__bases__)]
    return zlib.crc32(ascii((names, constants, aliases)).encode())


def public_names(cls: type) -> list[str]:
    """Return the public names that a class defines itself."""
    return sorted(name for name in vars(cls) if not name.startswith("_"))


def default_of(cls: type, name: str) -> Any:
    """Return the constant of a class that an instance shows if it lacks this attribute, or `ABSENT`."""
    value = next((vars(base)[name] for base in cls.__mro__ if name in vars(base)), ABSENT)
    return ABSENT if name.startswith("__") or hasattr(type(value), "__get__") else value


# Instances


def _slots_of(cls: type) -> dict[str, MemberDescriptorType]:
    """Return the attributes that are not in an instance's dict: ``__slots__``, and fields such as OSError's errno."""
    return {
        name: member
        for base in reversed(cls.__mro__)
        for name, member in vars(base).items()
        if is_slot(base, name, member) and (base, name) not in _UNRECORDED_SLOTS
    }


def attributes_of(error: BaseException) -> dict[str, Any]:
    """Return the attributes that are set on an exception."""
    attributes = {name: value for name, value in vars(error).items() if name != _ORIGIN}
    for name, slot in _slots_of(type(error)).items():
        with suppress(AttributeError):  # it is empty
            value = slot.__get__(error)
            if value is not None or slot.__objclass__.__module__ != "builtins":  # Python's are None when empty
                attributes[name] = value
    return attributes


def set_attributes(error: BaseException, attributes: Mapping[str, Any], absent: Collection[str] = ()) -> None:
    """Set attributes, and then delete the `absent` ones, without calling the class's own code."""
    slots = _slots_of(type(error))
    vars(error).update({name: value for name, value in attributes.items() if name not in slots})
    for name in absent:
        vars(error).pop(name, None)
    for name, slot in slots.items():
        with suppress(AttributeError, TypeError):  # it is empty already, or read-only and comes from the arguments
            if name in absent:
                slot.__delete__(error)
            elif name in attributes:
                slot.__set__(error, attributes[name])


def set_args(error: BaseException, args: Sequence[Any]) -> None:
    """Set the arguments of an exception, also of a frozen one."""
    vars(BaseException)["args"].__set__(error, args)


def instantiate(cls: ErrorClass, args: Sequence[Any]) -> BaseException | None:
    """Return ``cls(*args)``, or else an instance that is made without the constructor, or else None.

    The `args` of an exception are those that its constructor has passed to the base class, which need not be arguments
    that the constructor itself accepts.
    """
    with suppress(Exception):  # constructors are user code
        error = cls(*args)
        if type(error) is cls:
            return error
    return _allocate(cls, args)


def _compiled_bases(cls: ErrorClass) -> list[ErrorClass]:
    return [base for base in cls.__mro__ if is_compiled(vars(base).get("__new__")) and is_named(base)]


def _allocate(cls: ErrorClass, args: Sequence[Any]) -> BaseException | None:
    """Make an instance without running Python code of the class, with the ``__new__`` of a compiled base that works."""
    for base in _compiled_bases(cls):
        with suppress(Exception):  # it needs other arguments, or another base decides the layout
            error = allocate(base, cls, *args)
            if type(error) is cls:
                set_args(error, args)
                return error
    return None


# Stand-ins


class ErrorOrigin(NamedTuple):
    """What an instance of a stand-in was made from."""

    record: Mapping[str, Any]
    read: Callable[[Any], BaseException]
    """Rebuilds the error from `record`."""
    text: str | None
    absent: frozenset[str]
    """The attributes that were not stored."""
    pickled: BaseException | None = None
    """The exception whose pickle has carried `record`."""


def origin_of(error: object) -> ErrorOrigin | None:
    """Return the origin of an instance of a stand-in, and None for any other error."""
    return vars(error).get(_ORIGIN) if isinstance(error, StandIn) else None


class StandIn:
    """The first base of each stand-in. It overrides the special methods that may need attributes which were not stored."""

    __slots__ = ()
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __init_subclass__(cls) -> None:
        """Keep the other bases from registering a stand-in as one of their subclasses."""

    def __bool__(self) -> bool:
        return True

    def __str__(self) -> str:
        origin = origin_of(self)
        return BaseException.__str__(cast("Any", self)) if origin is None or origin.text is None else origin.text

    def __repr__(self) -> str:
        error = cast("BaseException", self)
        has_only_text = not BaseException.__str__(error) and str(self)
        return f"{type(self).__name__}({str(self)!r})" if has_only_text else BaseException.__repr__(error)

    def __getattribute__(self, name: str) -> Any:
        if _is_absent(self, name):  # a default of the class must not pass for the value that was not stored
            raise AttributeError(name)
        return object.__getattribute__(self, name)

    def __getattr__(self, name: str) -> Any:
        if not name.startswith("__") and not _is_absent(self, name):
            with suppress(Exception):  # there is no such method, or it forwards to an attribute that was not stored
                return cast("Any", super()).__getattr__(name)
        raise AttributeError(f"this {type(self).__name__} was rebuilt from a stored record, which has no {name!r}")

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        error = cast("BaseException", self)
        origin = origin_of(self)
        return (type(self), error.args) if origin is None else (origin.read, (origin.record,), attributes_of(error))


def _is_absent(error: StandIn, name: str) -> bool:
    origin = None if name.startswith("__") else origin_of(error)
    return origin is not None and name in origin.absent and name not in vars(error)


def _new_stand_in(module: str, name: str, bases: Sequence[ErrorClass]) -> ErrorClass:
    qualified_name = name[:_NAME_CHARS_MAX].encode("utf-8", "replace").decode("utf-8").replace("\0", "?")
    namespace = {"__module__": module or __name__, "__qualname__": qualified_name}
    metaclass = max(map(type, bases), key=lambda each: len(each.__mro__))
    new: Any = ABCMeta.__new__ if issubclass(metaclass, ABCMeta) else type.__new__  # not the metaclass's own code
    cls: ErrorClass = new(metaclass, qualified_name.rpartition(".")[2] or "Exception", (StandIn, *bases), namespace)
    return cls


_cached_stand_in = lru_cache(maxsize=256)(_new_stand_in)


def placeholder_class(module: str, name: str) -> ErrorClass:
    """Return a stand-in for a class that is not loaded. It is reused while it stays in the cache."""
    return _cached_stand_in(module, name, (Exception,))


def stand_in(
    module: str, name: str, bases: Sequence[ErrorClass], args: Sequence[Any], origin: ErrorOrigin
) -> BaseException | None:
    """Return an instance of a stand-in with these bases, or None if they allow none."""
    # The cache would keep classes alive that a function makes in each of its calls.
    make_class = _cached_stand_in if all(map(is_named, bases)) else _new_stand_in
    try:
        cls = make_class(module, name, tuple(bases))
    except TypeError:  # a base is final, or conflicts with another
        return None

    error = _allocate(cls, args)
    if error is None:
        # A compiled base has refused the recorded arguments. With blank ones, its attributes would show values that the
        # original never had, so they count as absent.
        error = _allocate(cls, _BLANK_ARGS)
        origin = origin._replace(absent=origin.absent.union(public_names(_compiled_bases(cls)[0])))

    if error is not None:
        set_args(error, args)
        vars(error)[_ORIGIN] = origin
    return error

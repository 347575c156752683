"""What differs between CPython and PyPy, which has a moving collector and no reference counts."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import BuiltinFunctionType, CodeType, FunctionType, GetSetDescriptorType, MemberDescriptorType

IS_PYPY = sys.implementation.name == "pypy"
HAS_REFERENCE_COUNTS = not IS_PYPY
HAS_JSON_SCHEMAS = not IS_PYPY
"""Whether JSON Schemas can be generated. On PyPy, a substitute takes the place of msgspec, and lacks that feature."""
RAISE_IN_THREAD_ARGS = ("asynchronous exception triggered from another thread",) if IS_PYPY else ()
"""The ``args`` that the interpreter gives to an exception of `raise_in_thread`."""
EXTRAS_WITHOUT_BUILD = ("confluentkafka", "couchbase", "gcpubsub", "qpid") if IS_PYPY else ()
"""The extras whose drivers are compiled, and are not published for this interpreter."""

# PyPy's collector has neither generations to tune nor a way to leave objects out.
freeze_objects: Callable[[], None] = getattr(gc, "freeze", lambda: None)
set_gc_threshold: Callable[[int], None] = getattr(gc, "set_threshold", lambda _: None)

_kept: list[object] = []
"""The objects that were passed to `never_free` on PyPy."""


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Keep the garbage collector away from modules that stay until the process ends.

    It would scan their objects several times while they are imported, and again in each process that is forked.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
        freeze_objects()
    finally:
        if was_enabled:
            gc.enable()


class ObjectScanner:
    """Lists the objects that the collector tracks, for code that searches them again and again.

    The collector does not list the objects that `gc.freeze` has frozen. Reading those is slow, and copies the memory
    that this process shares with its children. They are therefore listed only if more have been frozen since the
    previous scan.
    """

    def __init__(self) -> None:
        self._frozen_count = 0

    def scan(self) -> list[object]:
        """Return at least the objects that no earlier scan has returned. Objects that were frozen stay frozen."""
        frozen_count = 0 if IS_PYPY else gc.get_freeze_count()
        if frozen_count <= self._frozen_count:
            self._frozen_count = frozen_count
            return gc.get_objects()

        gc.unfreeze()
        try:
            return gc.get_objects()
        finally:
            gc.freeze()
            self._frozen_count = gc.get_freeze_count()


def reference_count(value: object) -> int:
    """Return a number that grows with the references to `value`. On PyPy this walks the heap."""
    if HAS_REFERENCE_COUNTS:
        return sys.getrefcount(value)
    return 0 if value is None else len(gc.get_referrers(value))


def is_compiled(member: object) -> bool:
    """Return whether a function, or a static method in a class's namespace, is not written in Python."""
    if not IS_PYPY:
        return type(member) is BuiltinFunctionType
    function = member.__func__ if type(member) is staticmethod else member
    if type(function) is FunctionType:  # so are the methods of built-in classes
        return type(function.__code__) is not CodeType
    return type(function).__name__.startswith("builtin_function")  # those of extensions have a type of their own


def is_slot(cls: type, name: str, member: object) -> bool:
    """Return whether a member of an exception class is a field that its instances store outside their ``__dict__``.

    These are the names in ``__slots__``, and the fields of built-in classes, such as OSError's ``errno``. PyPy has
    another type of descriptor for the latter, which it also uses for general attributes such as ``args``.
    """
    if IS_PYPY and isinstance(member, GetSetDescriptorType):
        return cls.__module__ == "builtins" and cls not in (BaseException, object) and not name.startswith("_")
    return isinstance(member, MemberDescriptorType)


def allocate(base: type[BaseException], cls: type[BaseException], *args: object) -> BaseException:
    """Return ``base.__new__(cls, *args)``, which makes an exception without calling its ``__init__``.

    Raises:
        TypeError: That would bypass the ``__new__`` of a class from an extension. PyPy does not check that itself.
    """
    for other in cls.__mro__ if IS_PYPY else ():
        if other.__module__ != "builtins" and is_compiled(vars(other).get("__new__")) and not issubclass(base, other):
            raise TypeError(f"only {other.__name__} can allocate {cls.__name__}")
    return base.__new__(cls, *args)


def never_free(value: object) -> None:
    """Keep an object from being finalized, even when the interpreter exits."""
    if IS_PYPY:  # it finalizes nothing at exit
        _kept.append(value)
    else:
        import ctypes

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


def raise_in_thread(thread: int, kind: type[BaseException] | None) -> None:
    """Make a thread raise `kind`, in place of any exception that is waiting for it.

    If `kind` is None, the waiting exception is only removed. PyPy cannot remove one, so None does nothing there. To get
    rid of the exception on PyPy, the thread has to replace it with a harmless one, and catch that.
    """
    if not IS_PYPY:
        import ctypes

        what = None if kind is None else ctypes.py_object(kind)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), what)
    elif kind is not None:
        sys.modules["__pypy__"].thread._raise_in_thread(thread, kind)  # noqa: SLF001 - PyPy has no other way

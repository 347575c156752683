"""Pickling with exception names that are compatible with Celery.

Celeriac's exceptions are written under names that a reader with only Celery installed can import. Celery's exceptions
are read as Celeriac's, whether or not Celery is installed.

Unpickling an exception calls its class with its ``args``, which may give another text or lose attributes. In that case
the pickle *carries* an error record in an extra attribute, from which `celeriac._core.wire.exceptions` corrects the
copy. Where the real class cannot show the error, that module uses a stand-in.
"""

from __future__ import annotations

import io
import marshal
import pickle
import re
import sys
from contextlib import suppress
from typing import Any

from celeriac._core.model.errors import UnpickleableExceptionWrapper
from celeriac._core.model.runs.exception_groups import members_of
from celeriac._core.wire.exception_classes import SCALARS, attributes_of, origin_of, placeholder_class
from celeriac._core.wire.exceptions import (
    CARRIED_RECORD,
    FOREIGN_MODULES,
    OWN_MODULE,
    READ_AS,
    WRITTEN_AS,
    exception_record,
    format_exception,
    name_to_import,
    text_of,
    wrong_attributes,
)
from celeriac._core.wire.saferepr import saferepr

_NAMES_MARK = OWN_MODULE.encode()
"""A pickle without these bytes contains no Celeriac exception."""

_PROTOCOL = 4
"""The pickle protocol that every supported reader understands."""

_UNFRAMED_PROTOCOL = 3
"""The last protocol with plain-text class names and no frame lengths, so that names can be replaced in place."""

_ARG_CHARS_MAX = 4096
_ADDRESS = re.compile(r" at 0x\w+")


class _Carrier(Exception):
    """A wrapper that is pickled as the exception `exc`, with `record` as one more attribute of that exception.

    The pickle does not name this class, so a reader needs no class of Celeriac.
    """

    def __init__(self, exc: BaseException, record: dict[str, Any]) -> None:
        super().__init__(exc)
        vars(self)[CARRIED_RECORD] = record

    def __reduce_ex__(self, _protocol: object) -> tuple[Any, ...]:
        make, args, *rest = self.args[0].__reduce_ex__(_UNFRAMED_PROTOCOL)
        state = rest[0] if rest else None
        return make, args, {**(state or {}), **vars(self)}


def ensure_picklable(exc: BaseException) -> BaseException:
    """Return the object to pickle in place of an exception.

    - An error that was rebuilt from a pickle is passed on as that pickle, with its record.
    - An ordinary exception is pickled itself, in a `_Carrier` if its copy would differ.
    - One that cannot be pickled, and an instance of any other stand-in, becomes an `UnpickleableExceptionWrapper`.
    """
    origin = origin_of(exc)
    if origin is not None and origin.pickled is not None:
        return _Carrier(origin.pickled, {**origin.record})
    if origin is None:
        with suppress(Exception):  # reduce hooks and constructors are user code
            return _with_corrections(exc)
    record = exception_record(exc, marshal.dumps)  # which accepts only values that need no import
    args = [saferepr(arg, _ARG_CHARS_MAX) for arg in record["exc_message"]]
    wrapper = UnpickleableExceptionWrapper(record["exc_module"], record["exc_type"], args, format_exception(exc))
    vars(wrapper)[CARRIED_RECORD] = record
    return wrapper


def keep_carried_record(value: Any) -> Any:
    """Prepare an unpickled result for being pickled again.

    An exception that carries a record is put into a `_Carrier`, because its class's own ``__reduce__`` may drop the
    record.
    """
    has_record = isinstance(value, BaseException) and CARRIED_RECORD in vars(value)
    return _Carrier(value, vars(value)[CARRIED_RECORD]) if has_record else value


def _with_corrections(exc: BaseException) -> BaseException:
    """Return an exception, or a `_Carrier` with what its unpickled copy gets wrong. Raises if it cannot be pickled."""
    copy = _round_trip(exc)
    if _is_unchanged(copy, exc):
        return exc
    record = exception_record(exc, _round_trip, carried=attributes_of(copy))
    record["exc_absent"] = [*record.get("exc_absent", ()), *_defaults_in(copy, exc)]
    if "exc_group" in record:
        record["exc_group"][1] = [ensure_picklable(member) for member in members_of(exc)]
    carrier = _Carrier(exc, record)
    _round_trip(carrier)  # only to raise now if the carrier cannot be pickled
    return carrier


def _is_unchanged(copy: BaseException, exc: BaseException) -> bool:
    """Return whether the unpickled copy has the class, the attributes and the text of `exc`, ignoring addresses."""
    cls = type(exc)
    # A class of Celeriac that Celery lacks is written under the name of a base, which the trial copy does not show.
    is_renamed = cls.__module__ == OWN_MODULE and cls not in WRITTEN_AS
    if type(copy) is not cls or is_renamed or _defaults_in(copy, exc):
        return False
    texts = {_ADDRESS.sub("", text_of(each) or "") for each in (copy, exc)}
    return len(texts) == 1 and all(map(_is_unchanged, members_of(copy), members_of(exc)))


def _defaults_in(copy: BaseException, exc: BaseException) -> list[str]:
    """Return the names of the attributes that pickling has lost, and for which the copy shows a default instead.

    A differing value counts as a default if it is a scalar, an empty list or an empty dict. Any other object need not
    equal its own copy, so a difference proves nothing there.
    """
    wrong = wrong_attributes(copy, exc)
    return [
        name for name, value in wrong.items() if type(value) in SCALARS or (type(value) in (list, dict) and not value)
    ]


def _round_trip(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))  # our own bytes


def dump_pickle(value: Any) -> bytes:
    """Pickle a value, writing Celeriac's exceptions under Celery's names. Errors from pickle hooks propagate."""
    data = pickle.dumps(value, protocol=_PROTOCOL)
    return _with_foreign_names(value) if _NAMES_MARK in data else data


def _with_foreign_names(value: Any) -> bytes:
    """Pickle a value, and replace the name of each of Celeriac's exception classes in the bytes with Celery's."""
    import pickletools  # few programs need it

    data = pickle.dumps(value, protocol=_UNFRAMED_PROTOCOL)
    pieces: list[bytes] = []
    done = 0

    for opcode, argument, offset in pickletools.genops(data):
        if opcode.name != "GLOBAL" or offset is None:
            continue
        # In b"cbuiltins\nValueError\n", the opcode is b"c", and `genops` reports the argument "builtins ValueError".
        module, _, name = str(argument).partition(" ")
        cls = READ_AS.get((module, name)) if module == OWN_MODULE else None
        if cls is not None:
            written = f"{module}\n{name}\n".encode()
            pieces += (data[done : offset + 1], "{}\n{}\n".format(*name_to_import(cls)).encode())
            done = offset + 1 + len(written)

    return b"".join((*pieces, data[done:]))


class _Unpickler(pickle.Unpickler):
    """An unpickler that maps Celery's exception names to Celeriac's classes."""

    def find_class(self, module: str, name: str) -> Any:
        ours = READ_AS.get((module, name))
        if ours is not None:
            return ours
        if module in FOREIGN_MODULES and module not in sys.modules:
            return placeholder_class(module, name)
        return super().find_class(module, name)


def load_pickle(data: bytes) -> Any:
    """Unpickle data. This can run the sender's code, and any exception from it propagates."""
    return _Unpickler(io.BytesIO(data)).load()

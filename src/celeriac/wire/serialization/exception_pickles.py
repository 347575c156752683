"""Pickling with exception names that are compatible with Celery.

Celeriac's exceptions are written under names that a reader with only Celery installed can import. Celery's exceptions
are read as Celeriac's, whether or not Celery is installed.
"""

from __future__ import annotations

import io
import pickle
import sys
from typing import Any

from celeriac.wire.exceptions import FOREIGN_MODULES, OWN_MODULE, READ_AS, name_to_import, placeholder_class

_NAMES_MARK = OWN_MODULE.encode()
"""A pickle without these bytes contains no Celeriac exception."""

_PROTOCOL = 4
"""The pickle protocol that every supported reader understands."""

_UNFRAMED_PROTOCOL = 3
"""The last protocol with plain-text class names and no frame lengths, so that names can be replaced in place."""


def dump_pickle(value: Any) -> bytes:
    """Pickle a value, writing Celeriac's exceptions under Celery's names. Errors from pickle hooks propagate."""
    data = pickle.dumps(value, protocol=_PROTOCOL)
    return _with_foreign_names(value) if _NAMES_MARK in data else data


def _with_foreign_names(value: Any) -> bytes:
    import pickletools  # few programs need it

    data = pickle.dumps(value, protocol=_UNFRAMED_PROTOCOL)
    pieces: list[bytes] = []
    done = 0
    for opcode, argument, offset in pickletools.genops(data):
        if opcode.name != "GLOBAL" or offset is None:
            continue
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

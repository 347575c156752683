"""The part of msgspec's interface that Celeriac uses, in plain Python, for PyPy. This is not msgspec."""

import sys

# Tests load this package under another name, beside the real one.
if sys.implementation.name == "cpython" and __name__ == "msgspec":
    raise ImportError(
        "this is Celeriac's substitute for msgspec, which is only for PyPy; "
        "on CPython, run: pip install --force-reinstall msgspec"
    )

from . import json, msgpack, structs
from ._plain import to_builtins
from ._readers import convert
from ._values import NODEFAULT, UNSET, DecodeError, EncodeError, Meta, MsgspecError, Raw, UnsetType, ValidationError
from .structs import Struct, defstruct, field

__version__ = "0.23.0+celeriac"

__all__ = [
    "NODEFAULT",
    "UNSET",
    "DecodeError",
    "EncodeError",
    "Meta",
    "MsgspecError",
    "Raw",
    "Struct",
    "UnsetType",
    "ValidationError",
    "convert",
    "defstruct",
    "field",
    "json",
    "msgpack",
    "structs",
    "to_builtins",
]

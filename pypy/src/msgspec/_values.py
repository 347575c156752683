"""Errors, markers and constraints."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Any


class MsgspecError(Exception):
    """The base class of this package's errors."""


class EncodeError(MsgspecError):
    """A value cannot be encoded."""


class DecodeError(MsgspecError, ValueError):
    """The data is malformed."""


class ValidationError(DecodeError):
    """The data does not fit the requested type."""


class MismatchError(Exception):
    """A `ValidationError` on its way up. Each container that it passes adds to its path."""

    path = ""
    is_in_key = False


def unsupported(subject: str) -> TypeError:
    """Return the error for something that only the real msgspec has."""
    return TypeError(f"{subject} is not supported by Celeriac's substitute for msgspec; do without it, or use CPython")


class UnsetType(Enum):
    """The type of `UNSET`, the value of a field that is left out when its struct is encoded."""

    UNSET = "UNSET"

    def __bool__(self) -> bool:
        return False

    def __repr__(self) -> str:
        return "UNSET"

    __str__ = __repr__


class _NoDefault(Enum):
    NODEFAULT = "NODEFAULT"


UNSET = UnsetType.UNSET
NODEFAULT: Any = _NoDefault.NODEFAULT


class Raw(bytes):
    """A value that is already encoded, or not decoded yet."""

    __slots__ = ()

    def __new__(cls, data: bytes | str = b"") -> Raw:  # noqa: PYI034 - it has no subclasses
        return super().__new__(cls, data.encode() if isinstance(data, str) else data)


@dataclass(frozen=True, init=False)
class Meta:
    """Constraints on a value, for use in `typing.Annotated`.

    Raises:
        TypeError: A constraint is not one of the fields of this class.
    """

    gt: float | None = None
    ge: float | None = None
    lt: float | None = None
    le: float | None = None
    min_length: int | None = None
    max_length: int | None = None
    pattern: str | None = None
    tz: bool | None = None

    def __init__(self, **constraints: Any) -> None:
        for name, value in constraints.items():
            if name not in self.__dataclass_fields__:
                raise unsupported(f"Meta({name}=...)")
            object.__setattr__(self, name, value)

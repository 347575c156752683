"""Questions about type annotations."""

from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin


def is_none_type(value: Any) -> bool:
    """Return whether a value is the type of None."""
    return value is NoneType


def get_optional_arg(annotation: Any) -> Any:
    """Return ``X`` for ``X | None``, and None for any other annotation."""
    members = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else ()
    others = [member for member in members if member is not NoneType]
    return others[0] if len(others) == 1 else None


def annotation_is_class(annotation: Any) -> bool:
    """Return whether `isinstance` accepts an annotation as a class, which ``list[int]`` is not."""
    return isinstance(annotation, type) and get_origin(annotation) is None


def annotation_issubclass(annotation: Any, cls: type) -> bool:
    """Return whether an annotation is a subclass of `cls`."""
    return annotation_is_class(annotation) and issubclass(annotation, cls)

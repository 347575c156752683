"""Converters from plain data to the models that an annotation names."""

from __future__ import annotations

import dataclasses
import importlib
import types
import typing
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import msgspec

from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.extras import install_advice
from celeriac.model.introspection import resolved_hints
from celeriac.wire.serialization.models import is_model, is_pydantic, pydantic_from_plain

Converter = Callable[[Any], Any]
"""Converts plain data to an annotated type. Raises ValueError naming the part that does not fit."""

_NESTED_MAX = 10
"""The maximum nesting depth at which models are found in an annotation."""


def models_in(annotation: Any, depth: int = 0) -> list[type]:
    """Return the model classes that an annotation names."""
    for cls in (typing.get_origin(annotation), annotation):
        if is_model(cls):
            return [cls]
    if depth == _NESTED_MAX:
        return []
    return [cls for inner in typing.get_args(annotation) for cls in models_in(inner, depth + 1)]


def make_converter(annotation: Any) -> Converter | None:
    """Return the converter for an annotation, or None if it names no model or leaves open which one is meant."""
    models = models_in(annotation)
    if not models:
        return None
    if any(map(is_pydantic, models)):
        pydantic = import_pydantic()
        try:
            return partial(pydantic_from_plain, pydantic.TypeAdapter(annotation))
        except (pydantic.PydanticUserError, NameError):
            return None
    annotation = _with_stand_ins(annotation)
    return partial(_convert, annotation) if _type_error(annotation) is None else None


def import_pydantic() -> Any:
    """Return the pydantic module. Raises ImproperlyConfigured if it is not installed."""
    try:
        return importlib.import_module("pydantic")
    except ImportError:
        raise ImproperlyConfigured(
            f"the task option pydantic requires the pydantic package; {install_advice('pydantic')}"
        ) from None


def _convert(annotation: Any, value: Any) -> Any:
    return msgspec.convert(value, annotation, str_keys=True, dec_hook=_build)  # JSON has only string keys


def _type_error(annotation: Any) -> Exception | None:
    """Return what msgspec raises for the annotation itself: TypeError for an ambiguous union, for example."""
    try:
        msgspec.convert(None, annotation)
    except msgspec.ValidationError:
        pass
    except Exception as exc:  # noqa: BLE001 - msgspec evaluates the annotations of fields, which are user code
        return exc
    return None


class _StandIn(type):
    """Replaces a dataclass that msgspec rejects because the annotation of one field cannot be resolved."""

    original: Any

    def __instancecheck__(cls, value: Any) -> bool:
        return isinstance(value, cls.original)


@cache
def _stand_in(cls: type) -> type:
    return _StandIn(cls.__name__, (), {"original": cls})


def _with_stand_ins(annotation: Any) -> Any:
    """Return the annotation with a `_StandIn` for each dataclass that needs one."""
    if not models_in(annotation) or isinstance(_type_error(annotation), (TypeError, type(None))):
        return annotation
    origin: Any = typing.get_origin(annotation)
    if is_model(origin or annotation):
        return _stand_in(origin or annotation) if dataclasses.is_dataclass(origin or annotation) else annotation
    generic: Any = typing.Union if origin is types.UnionType else origin
    return generic[tuple(map(_with_stand_ins, typing.get_args(annotation)))]


@cache
def _resolved_copy(cls: Any) -> type:
    """Return a dataclass with the same fields, where those that cannot be resolved accept anything."""
    hints = resolved_hints(cls)
    fields: list[Any] = [
        (
            one.name,
            _with_stand_ins(hints.get(one.name, Any)),
            dataclasses.field(default=one.default, default_factory=one.default_factory),
        )
        for one in dataclasses.fields(cls)
    ]
    return dataclasses.make_dataclass(cls.__name__, fields, kw_only=True)


def _build(wanted: Any, data: Any) -> Any:
    """Build the dataclass behind a stand-in as msgspec does: set the fields, then call ``__post_init__``."""
    if not isinstance(wanted, _StandIn) or isinstance(data, wanted):
        return data  # msgspec checks that it is an instance
    cls = wanted.original
    instance = object.__new__(cls)
    for name, value in vars(_convert(_resolved_copy(cls), data)).items():
        object.__setattr__(instance, name, value)
    if hasattr(cls, "__post_init__"):
        instance.__post_init__()
    return instance

"""Converters from plain data to the type that an annotation names."""

from __future__ import annotations

import dataclasses
import importlib
import inspect
import types
import typing
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache, partial
from typing import Any
from uuid import UUID

import msgspec

from celeriac.model.errors import MissingDependency
from celeriac.model.extras import install_command
from celeriac.model.introspection import resolved_hints
from celeriac.wire.serialization.models import is_model, is_pydantic, plain_model, pydantic_from_plain

Converter = Callable[[Any], Any]
"""Converts plain data to an annotated type. Raises ValueError naming the part that does not fit."""

_NESTED_MAX = 10
"""The maximum nesting depth at which models are found in an annotation."""
_FIELD_ATTRIBUTES = ("__required_keys__", "_field_defaults")
"""What marks a TypedDict, and what a named tuple."""


def models_in(annotation: Any) -> list[type]:
    """Return the model classes that an annotation names, also in the fields of a TypedDict or a named tuple."""
    classes = (typing.get_origin(part) or part for part in _parts_of(annotation))
    return [cls for cls in classes if is_model(cls)]


def _parts_of(annotation: Any, outer: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yield an annotation and those within it, except for the fields of models."""
    yield annotation
    if is_model(typing.get_origin(annotation) or annotation) or len(outer) == _NESTED_MAX or annotation in outer:
        return
    parts: Iterable[Any] = typing.get_args(annotation)
    if isinstance(annotation, type) and any(hasattr(annotation, name) for name in _FIELD_ATTRIBUTES):
        parts = _class_hints(annotation).values()
    with suppress(Exception):  # an alias is evaluated here, and may name what only type checkers import
        if (unwrapped := _unwrapped(annotation)) is not annotation:
            parts = [unwrapped]
    for part in parts:
        yield from _parts_of(part, (*outer, annotation))


def make_converter(annotation: Any) -> Converter | None:
    """Return the converter for an annotation, or None if it names no model or leaves open which one is meant."""
    models = models_in(annotation)
    if not models:
        return None
    if any(map(_is_opaque, _parts_of(annotation))):
        return make_strict_converter(annotation)
    if any(map(is_pydantic, models)):
        return _pydantic_converter(annotation)
    annotation = _with_stand_ins(annotation)
    return partial(_convert, annotation) if _type_error(annotation) is None else None


def _is_opaque(annotation: Any) -> bool:
    """Return whether msgspec or pydantic would skip what this annotation holds, or drop some of its keys."""
    cls = typing.get_origin(annotation) or annotation
    return cls is Iterable or hasattr(cls, "__required_keys__") or type(cls).__name__ == "TypeAliasType"


def _pydantic_converter(annotation: Any) -> Converter | None:
    pydantic = import_pydantic()
    try:
        return partial(pydantic_from_plain, pydantic.TypeAdapter(annotation))
    except (pydantic.PydanticUserError, NameError):
        return None


def import_pydantic() -> Any:
    """Return the pydantic module. Raises MissingDependency if it is not installed."""
    try:
        return importlib.import_module("pydantic")
    except ImportError:
        raise MissingDependency(
            "the task option pydantic requires the pydantic package", install_command("pydantic")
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
    if not models_in(annotation):
        return annotation
    annotation = _unwrapped(annotation)
    if isinstance(_type_error(annotation), (TypeError, type(None))):  # no stand-in would help
        return annotation
    origin: Any = typing.get_origin(annotation)
    if is_model(origin or annotation):
        return _stand_in(origin or annotation) if dataclasses.is_dataclass(origin or annotation) else annotation
    generic: Any = typing.Union if origin is types.UnionType else origin
    return annotation if generic is None else generic[tuple(map(_with_stand_ins, typing.get_args(annotation)))]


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
    """Build a field's pydantic model, or the dataclass behind a stand-in as msgspec does, without ``__init__``."""
    if is_pydantic(wanted):
        return pydantic_from_plain(wanted.__pydantic_validator__, data)
    if not isinstance(wanted, _StandIn) or isinstance(data, wanted):
        return data  # msgspec checks that it is an instance
    cls = wanted.original
    instance = object.__new__(cls)
    for name, value in vars(_convert(_resolved_copy(cls), data)).items():
        object.__setattr__(instance, name, value)
    if hasattr(cls, "__post_init__"):
        instance.__post_init__()
    return instance


_FROM_TEXT = (datetime, date, time, timedelta, Decimal, UUID)
"""Types that are also read from their usual text, as a person writes them in JSON."""
_NUMBERS = (float, complex)
_ARRAYS = (list, tuple, set, frozenset, deque)
_QUALIFIERS = frozenset({"Final", "Required", "NotRequired", "ReadOnly"})
"""By name, because each may also come from typing_extensions."""

_class_hints = lru_cache(maxsize=1024)(resolved_hints)
_model_converter = lru_cache(maxsize=1024)(make_converter)


def make_strict_converter(annotation: Any) -> Converter | None:
    """Return a converter that gives a deserialized value its annotated type, whatever the annotation is.

    A union gives its first member that fits, except that a model which would drop fields comes last. What has no class at
    run time, such as a TypeVar or a Protocol, accepts every value. An int is a valid float, and stays an int. A class
    that cannot be rebuilt from plain data accepts only its instances.

    Args:
        annotation: A resolved annotation. None and ``inspect.Parameter.empty`` stand for a missing one.

    Returns:
        None for Any, object and a missing annotation. The converter's errors name types and fields, never values.
    """
    if any(annotation is anything for anything in (Any, object, None, inspect.Parameter.empty)):
        return None
    try:
        return _cached_strict_converter(annotation, repr(annotation))
    except TypeError:  # it is not hashable
        return partial(_fit, annotation, path="the value")


@lru_cache(maxsize=1024)
def _cached_strict_converter(annotation: Any, _text: str) -> Converter:
    """The text is part of the key because unions that differ in their order are equal."""
    return partial(_fit, annotation, path="the value")


def _fit(annotation: Any, value: Any, path: str) -> Any:
    """Return `value` as the annotated type, or raise ValueError that begins with `path`."""
    if annotation is Any or type(value) is annotation:
        return value
    annotation = _unwrapped(annotation)
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin is typing.Annotated:
        return _fit_annotated(annotation, value, path)
    if origin in (typing.Union, types.UnionType):
        return _fit_union(annotation, value, path)
    if origin is typing.Literal:
        return _fit_literal(annotation, value, path)
    cls = origin or annotation
    if cls is Any or not isinstance(cls, type) or getattr(cls, "_is_protocol", False):
        return value
    if issubclass(cls, Enum):
        return _fit_enum(cls, value, path)
    if is_model(cls):
        return value if isinstance(value, cls) else _fit_model(annotation, value, path)
    return _fit_container(cls, arguments, value, path)


def _fit_container(cls: type, arguments: tuple[Any, ...], value: Any, path: str) -> Any:
    if issubclass(cls, dict) and hasattr(cls, "__required_keys__"):
        return _fit_typed_dict(cls, value, path)
    if issubclass(cls, Mapping) and isinstance(value, Mapping):
        return _fit_mapping(cls, arguments, value, path)
    if issubclass(cls, tuple) and isinstance(value, _ARRAYS):
        return _fit_tuple(cls, arguments, value, path)
    if issubclass(cls, Iterable) and isinstance(value, _ARRAYS):
        return _fit_array(cls, arguments, value, path)
    return _fit_class(cls, value, path)


def _unwrapped(annotation: Any) -> Any:
    """Return the type behind a NewType, an alias, a qualifier or an awaitable."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if annotation is None:
        return type(None)
    if isinstance(annotation, typing.NewType):
        return _unwrapped(annotation.__supertype__)
    if type(origin or annotation).__name__ == "TypeAliasType":
        aliased = annotation.__value__
        given = dict(zip(annotation.__type_params__, arguments, strict=False))
        filled = tuple(given.get(parameter, Any) for parameter in getattr(aliased, "__parameters__", ()))
        return _unwrapped(aliased[filled] if given and filled else aliased)
    is_awaitable = getattr(origin, "__module__", "") == "collections.abc" and issubclass(origin or object, Awaitable)
    if arguments and (is_awaitable or getattr(origin, "_name", None) in _QUALIFIERS):
        return _unwrapped(arguments[-1])
    return annotation


def _misfit(annotation: Any, value: Any, path: str) -> ValueError:
    is_class = isinstance(annotation, type) and not typing.get_args(annotation)
    wanted = annotation.__name__ if is_class else repr(annotation).replace("typing.", "")
    return ValueError(f"{path}, of type {type(value).__name__}, does not fit {wanted}")


def _applied(convert: Converter, value: Any, path: str) -> Any:
    try:
        return convert(value)
    except Exception as exc:  # validators and constructors are user code
        raise ValueError(f"{path}: {exc}") from exc


def _fit_annotated(annotation: Any, value: Any, path: str) -> Any:
    """Apply the constraints that msgspec or pydantic can read. Other metadata is ignored."""
    inner, *metadata = typing.get_args(annotation)
    convert = _pydantic_converter(annotation) if any(map(is_pydantic, models_in(inner))) else None
    if convert is not None:
        return _applied(convert, value, path)
    fitted = _fit(inner, value, path)
    if any(isinstance(one, msgspec.Meta) for one in metadata) and _type_error(annotation) is None:
        _applied(partial(_convert, annotation), fitted, path)
    return fitted


def _fit_union(annotation: Any, value: Any, path: str) -> Any:
    members = typing.get_args(annotation)
    if (
        type(value) is str and str in members
    ):  # serializers keep these types, so text that has come back was text before
        members = tuple(member for member in members if member not in _FROM_TEXT)
    incomplete = []
    reasons = []
    for member in members:
        try:
            fitted = _fit(member, value, path)
        except ValueError as exc:
            reasons.append(str(exc))
            continue
        if not _drops_fields(value, fitted):
            return fitted
        incomplete.append(fitted)
    if not incomplete:
        raise ValueError("; ".join(reasons))
    return incomplete[0]


def _drops_fields(value: Any, fitted: Any) -> bool:
    """Return whether a model in `fitted` lacks a field that its data in `value` has."""
    if isinstance(value, dict) and is_model(type(fitted)):
        with suppress(TypeError, ValueError):  # it has no plain form to compare
            return not value.keys() <= set(plain_model(fitted))
    if isinstance(value, dict) and isinstance(fitted, dict):
        return any(map(_drops_fields, value.values(), fitted.values()))
    if isinstance(value, list) and isinstance(fitted, (list, tuple)):
        return any(map(_drops_fields, value, fitted))
    return False


def _fit_literal(annotation: Any, value: Any, path: str) -> Any:
    for choice in typing.get_args(annotation):
        plain = choice.value if isinstance(choice, Enum) else choice
        if value is choice or (type(value) is type(plain) and value == plain):
            return choice
    raise _misfit(annotation, value, path)


def _fit_enum(cls: type[Enum], value: Any, path: str) -> Enum:
    for candidate in (value, tuple(value)) if isinstance(value, list) else (value,):
        with suppress(ValueError, TypeError):  # their texts show the value
            return cls(candidate)
    raise _misfit(cls, value, path)


def _fit_model(annotation: Any, value: Any, path: str) -> Any:
    cls = typing.get_origin(annotation) or annotation
    convert = _model_converter(cls) if annotation is cls else make_converter(annotation)
    if convert is not None:
        return _applied(convert, value, path)
    if is_pydantic(cls) or not isinstance(value, dict):
        raise _misfit(cls, value, path)
    # msgspec rejects the class, for example for a union of two dataclasses in a field.
    hints = _class_hints(cls)
    fields = {name: _fit(hints[name], item, f"{path}.{name}") for name, item in value.items() if name in hints}
    return _applied(lambda keywords: cls(**keywords), fields, path)


def _fit_typed_dict(cls: Any, value: Any, path: str) -> dict[Any, Any]:
    if not isinstance(value, dict):
        raise _misfit(cls, value, path)
    hints = _class_hints(cls)
    for name in sorted(cls.__required_keys__ - value.keys()):
        # The class takes a key for required if its annotation is a string.
        if name in hints and getattr(typing.get_origin(hints[name]), "_name", None) != "NotRequired":
            raise ValueError(f"{path} lacks the key {name!r} of {cls.__name__}")
    return {name: _fit(hints.get(name, Any), item, f"{path}[{name!r}]") for name, item in value.items()}


def _fit_mapping(cls: type, arguments: tuple[Any, ...], value: Mapping[Any, Any], path: str) -> Any:
    if not arguments and isinstance(value, cls):
        return value
    key_type, item_type, *_ = (*arguments, Any, Any)
    items = {
        _fit_key(key_type, key, f"a key of {path}"): _fit(item_type, item, f"an item of {path}")
        for key, item in value.items()
    }
    if cls is defaultdict:
        return defaultdict(getattr(value, "default_factory", None), items)
    return _fit_class(cls, items, path)


def _fit_key(annotation: Any, key: Any, path: str) -> Any:
    """JSON writes a key that is a number, a boolean or None as a string."""
    try:
        return _fit(annotation, key, path)
    except ValueError:
        if isinstance(key, str):
            with suppress(ValueError, msgspec.DecodeError):  # the first error says more
                return _fit(annotation, msgspec.json.decode(key), path)
        raise


def _fit_tuple(cls: Any, arguments: tuple[Any, ...], value: Any, path: str) -> Any:
    is_named = hasattr(cls, "_fields")
    if is_named:
        arguments = tuple(_class_hints(cls).get(name, Any) for name in cls._fields)
    elif not arguments or arguments[-1] is ...:
        arguments = (arguments[0] if arguments else Any,) * len(value)
    if len(value) > len(arguments) or len(value) < len(arguments) - len(getattr(cls, "_field_defaults", ())):
        raise ValueError(f"{path} has {len(value)} items instead of {len(arguments)}")
    items = tuple(_fit(arguments[at], item, f"{path}[{at}]") for at, item in enumerate(value))
    return _applied(lambda fields: cls(*fields), items, path) if is_named else _fit_class(cls, items, path)


def _fit_array(cls: type, arguments: tuple[Any, ...], value: Any, path: str) -> Any:
    item_type = arguments[0] if arguments else Any
    items = [_fit(item_type, item, f"{path}[{at}]") for at, item in enumerate(value)]
    for container in (type(value), *_ARRAYS):  # an abstract class takes the first that implements it
        if container in _ARRAYS and issubclass(container, cls):
            return _applied(container, items, path)
    return _fit_class(cls, items, path)


def _fit_class(cls: Any, value: Any, path: str) -> Any:
    if isinstance(value, cls) or (cls in _NUMBERS and isinstance(value, (int, float))):
        return value
    if cls in _FROM_TEXT:
        return _applied(partial(_convert, cls), value, path)
    if type(value) in (str, bytes, int, float, list, tuple, dict) and issubclass(cls, type(value)) and cls is not bool:
        with suppress(Exception):  # the constructor is user code
            rebuilt = cls(value)  # a subclass is serialized as its built-in base
            if rebuilt == value:
                return rebuilt
    raise _misfit(cls, value, path)

"""What a process without the application's classes can know about an annotation.

A `Shape` has conditions that all data must meet which the annotation's codec would load. It leaves out whatever code
decides, such as a validator, and whatever is in doubt. Data that misses a shape would therefore be refused by the codec,
but data that has the shape may be refused too.
"""

from __future__ import annotations

import inspect
import types
import typing
from collections.abc import Mapping
from enum import Enum, EnumMeta
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from celeriac._core.wire.codec.annotations import models_in, parts_of
from celeriac._core.wire.serialization.models import is_pydantic

_CAN_INSPECT = hasattr(msgspec, "inspect")
"""The substitute for PyPy lacks that module, so a shape has only a name there."""
if TYPE_CHECKING or _CAN_INSPECT:
    from msgspec import inspect as infos

_KINDS: Mapping[type, str] = {
    type(None): "null",
    bool: "a boolean",
    int: "an integer",
    float: "a decimal number",
    str: "a string",
    list: "an array",
    dict: "an object",
}
"""The kinds of JSON data. A shape stores the names of these classes, and an error shows their descriptions."""


class Shape(msgspec.Struct, frozen=True, omit_defaults=True):
    """The conditions on one part of the data. Each that is empty allows anything."""

    name: str = "Any"
    """The type as a person knows it, such as ``int`` or ``Approval``."""
    kinds: tuple[str, ...] = ()
    """The classes that the data may have, such as ``("int", "bool")``."""
    choices: tuple[str | int, ...] = ()
    fields: dict[str, Shape] = {}
    optional: tuple[str, ...] = ()
    """The `fields` that may be missing."""
    item: Shape | None = None
    """The shape of each item of an array."""
    members: tuple[Shape, ...] = ()
    """The members of a union, one of which has to fit."""
    other_keys: tuple[str, ...] | None = None
    """The keys that the type reads besides `fields`, such as aliases. None if it takes any key, or if that is not known."""


_NULL = Shape("None", ("NoneType",))
_SIMPLE_SHAPES: Mapping[str, Shape] = {
    "AnyType": Shape(),
    "NoneType": _NULL,
    "BoolType": Shape("bool", ("bool",)),
    "IntType": Shape("int", ("int", "bool")),  # a codec takes a bool for a number, as Python does
    "FloatType": Shape("float", ("float", "int", "bool")),
    "StrType": Shape("str", ("str",)),
    "DictType": Shape("dict", ("dict",)),
    "TupleType": Shape("tuple", ("list",)),
}
"""By the name of the class with which msgspec describes a type."""
_MODEL_SHAPES: Mapping[str, Shape] = {
    **_SIMPLE_SHAPES,
    "IntType": Shape("int", ("int",)),
    "FloatType": Shape("float", ("float", "int")),
}
"""The same within a dataclass or a struct. msgspec converts those, and takes no bool for a number."""
_COERCED_KINDS = ("str", "int", "float", "bool")
"""What pydantic may turn into a number or a boolean."""


class ShapeReader:
    """Reads the shapes of annotations.

    Args:
        with_choices: Whether a shape may have the values of a `Literal` or an enum.
    """

    def __init__(self, *, with_choices: bool) -> None:
        self._with_choices = with_choices

    def read(self, annotation: Any, depth: int) -> Shape:
        """Return the shape of an annotation, with `depth` levels of fields and items."""
        if typing.get_origin(annotation) in (typing.Union, types.UnionType):
            # A codec tries each member, whereas msgspec rejects some unions, such as one of two dataclasses.
            return Shape(members=tuple(self.read(member, depth) for member in typing.get_args(annotation)))

        try:
            if _CAN_INSPECT and _has_known_rules(annotation):
                return self._of_info(infos.type_info(annotation), depth, _SIMPLE_SHAPES)
        except Exception:  # noqa: BLE001, S110 - the libraries evaluate annotations, which are user code
            pass
        return Shape(getattr(annotation, "__name__", "Any"))

    def _of_info(self, info: infos.Type, depth: int, simple: Mapping[str, Shape]) -> Shape:
        """Return the shape of a type as msgspec describes it. `simple` has the shapes of the types without parts."""
        if isinstance(info, infos.Metadata):
            return self._of_info(info.type, depth, simple)
        if isinstance(info, infos.UnionType):
            return Shape(members=tuple(self._of_info(member, depth, simple) for member in info.types))
        if isinstance(info, infos.LiteralType):
            return self._of_choices("Literal", info.values)
        if isinstance(info, infos.CollectionType):
            return Shape("list", ("list",), item=self._of_info(info.item_type, depth - 1, simple) if depth else None)
        if isinstance(info, (infos.StructType, infos.DataclassType, infos.TypedDictType)):
            return self._of_fields(info, depth, simple)
        if isinstance(info, (infos.EnumType, infos.CustomType, infos.NamedTupleType)):
            return self._of_class(info.cls, depth)

        info_name = type(info).__name__  # such as ``DateType``
        return simple.get(info_name) or Shape(info_name.removesuffix("Type").lower())

    def _of_fields(
        self,
        info: infos.StructType | infos.DataclassType | infos.TypedDictType,
        depth: int,
        simple: Mapping[str, Shape],
    ) -> Shape:
        cls: Any = typing.get_origin(info.cls) or info.cls
        if is_pydantic(cls):  # which library converts a pydantic dataclass depends on where it stands
            return Shape(cls.__name__)
        if isinstance(info, infos.StructType) and info.array_like:
            return Shape(cls.__name__, ("list",))

        fields = info.fields if depth else ()
        required = {field.name for field in fields if field.required}
        if isinstance(info, infos.TypedDictType):  # a codec misses `Required` in an annotation that is a string
            required &= cls.__required_keys__
        else:
            simple = _MODEL_SHAPES

        return Shape(
            cls.__name__,
            ("dict",),
            fields={field.encode_name: self._of_info(field.type, depth - 1, simple) for field in fields},
            optional=tuple(field.encode_name for field in fields if field.name not in required),
            other_keys=_other_keys_of(info, cls) if depth else None,
        )

    def _of_class(self, cls: Any, depth: int) -> Shape:
        if is_pydantic(cls):
            return self._of_schema(cls.__pydantic_core_schema__, {}, depth)

        is_plain_enum = type(cls) is EnumMeta and inspect.getattr_static(cls, "_missing_") is vars(Enum)["_missing_"]
        if is_plain_enum and len(vars(cls)["_value2member_map_"]) == len(cls):  # otherwise a member has several values
            return self._of_choices(cls.__name__, [*vars(cls)["_value2member_map_"]])
        return Shape(cls.__name__)

    def _of_choices(self, name: str, values: Any) -> Shape:
        is_listed = self._with_choices and all(type(value) in (str, int) for value in values)
        return Shape(name, choices=tuple(values) if is_listed else ())

    def _of_schema(self, schema: Mapping[str, Any], config: Mapping[str, Any], depth: int) -> Shape:
        """Return the shape of a core schema of pydantic. A validator that sees the data first has a kind of its own."""
        kind = schema["type"]
        if kind == "model":
            return self._of_model(schema, depth)
        if kind in ("function-after", "default", "definitions") and schema.get("on_error", "raise") == "raise":
            return self._of_schema(schema["schema"], config, depth)
        if kind == "nullable":
            return Shape(members=(self._of_schema(schema["schema"], config, depth), _NULL))
        if kind == "list":
            has_item = depth and "items_schema" in schema
            item = self._of_schema(schema["items_schema"], config, depth - 1) if has_item else None
            return Shape("list", ("list",), item=item)
        return self._of_leaf_schema(schema, config)

    def _of_leaf_schema(self, schema: Mapping[str, Any], config: Mapping[str, Any]) -> Shape:
        kind = schema["type"]
        if kind == "str":
            takes_numbers = schema.get("coerce_numbers_to_str") or config.get("coerce_numbers_to_str")
            return Shape("str", _COERCED_KINDS if takes_numbers else ("str",))
        if kind in ("int", "float", "bool"):
            return Shape(kind, _COERCED_KINDS)
        if kind == "literal" and all(type(value) is str for value in schema["expected"]):
            return self._of_choices("Literal", schema["expected"])
        if "cls" in schema:
            return Shape(schema["cls"].__name__)
        return Shape(kind if kind.isalpha() and kind not in ("any", "union", "default") else "Any")

    def _of_model(self, schema: Mapping[str, Any], depth: int) -> Shape:
        cls = schema["cls"]
        if schema.get("custom_init") or schema["schema"]["type"] != "model-fields":
            return Shape(cls.__name__)

        fields: dict[str, Shape] = {}
        optional: list[str] = []
        alias_keys: list[str] = []
        for name, field in schema["schema"]["fields"].items() if depth else ():
            shape = self._of_schema(field["schema"], schema.get("config", {}), depth - 1)
            has_alias = "validation_alias" in field  # its data may then be under another key
            fields[name] = Shape(describe(shape)) if has_alias else shape
            if has_alias or _may_have_default(field["schema"]):
                optional.append(name)
            if has_alias:
                alias_keys += [key for key in _keys_of_alias(field["validation_alias"]) if key != name]

        # A dump of the model has its computed fields too.
        for computed in schema["schema"].get("computed_fields") or ():
            alias_keys += filter(None, (computed["property_name"], computed.get("alias")))

        has_fixed_fields = depth > 0 and schema.get("config", {}).get("extra_fields_behavior") != "allow"
        other_keys = tuple(alias_keys) if has_fixed_fields else None
        return Shape(cls.__name__, ("dict",), fields=fields, optional=tuple(optional), other_keys=other_keys)


def _other_keys_of(
    info: infos.StructType | infos.DataclassType | infos.TypedDictType, cls: Any
) -> tuple[str, ...] | None:
    """Return `Shape.other_keys` of a class that msgspec describes."""
    if isinstance(info, infos.StructType) and info.tag_field is not None:
        return (info.tag_field,)

    # A TypedDict may declare `extra_items`. Without those, the attribute is missing or is a sentinel.
    extra_items = getattr(cls, "__extra_items__", None)
    declares_extra_items = extra_items is not None and not repr(extra_items).endswith("NoExtraItems")
    return None if declares_extra_items else ()


def _keys_of_alias(alias: str | list[Any]) -> list[str]:
    """Return the keys under which pydantic looks for a field.

    An alias is a key such as ``"userId"``, a path such as ``["user", "id"]``, or a list of such paths.
    """
    if isinstance(alias, str):
        return [alias]
    paths = alias if isinstance(alias[0], list) else [alias]
    return [path[0] for path in paths]


def _may_have_default(schema: Mapping[str, Any]) -> bool:
    """Return whether the core schema of a field has a default, which a validator may pass on."""
    if schema["type"] == "default":
        return True
    return "schema" in schema and _may_have_default(schema["schema"])


def _has_known_rules(annotation: Any) -> bool:
    """Return whether a codec accepts no more for an annotation than msgspec's description of it says."""
    parts = list(parts_of(annotation))
    has_type_variable = any(isinstance(part, typing.TypeVar) for part in parts)
    has_generic_dict = any(hasattr(typing.get_origin(part), "__required_keys__") for part in parts)
    if has_type_variable or has_generic_dict:  # outside a model, a codec takes anything for a type variable
        return False

    origins = [typing.get_origin(part) or part for part in parts]
    if any(map(inspect.isabstract, origins)):  # a string is a `Sequence` too
        return False
    # With `Annotated`, pydantic converts the whole annotation, and runs the validators in it.
    return typing.Annotated not in origins or not any(map(is_pydantic, models_in(annotation)))


def describe(shape: Shape) -> str:
    """Return a text such as ``Approval {by: str, level?: "low" | "high"}``, where ``?`` marks an optional field."""
    if shape.members:
        return " | ".join(map(describe, shape.members))
    if shape.choices:
        return " | ".join(msgspec.json.encode(choice).decode() for choice in shape.choices)
    if shape.item is not None:
        return f"{shape.name}[{describe(shape.item)}]"
    if not shape.fields:
        return shape.name

    entries = []
    for name, field in shape.fields.items():
        mark = "?" if name in shape.optional else ""
        entries.append(f"{name}{mark}: {describe(field)}")
    return f"{shape.name} {{{', '.join(entries)}}}"


def without_booleans_as_numbers(shape: Shape) -> Shape:
    """Return a shape in which no number may be a boolean. Python counts one as a number, but a person does not."""
    is_number = shape.name in {"int", "float"}
    return replace(
        shape,
        kinds=tuple(kind for kind in shape.kinds if kind != "bool" or not is_number),
        members=tuple(map(without_booleans_as_numbers, shape.members)),
        fields={name: without_booleans_as_numbers(field) for name, field in shape.fields.items()},
        item=shape.item and without_booleans_as_numbers(shape.item),
    )


def find_misfit(shape: Shape, data: Any, path: str, *, refuses_unknown_fields: bool = False) -> str:
    """Return where deserialized data misses a shape, or an empty text. It names fields and kinds, never values.

    A codec usually accepts a field that its type lacks. With `refuses_unknown_fields`, that is a misfit too.
    """
    misfit_in = partial(find_misfit, refuses_unknown_fields=refuses_unknown_fields)
    if type(data) not in _KINDS:  # the serializer has kept a type that JSON lacks
        return ""

    if shape.members:
        misfits = [misfit_in(member, data, path) for member in shape.members]
        return "; or ".join(dict.fromkeys(misfits)) if all(misfits) else ""
    if shape.choices and data not in shape.choices:
        return f"{path} must be one of {describe(shape)}"
    if shape.kinds and type(data).__name__ not in shape.kinds:
        return f"{path} must be {shape.name}, not {_KINDS[type(data)]}"

    for name, field in shape.fields.items():
        if name not in data and name not in shape.optional:
            return f'{path} needs the field "{name}"'
        if name in data and (misfit := misfit_in(field, data[name], f"{path}.{name}")):
            return misfit

    if refuses_unknown_fields and (unknown_keys := _unknown_keys(shape, data)):
        return f'{path} has the unknown field "{unknown_keys[0]!s:.100}"'

    if shape.item is not None:
        for at, item in enumerate(data):
            if misfit := misfit_in(shape.item, item, f"{path}[{at}]"):
                return misfit
    return ""


def _unknown_keys(shape: Shape, data: Any) -> list[Any]:
    """Return the keys of an object that a type with fixed fields does not have."""
    if shape.other_keys is None:
        return []
    return [key for key in data if key not in shape.fields and key not in shape.other_keys]

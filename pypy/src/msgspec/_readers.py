"""From plain data to typed objects. An annotation becomes a table from the type of the input to a function."""

from __future__ import annotations

import dataclasses
import types
import typing
from collections import abc
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import cache, lru_cache
from typing import Any, NamedTuple

from ._scalars import (
    NAMES,
    NULL,
    TEXT_FORMS,
    Mode,
    Read,
    Source,
    Table,
    constrained,
    finite,
    loosened,
    parser,
    same,
    scalar_table,
)
from ._values import NODEFAULT, Meta, MismatchError, Raw, UnsetType, ValidationError, unsupported
from .structs import StructMeta

_ARRAYS: dict[Any, Callable[[list[Any]], Any]] = {
    **dict.fromkeys((list, abc.Collection, abc.Sequence, abc.MutableSequence), same),
    **dict.fromkeys((set, abc.Set, abc.MutableSet), set),
    frozenset: frozenset,
    tuple: tuple,
}
_MAPPINGS = (dict, abc.Mapping, abc.MutableMapping)
_FAMILIES: tuple[tuple[Any, type], ...] = (
    (abc.Mapping, dict),
    ((list, tuple, set, frozenset), list),
    ((bytes, bytearray, memoryview), bytes),
)
_QUALIFIERS = ("Final", "Required", "NotRequired", "ReadOnly")
_CACHED_READERS_MAX = 4096


class Undecoded:
    """Encoded bytes on their way to a `Raw`, or to a type that holds one."""

    def __init__(self, data: bytes, parse: Callable[[bytes], Any], split: Callable[[bytes], Any]) -> None:
        self.data = data
        self.parse = parse
        """Decodes all levels."""
        self.split = split
        """Decodes one level, whose members are undecoded again."""


class _Member(NamedTuple):
    """One alternative of an annotation, with the constraints on it."""

    kind: Any
    metas: tuple[Meta, ...]

    @property
    def cls(self) -> Any:
        return typing.get_origin(self.kind) or self.kind


def _members_of(kind: Any, metas: tuple[Meta, ...] = ()) -> list[_Member]:
    """Return the alternatives of an annotation, without the wrappers that do not change how it is read."""
    origin = typing.get_origin(kind)
    inner = typing.get_args(kind)
    if origin is typing.Annotated:
        return _members_of(inner[0], (*metas, *(each for each in inner if isinstance(each, Meta))))
    if origin in (typing.Union, types.UnionType):
        if metas:
            raise TypeError("a constraint cannot apply to a union")
        return [member for each in inner if each is not UnsetType for member in _members_of(each)]
    if getattr(origin, "_name", None) in _QUALIFIERS:
        return _members_of(inner[0], metas)
    if isinstance(kind, typing.TypeVar):
        return _members_of(kind.__bound__ or Any, metas)
    if hasattr(kind, "__supertype__"):
        return _members_of(kind.__supertype__, metas)
    return [_Member(NULL if kind is None else kind, metas)]


@cache
def _hints(kind: Any) -> dict[str, Any]:
    """Return the annotations of a class's fields, with the arguments of a generic class filled in."""
    cls = typing.get_origin(kind) or kind
    arguments = dict(zip(getattr(cls, "__parameters__", ()), typing.get_args(kind), strict=False))
    for base in vars(cls).get("__orig_bases__", ()):
        if typing.get_origin(base) is not typing.Generic and typing.get_args(base):
            raise unsupported(f"the generic base class of {cls.__name__}")

    def filled(hint: Any) -> Any:
        if isinstance(hint, typing.TypeVar):
            return arguments.get(hint, hint)
        if typing.get_origin(hint) and getattr(hint, "__parameters__", ()):
            return hint[tuple(map(filled, hint.__parameters__))]
        return hint

    return {name: filled(hint) for name, hint in typing.get_type_hints(cls, include_extras=True).items()}


def _is_named_tuple(cls: Any) -> bool:
    return isinstance(cls, type) and issubclass(cls, tuple) and hasattr(cls, "_fields")


def _is_typed_dict(cls: Any) -> bool:
    return hasattr(cls, "__required_keys__")  # `typing.is_typeddict` does not know those of typing_extensions


def _is_record(cls: Any) -> bool:
    return isinstance(cls, StructMeta) or dataclasses.is_dataclass(cls) or _is_typed_dict(cls) or _is_named_tuple(cls)


def _holds_raw(kind: Any, seen: set[Any]) -> bool:
    if kind is Raw:
        return True
    parts: Iterable[Any] = typing.get_args(kind)
    if _is_record(typing.get_origin(kind) or kind) and kind not in seen:
        seen.add(kind)
        parts = _hints(kind).values()
    return any(_holds_raw(part, seen) for part in parts)


def _read_at(read: Read, value: Any, place: str) -> Any:
    try:
        return read(value)
    except MismatchError as exc:
        exc.path = place + exc.path
        raise


def _read_items(readers: Sequence[Read], items: Any, first: int = 0) -> list[Any]:
    """Read the items from index `first` on, as far as there are readers."""
    values: list[Any] = []
    if type(items) is not list:
        items = list(items)
    try:
        for index in range(min(len(readers), len(items) - first)):
            values.append(readers[index](items[first + index]))  # noqa: PERF401 - the handler needs the count
    except MismatchError as exc:
        exc.path = f"[{first + len(values)}]{exc.path}"
        raise
    return values


def _construct(build: Read, values: Any) -> Any:
    """Call a constructor, whose own checks count as those of the type."""
    try:
        return build(values)
    except (TypeError, ValueError) as exc:
        raise MismatchError(str(exc)) from exc


def _without_infinity(value: Any) -> Any:
    cls = type(value)
    if cls is float:
        finite(value)
    elif cls is list or cls is dict:
        for each in value if cls is list else value.values():
            _without_infinity(each)
    return value


def _family_of(value: Any, table: Table) -> type:
    """Return the key of `table` for a value whose exact type it lacks."""
    cls = type(value)
    if cls not in NAMES:
        for base in cls.__mro__:
            if base in table:
                return base
    return next((family for classes, family in _FAMILIES if isinstance(value, classes)), cls)


def _category_of(member: _Member) -> Any:
    """Return the type of plain data that a member takes. A union can tell its members apart only by that."""
    cls = member.cls
    if isinstance(cls, StructMeta):
        return list if cls.__options__.array_like else dict
    if cls in _ARRAYS or _is_named_tuple(cls):
        return list
    if cls in _MAPPINGS or _is_record(cls):
        return dict
    if isinstance(cls, type) and issubclass(cls, Enum):
        value_types = {type(each.value) for each in cls}
        if value_types not in ({int}, {str}):
            raise TypeError(f"the values of {cls.__name__} must be all text or all integers")
        return value_types.pop()
    if cls in TEXT_FORMS:
        return str
    return cls if cls in NAMES else object


class _Compiler:
    """Builds the function that reads one annotation."""

    def __init__(self, mode: Mode) -> None:
        self._mode = mode
        self._field_readers: dict[Any, list[Read]] = {}

    def reader(self, kind: Any, *, is_key: bool = False) -> Read:
        members = _members_of(kind)
        kinds = [member.kind for member in members]
        if kinds == [Raw]:
            return _read_raw
        holds_raw = _holds_raw(kind, set())
        if Any in kinds:
            table: Table = {object: _without_infinity if self._mode.source is Source.JSON else same}
            names = "any"
        else:
            table, names = self._union(members)

        def mismatch(value: Any) -> MismatchError:
            family = _family_of(value, {})
            return MismatchError(f"Expected `{names}`, got `{NAMES.get(family, family.__name__)}`")

        is_loose = not self._mode.is_strict or (is_key and self._mode.has_text_keys and int in table)
        if is_loose and object not in table:
            table = loosened(table, mismatch, is_choice=int not in kinds)
        fallback = table.get(object)

        def read(value: Any) -> Any:
            if type(value) is Undecoded:
                value = value.split(value.data) if holds_raw else value.parse(value.data)
            chosen = table.get(type(value)) or fallback or table.get(_family_of(value, table))
            if chosen is None:
                raise mismatch(value)
            return chosen(value)

        return read

    def _union(self, members: list[_Member]) -> tuple[Table, str]:
        """Return the table for these alternatives, and their names for error messages."""
        literals = [value for each in members if each.cls is typing.Literal for value in typing.get_args(each.kind)]
        others = [each for each in members if each.cls is not typing.Literal]
        tagged = [each for each in others if isinstance(each.cls, StructMeta) and each.cls.__tag__ is not None]
        table: Table = {}
        categories: list[Any] = []
        if len(tagged) > 1:
            others = [each for each in others if each not in tagged]
            table = self._tagged(tagged)
            categories.append(_category_of(tagged[0]))
        plain = [each.cls for each in others]
        for cls in {type(value) for value in literals}.difference(plain):
            allowed = {value: value for value in literals if type(value) is cls}
            if cls not in (int, str, bool, NULL):
                raise TypeError("a Literal may have only integers, text, booleans and None")
            table[cls] = parser(allowed.__getitem__, "Invalid enum value {!r}")
            categories.append(cls)
        shown = set(categories)
        for member in others:
            category = _category_of(member)
            categories.append(category)
            shown.add(member.cls if member.cls in TEXT_FORMS else category)
            # A float or a Decimal also takes other numbers, but only if no member is of their own type.
            for cls, read in self._constrained(member, category).items():
                if cls is category or cls not in table:
                    table[cls] = read
        is_custom_mixed = object in categories and len(set(categories) - {NULL}) > 1
        if is_custom_mixed or len(set(categories)) < len(categories):
            raise TypeError(f"the data cannot tell apart the members of the union of {[each.kind for each in members]}")
        return table, " | ".join(name for cls, name in NAMES.items() if cls in shown)

    def _constrained(self, member: _Member, category: type) -> Table:
        table = self._table(member.kind, member.cls, category)
        for meta in member.metas:
            subject = member.cls if member.cls in NAMES else category
            table = {cls: constrained(read, meta, subject) for cls, read in table.items()}
        return table

    def _table(self, kind: Any, cls: Any, category: type) -> Table:
        inner = typing.get_args(kind)
        if cls is tuple and ... not in inner and kind not in (tuple, typing.Tuple):  # noqa: UP006 - a value here
            return {list: self._fixed_tuple(inner)}
        if cls in _ARRAYS:
            return {list: self._array(inner[0] if inner else Any, _ARRAYS[cls])}
        if cls in _MAPPINGS:
            return {dict: self._mapping(*(inner or (Any, Any)))}
        if cls in NAMES:
            return scalar_table(cls, self._mode)
        if isinstance(cls, StructMeta):
            return {category: self._struct(kind, cls), cls: same}
        if _is_named_tuple(cls):
            return {list: self._named_tuple(kind, cls)}
        if _is_record(cls):
            return {dict: self._record(kind, cls), cls: same}
        if not isinstance(cls, type) or hasattr(cls, "__attrs_attrs__"):
            raise unsupported(f"the type {kind!r}")
        if issubclass(cls, Enum):
            return {category: parser(cls, "Invalid enum value {!r}"), cls: same}
        return {object: self._custom(kind, cls)}

    def _readers_of(self, kind: Any, names: Iterable[str]) -> list[Read]:
        """Return the readers of a class's fields. For a class that contains itself, the list is filled later."""
        if kind not in self._field_readers:
            readers = self._field_readers[kind] = []
            readers += [self.reader(_hints(kind).get(name, Any)) for name in names]
        return self._field_readers[kind]

    def _array(self, item_kind: Any, build: Read) -> Read:
        read_item = self.reader(item_kind)
        return lambda items: build(_read_items([read_item] * len(items), items))

    def _fixed_tuple(self, kinds: Sequence[Any]) -> Read:
        readers = [self.reader(each) for each in kinds]

        def read(items: Any) -> tuple[Any, ...]:
            if len(items) != len(readers):
                raise MismatchError(f"Expected `array` of length {len(readers)}, got {len(items)}")
            return tuple(_read_items(readers, items))

        return read

    def _named_tuple(self, kind: Any, cls: Any) -> Read:
        readers = self._readers_of(kind, cls._fields)
        longest = len(cls._fields)
        shortest = longest - len(cls._field_defaults)
        lengths = f"{shortest} to {longest}" if shortest < longest else longest

        def read(items: Any) -> Any:
            if not shortest <= len(items) <= longest:
                raise MismatchError(f"Expected `array` of length {lengths}, got {len(items)}")
            return cls(*_read_items(readers, items))

        return read

    def _mapping(self, key_kind: Any, value_kind: Any) -> Read:
        read_key = self.reader(key_kind, is_key=True)
        read_value = self.reader(value_kind)

        def read(members: Any) -> dict[Any, Any]:
            result = {}
            for key, value in members.items():
                try:
                    typed_key = read_key(key)
                except MismatchError as exc:
                    exc.is_in_key = True
                    raise
                result[typed_key] = _read_at(read_value, value, "[...]")
            return result

        return read

    def _struct(self, kind: Any, cls: StructMeta) -> Read:
        readers = self._readers_of(kind, cls.__struct_fields__)
        specs = list(cls.__specs__.values())
        defaults = [spec.default for spec in specs]
        required = [index for index, spec in enumerate(specs) if spec.is_required]
        places = {spec.encoded_name: (index, f".{spec.encoded_name}") for index, spec in enumerate(specs)}
        is_closed = cls.__options__.forbid_unknown_fields
        first = 0 if cls.__tag__ is None else 1
        shortest = first + max(required, default=-1) + 1
        longest = first + len(specs)
        read_tag = self._tag_reader({cls.__tag__: cls}) if first else same

        def from_array(items: Any) -> Any:
            if len(items) < shortest:
                raise MismatchError(f"Expected `array` of at least length {shortest}, got {len(items)}")
            if first:
                _read_items([read_tag], items)
            values = _read_items(readers, items, first)
            if is_closed and len(items) > longest:
                raise MismatchError(f"Expected `array` of at most length {longest}")
            return _construct(cls.__build__, values + defaults[len(values) :])

        def from_object(members: Any) -> Any:
            values = defaults[:]
            for name, value in members.items():
                if name in places:
                    index, place = places[name]
                    values[index] = _read_at(readers[index], value, place)
                elif not isinstance(name, str):
                    raise _key_mismatch()
                elif first and name == cls.__tag_field__:
                    _read_at(read_tag, value, f".{name}")
                elif is_closed:
                    raise MismatchError(f"Object contains unknown field `{name}`")
            for index in required:
                if values[index] is NODEFAULT:
                    raise MismatchError(f"Object missing required field `{specs[index].encoded_name}`")
            return _construct(cls.__build__, values)

        return from_array if cls.__options__.array_like else from_object

    def _tag_reader(self, by_tag: dict[Any, Any]) -> Read:
        read_plain = _Compiler(Mode(self._mode.source)).reader(type(next(iter(by_tag))))
        look_up = parser(by_tag.__getitem__, "Invalid value {!r}")
        return lambda value: look_up(read_plain(value))

    def _tagged(self, members: list[_Member]) -> Table:
        layouts = {(_category_of(each), each.cls.__tag_field__, type(each.cls.__tag__)) for each in members}
        by_tag = {each.cls.__tag__: self._struct(each.kind, each.cls) for each in members}
        if len(layouts) > 1 or len(by_tag) < len(members):
            raise TypeError("the structs of a union need different tags of one type, in the same place")
        category, tag_field, _ = layouts.pop()
        choose = self._tag_reader(by_tag)

        def from_array(items: Any) -> Any:
            if not items:
                raise MismatchError("Expected `array` of at least length 1, got 0")
            return _read_items([choose], items)[0](items)

        def from_object(fields: Any) -> Any:
            if tag_field not in fields:
                raise MismatchError(f"Object missing required field `{tag_field}`")
            return _read_at(choose, fields[tag_field], f".{tag_field}")(fields)

        return {category: from_array if category is list else from_object, **{each.cls: same for each in members}}

    def _record(self, kind: Any, cls: Any) -> Read:
        """Return the reader of a dataclass or a TypedDict."""
        if _is_typed_dict(cls):
            names = list(_hints(kind))
            required = [name for name in names if _is_required_key(kind, cls, name)]
            build: Read = same
        else:
            fields = dataclasses.fields(cls)
            if any(isinstance(hint, dataclasses.InitVar) for hint in _hints(kind).values()):
                raise TypeError(f"{cls.__name__} has an InitVar, which no data can fill")
            names = [each.name for each in fields]
            required = [each.name for each in fields if each.default is each.default_factory]  # both are MISSING
            build = lambda values: _build_dataclass(cls, values)  # noqa: E731 - the other branch assigns it too
        readers = self._readers_of(kind, names)
        indexes = {name: index for index, name in enumerate(names)}

        def read(members: Any) -> Any:
            values = {}
            for name, value in members.items():
                if name in indexes:
                    values[name] = _read_at(readers[indexes[name]], value, f".{name}")
                elif not isinstance(name, str):
                    raise _key_mismatch()
            for name in required:
                if name not in values:
                    raise MismatchError(f"Object missing required field `{name}`")
            return _construct(build, values)

        return read

    def _custom(self, kind: Any, cls: type) -> Read:
        hook = self._mode.dec_hook

        def read(value: Any) -> Any:
            if hook is not None and not isinstance(value, cls):
                value = _construct(lambda plain: hook(kind, plain), value)
            if not isinstance(value, cls):
                raise MismatchError(f"Expected `{cls.__name__}`, got `{type(value).__name__}`")
            return value

        return read


def _read_raw(value: Any) -> Raw:
    if type(value) is Undecoded:
        return Raw(value.data)
    if type(value) is not Raw:
        raise MismatchError(f"Expected `raw`, got `{type(value).__name__}`")
    return value


def _key_mismatch() -> MismatchError:
    error = MismatchError("Expected `str`")
    error.is_in_key = True
    return error


def _is_required_key(kind: Any, cls: Any, name: str) -> bool:
    """The class itself misses `Required` and `NotRequired` in annotations that are text."""
    qualifier = getattr(typing.get_origin(_hints(kind)[name]), "_name", None)
    if qualifier in ("Required", "NotRequired"):
        return bool(qualifier == "Required")
    return name in cls.__required_keys__


def _build_dataclass(cls: Any, values: dict[str, Any]) -> Any:
    """Set the fields directly, because `__init__` may be the class's own, and may leave some out."""
    instance: Any = object.__new__(cls)
    for each in dataclasses.fields(cls):
        if each.name in values:
            value = values[each.name]
        elif each.default_factory is not dataclasses.MISSING:
            value = each.default_factory()
        else:
            value = each.default
        object.__setattr__(instance, each.name, value)
    if hasattr(instance, "__post_init__"):
        instance.__post_init__()
    return instance


@lru_cache(maxsize=_CACHED_READERS_MAX)
def validator(kind: Any, mode: Mode) -> Read:
    """Return the function that reads plain or `Undecoded` data as `kind`, or raises `ValidationError`."""
    read = _Compiler(mode).reader(kind)

    def validate(value: Any) -> Any:
        try:
            return read(value)
        except MismatchError as exc:
            place = f" - at `${exc.path}`" if exc.path else ""
            if exc.is_in_key:
                place = f" - at `key` in `${exc.path}`"
            raise ValidationError(f"{exc}{place}") from exc.__cause__

    return validate


def convert(
    value: Any,
    type: Any,  # noqa: A002 - callers pass it by this name
    *,
    strict: bool = True,
    str_keys: bool = False,
    dec_hook: Callable[[Any, Any], Any] | None = None,
) -> Any:
    """Return plain data as an instance of a type.

    Args:
        value: Scalars, sequences and mappings.
        type: An annotation.
        strict: If False, numbers, booleans and None may be given as text.
        str_keys: Whether keys that are numbers may be given as text.
        dec_hook: Gets an annotation that is not known here and a value, and returns an instance.

    Raises:
        ValidationError: The value does not fit.
        TypeError: The annotation is not supported.
    """
    mode = Mode(Source.OBJECTS, is_strict=strict, has_text_keys=str_keys, dec_hook=dec_hook)
    return validator(type, mode)(value)

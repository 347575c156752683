"""Records. Each class gets generated methods, which the JIT compiles like written ones."""

from __future__ import annotations

import operator
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from dataclasses import replace as with_changes
from typing import Any, ClassVar, TypeVar

from ._values import NODEFAULT, unsupported

_S = TypeVar("_S", bound="Struct")
_Namespace = dict[str, Any]

_MUTABLE_DEFAULTS = (list, dict, set, bytearray)
_CLASS_VARIABLE = re.compile(r"(\w+\.)?ClassVar\b")
_ORDERINGS = ("__lt__", "__le__", "__gt__", "__ge__")


def _words(name: str) -> list[str]:
    return re.findall("[^_]+", name)


def _joined(name: str, *, lowercase_words: int) -> str:
    underscores = name.removesuffix(name.lstrip("_"))
    words = _words(name)
    return "".join([underscores, *words[:lowercase_words], *map(str.title, words[lowercase_words:])])


_STYLES: dict[str | None, Callable[[str], str]] = {
    None: str,
    "lower": str.lower,
    "upper": str.upper,
    "kebab": lambda name: "-".join(_words(name)),
    "camel": lambda name: _joined(name, lowercase_words=1),
    "pascal": lambda name: _joined(name, lowercase_words=0),
}


@dataclass(frozen=True)
class _Options:
    """The keywords of a class statement that subclasses inherit."""

    frozen: bool = False
    eq: bool = True
    order: bool = False
    gc: bool = True
    dict: bool = False
    array_like: bool = False
    omit_defaults: bool = False
    forbid_unknown_fields: bool = False
    tag: bool | int | str | Callable[[str], int | str] | None = None
    tag_field: str | None = None
    rename: str | None = None


@dataclass(frozen=True)
class _Field:
    default: Any = NODEFAULT
    default_factory: Callable[[], Any] | None = None
    encoded_name: str = ""
    is_keyword_only: bool = False

    @property
    def is_required(self) -> bool:
        return self.default is NODEFAULT and self.default_factory is None

    def is_default(self, value: Any) -> bool:
        """Return whether `omit_defaults` leaves this value out."""
        if self.default_factory in (list, dict, set):
            return type(value) is self.default_factory and not value
        return value is self.default


def field(
    *, default: Any = NODEFAULT, default_factory: Callable[[], Any] | None = None, name: str | None = None
) -> Any:
    """Describe a field of a struct.

    Args:
        default: The value if none is given. An empty list, dict, set or bytearray is created for each instance.
        default_factory: A function that returns that value.
        name: The field's name in encoded data.

    Raises:
        TypeError: There are two defaults, or one that instances would share and could change.
    """
    if default is not NODEFAULT and default_factory is not None:
        raise TypeError("give either default or default_factory")
    is_container = type(default) in _MUTABLE_DEFAULTS
    if is_container and not default:
        return _Field(default_factory=type(default), encoded_name=name or "")
    if is_container or (isinstance(type(default), StructMeta) and not default.__options__.frozen):
        raise TypeError(f"all instances would share the default {default!r}; use default_factory")
    return _Field(default, default_factory, name or "")


def _options_of(bases: tuple[type, ...], keywords: _Namespace) -> tuple[_Options, _Namespace]:
    """Return the options of a new class, and the keywords that it and its bases were given."""
    given: _Namespace = {}
    for base in reversed(bases):
        given |= getattr(base, "__keywords__", {})
    given |= keywords
    for name in keywords:
        if name not in _Options.__dataclass_fields__:
            raise unsupported(f"the struct option {name!r}")
    options = _Options(**given)
    if options.rename not in tuple(_STYLES):
        raise unsupported(f"rename={options.rename!r}")
    if options.order and not options.eq:
        raise ValueError("order=True needs eq=True")
    return options, given


def _take_fields(namespace: _Namespace, options: _Options, *, kw_only: bool) -> Iterator[tuple[str, _Field]]:
    """Yield the fields of a class body, and remove their defaults, which would hide the slots."""
    annotations = namespace.get("__annotations__", {})
    if annotate := namespace.get("__annotate_func__"):  # from Python 3.14 on
        annotations = annotate(1)
    for name, annotation in annotations.items():
        if _CLASS_VARIABLE.match(str(annotation)):
            continue
        value = namespace.pop(name, NODEFAULT)
        found = value if isinstance(value, _Field) else field(default=value)
        encoded_name = found.encoded_name or _STYLES[options.rename](name)
        yield name, with_changes(found, encoded_name=encoded_name, is_keyword_only=kw_only)


def _tag_of(qualified_name: str, options: _Options) -> int | str | None:
    name = qualified_name.rpartition("<locals>.")[2]
    if callable(options.tag):
        return options.tag(name)
    if options.tag is True or (options.tag is None and options.tag_field):
        return name
    return None if options.tag is False else options.tag


def _generated_methods(cls: StructMeta) -> _Namespace:
    """Return the methods that name each field. Their own variables have two underscores, unlike any field."""
    scope: _Namespace = {"__set": object.__setattr__, "__none": NODEFAULT, "__cls": cls}
    parameters: list[str] = []
    statements: list[str] = []
    for name, spec in cls.__specs__.items():
        if spec.is_keyword_only and "*" not in parameters:
            parameters.append("*")
        scope[f"__default_{name}"] = spec.default
        scope[f"__factory_{name}"] = spec.default_factory
        parameters.append(name if spec.is_required else f"{name}=__default_{name}")
        value = f"__factory_{name}() if {name} is __none else {name}" if spec.default_factory else name
        statements.append(f"__set(__self, {name!r}, {value})")
    statements.append("__self.__post_init__()" if hasattr(cls, "__post_init__") else "pass")

    def each(template: str) -> str:
        return "".join(template.format(name=name, index=index) + ", " for index, name in enumerate(cls.__specs__))

    source = f"""
def __init__(__self, {", ".join(parameters)}):
    {"; ".join(statements)}
def __values__(__self):
    return ({each("__self.{name}")})
def __replace__(__self, {each("{name}=__none")}):
    return __cls({each("{name}=__self.{name} if {name} is __none else {name}")})
def __build__(__values):
    return __cls({each("{name}=__values[{index}]")})
"""
    methods: _Namespace = {}
    exec(source, scope, methods)  # noqa: S102 - only the names of fields are inserted, and they are identifiers
    for name, method in methods.items():
        method.__qualname__ = f"{cls.__qualname__}.{name}"
    return methods


def _check_fields(fields: dict[str, _Field]) -> None:
    follows_default = False
    for name, spec in fields.items():
        if not name.isidentifier():
            raise unsupported(f"the field name {name!r}")
        if spec.is_required and follows_default and not spec.is_keyword_only:
            raise TypeError(f"the required field {name!r} follows an optional one; reorder them, or use kw_only=True")
        follows_default |= not spec.is_required
    if len({spec.encoded_name for spec in fields.values()}) < len(fields):
        raise ValueError("two fields have the same encoded name")


def _comparison(compare: Callable[[Any, Any], bool]) -> Callable[[Struct, Any], Any]:
    def method(self: Struct, other: Any) -> Any:
        if type(self) is not type(other):
            return NotImplemented
        return compare(self.__values__(), other.__values__())

    return method


def _hash_of_values(self: Struct) -> int:
    return hash(self.__values__())


def _refuse_change(self: Struct, *_: object) -> None:
    raise AttributeError(f"immutable type: {type(self).__name__!r}")


def _methods_for(options: _Options) -> _Namespace:
    methods: _Namespace = {"__eq__": object.__eq__, "__hash__": object.__hash__}
    if options.eq:
        methods["__eq__"] = _comparison(operator.eq)
        methods["__hash__"] = _hash_of_values if options.frozen else None
    for name in _ORDERINGS:
        methods[name] = _comparison(getattr(operator, name)) if options.order else getattr(object, name)
    methods["__setattr__"] = _refuse_change if options.frozen else object.__setattr__
    methods["__delattr__"] = _refuse_change if options.frozen else object.__delattr__
    return methods


class StructMeta(type):
    """Turns the annotations of a class into fields."""

    __options__: _Options
    __keywords__: _Namespace
    __specs__: dict[str, _Field]
    __struct_fields__: tuple[str, ...]
    __struct_encode_fields__: tuple[str, ...]
    __tag__: int | str | None
    __tag_field__: str
    __build__: Callable[[Any], Any]

    def __new__(
        cls, name: str, bases: tuple[type, ...], namespace: _Namespace, *, kw_only: bool = False, **keywords: Any
    ) -> StructMeta:
        """Create a class of structs. Raises TypeError for an option that is not supported."""
        for reserved in ("__init__", "__new__", "__slots__"):
            if reserved in namespace:
                raise TypeError(f"a struct cannot define {reserved}")
        options, given = _options_of(bases, keywords)
        inherited: dict[str, _Field] = {}
        for base in reversed(bases):
            inherited |= getattr(base, "__specs__", {})
        own = dict(_take_fields(namespace, options, kw_only=kw_only))
        fields = dict(sorted((inherited | own).items(), key=lambda item: item[1].is_keyword_only))
        _check_fields(fields)
        slots = [each for each in own if each not in inherited]
        if options.dict and not any(getattr(base, "__keywords__", {}).get("dict") for base in bases):
            slots.append("__dict__")
        # Without a change of options the methods are inherited, including those that a base class has written itself.
        changes_methods = not bases or not keywords.keys().isdisjoint({"eq", "order", "frozen"})
        methods = _methods_for(options) if changes_methods else {}
        positional = tuple(each for each, spec in fields.items() if not spec.is_keyword_only)
        layout = {"__slots__": tuple(slots), "__match_args__": positional}
        made = super().__new__(cls, name, bases, {**methods, **namespace, **layout})
        made.__options__ = options
        made.__keywords__ = given
        made.__specs__ = fields
        made.__struct_fields__ = tuple(fields)
        made.__struct_encode_fields__ = tuple(spec.encoded_name for spec in fields.values())
        made.__tag__ = _tag_of(made.__qualname__, options)
        made.__tag_field__ = options.tag_field or "type"
        for method_name, method in _generated_methods(made).items():
            setattr(made, method_name, method)
        return made


def _rebuild(cls: StructMeta, values: tuple[Any, ...]) -> Any:
    return cls.__build__(values)


class Struct(metaclass=StructMeta):
    """The base class of records whose fields are given by annotations."""

    __values__: ClassVar[Callable[[Any], tuple[Any, ...]]]
    __replace__: ClassVar[Callable[..., Any]]

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in asdict(self).items())
        return f"{type(self).__name__}({fields})"

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.__values__())


def defstruct(name: str, fields: Iterable[str | tuple[Any, ...]], **options: Any) -> StructMeta:
    """Create a class of structs.

    Args:
        name: The name of the class.
        fields: For each field its name, ``(name, type)`` or ``(name, type, default)``.
        **options: The keywords of a class statement.
    """
    module = sys._getframe(1).f_globals["__name__"]  # noqa: SLF001 - documented, in spite of its name
    namespace: _Namespace = {"__annotations__": {}, "__module__": module}
    for each in fields:
        field_name, annotation, *default = (each, Any) if isinstance(each, str) else each
        namespace["__annotations__"][field_name] = annotation
        if default:
            namespace[field_name] = default[0]
    return StructMeta(name, (Struct,), namespace, **options)


def replace(struct: _S, /, **changes: Any) -> _S:
    """Return a copy of a struct in which these fields have new values."""
    changed: _S = struct.__replace__(**changes)
    return changed


def astuple(struct: Struct) -> tuple[Any, ...]:
    """Return the values of a struct's fields."""
    return struct.__values__()


def asdict(struct: Struct) -> dict[str, Any]:
    """Return a struct's fields by name."""
    return dict(zip(type(struct).__struct_fields__, struct.__values__(), strict=True))

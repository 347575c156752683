"""How values without parts are read and constrained."""

from __future__ import annotations

import math
import operator
import re
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID

from . import _text
from ._values import Meta, MismatchError, unsupported

Read = Callable[[Any], Any]
Table = dict[type, Read]
"""For each type of input that an annotation accepts, the function that reads it."""

NULL = type(None)
NAMES: dict[type, str] = {
    bool: "bool",
    int: "int",
    float: "float",
    str: "str",
    bytes: "bytes",
    bytearray: "bytes",
    datetime: "datetime",
    date: "date",
    time: "time",
    timedelta: "duration",
    UUID: "uuid",
    Decimal: "decimal",
    dict: "object",
    list: "array",
    NULL: "null",
}
"""What error messages call each type, in the order in which they list them."""

TEXT_FORMS: dict[type, tuple[Callable[[str], Any], str]] = {
    bytes: (_text.parse_bytes, "Invalid base64 encoded string"),
    bytearray: (lambda text: bytearray(_text.parse_bytes(text)), "Invalid base64 encoded string"),
    datetime: (_text.parse_datetime, "Invalid RFC3339 encoded datetime"),
    date: (_text.parse_date, "Invalid RFC3339 encoded date"),
    time: (_text.parse_time, "Invalid RFC3339 encoded time"),
    timedelta: (_text.parse_duration, "Invalid ISO8601 duration"),
    UUID: (_text.parse_uuid, "Invalid UUID"),
    Decimal: (Decimal, "Invalid decimal string"),
}
_RELATIONS = {">": operator.gt, ">=": operator.ge, "<": operator.lt, "<=": operator.le}


class Source(Enum):
    """Where the plain data comes from."""

    JSON = "json"
    MSGPACK = "msgpack"
    OBJECTS = "objects"


class Mode(NamedTuple):
    """The options of one decoder."""

    source: Source
    is_strict: bool = True
    has_text_keys: bool = False
    dec_hook: Callable[[Any, Any], Any] | None = None


def same(value: Any) -> Any:
    return value


def parser(parse: Read, problem: str) -> Read:
    """Return `parse`, with its errors replaced by `problem`, in which ``{!r}`` stands for the input."""

    def read(value: Any) -> Any:
        try:
            return parse(value)
        except (ValueError, KeyError, ArithmeticError):
            raise MismatchError(problem.format(value)) from None

    return read


def finite(number: float) -> float:
    """Refuse the infinity that Python's JSON parser makes of a number such as 1e999."""
    if math.isinf(number):
        raise MismatchError("Number out of range")
    return number


def scalar_table(cls: type, mode: Mode) -> Table:
    """Return the table of a type in `NAMES`, other than list and dict."""
    if cls is float:
        return {float: finite if mode.source is Source.JSON else same, int: parser(float, "Number out of range")}
    if cls not in TEXT_FORMS:
        return {cls: same}
    if not mode.is_strict and cls in (datetime, timedelta):
        raise unsupported(f"strict=False for {cls.__name__}")
    table: Table = {cls: same, str: parser(*TEXT_FORMS[cls])}
    if cls in (bytes, bytearray):
        table[bytes] = cls
        if mode.source is Source.MSGPACK:
            del table[str]
    elif cls is UUID:
        table[bytes] = parser(lambda data: UUID(bytes=bytes(data)), "Invalid UUID bytes")
    elif cls is Decimal:
        table[int] = Decimal
        table[float] = lambda number: Decimal(repr(number))
    return table


def loosened(table: Table, mismatch: Callable[[Any], MismatchError], *, is_choice: bool) -> Table:
    """Return a table that also reads text as numbers, booleans and null, and whole floats as integers.

    With `is_choice`, the integers are those of an enum or a Literal, for which no float stands.
    """

    def from_float(number: float) -> Any:
        if is_choice or not number.is_integer() or abs(number) > 2**53:
            raise mismatch(number)
        return table[int](int(number))

    def from_int(number: int) -> bool:
        if number not in (0, 1):
            raise mismatch(number)
        return bool(number)

    def from_text(text: str) -> Any:
        if NULL in table and text.lower() == "null":
            return None
        for cls, parse in ((int, _text.parse_number), (bool, _text.parse_bool)):
            if cls in table and Decimal not in table:  # a Decimal keeps the digits of its text
                try:
                    value = parse(text)
                except (ValueError, OverflowError):
                    continue
                if type(value) is not float or float in table or value.is_integer():
                    return loose[type(value)](value)
        if str in table:
            return table[str](text)
        raise mismatch(text)

    loose = dict(table)
    if int in table:
        loose.setdefault(float, from_float)
    if bool in table:
        loose.setdefault(int, from_int)
    if table.get(str) is not same:
        loose[str] = from_text
    return loose


def _bounds_of(meta: Meta, cls: type) -> list[tuple[str, Any]]:
    given = {">": meta.gt, ">=": meta.ge, "<": meta.lt, "<=": meta.le}
    bounds = [(relation, cls(bound)) for relation, bound in given.items() if bound is not None]
    if cls is not int:
        return bounds
    steps = {">": 1, "<": -1}
    return [(relation[0] + "=", bound + steps.get(relation, 0)) for relation, bound in bounds]


def _rules_of(meta: Meta, cls: type) -> list[tuple[Read, str]]:
    """Return each constraint as a predicate and the words for it. Raises TypeError if one cannot apply to `cls`."""
    sized = (str, bytes, bytearray, list, dict)
    subjects = dict.fromkeys(("gt", "ge", "lt", "le"), (int, float))
    others = {"min_length": sized, "max_length": sized, "pattern": (str,), "tz": (datetime, time)}
    for name, classes in {**subjects, **others}.items():
        if getattr(meta, name) is not None and cls not in classes:
            raise TypeError(f"the constraint {name} cannot apply to {cls.__name__}")

    def bound_rule(relation: str, bound: Any) -> tuple[Read, str]:
        holds = _RELATIONS[relation]
        return lambda value: holds(value, bound), f"{relation} {bound}"

    rules = [bound_rule(relation, bound) for relation, bound in _bounds_of(meta, cls)]
    shortest = meta.min_length
    longest = meta.max_length
    if shortest is not None:
        rules.append((lambda value: len(value) >= shortest, f"of length >= {shortest}"))
    if longest is not None:
        rules.append((lambda value: len(value) <= longest, f"of length <= {longest}"))
    if meta.pattern is not None:
        rules.append((re.compile(meta.pattern).search, f"matching regex {meta.pattern!r}"))
    if meta.tz is not None:
        words = "with a timezone component" if meta.tz else "with no timezone component"
        rules.append((lambda value: (value.tzinfo is not None) == meta.tz, words))
    return rules


def constrained(read: Read, meta: Meta, cls: type) -> Read:
    """Return `read` with a check of its result, whose type is `cls` or, for any array, list."""
    rules = _rules_of(meta, cls)

    def check(value: Any) -> Any:
        value = read(value)
        for holds, words in rules:
            if not holds(value):
                raise MismatchError(f"Expected `{NAMES[cls]}` {words}")
        return value

    return check

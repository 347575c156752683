"""A value that has come back from JSON gets its annotated type, or is refused."""

import enum
import inspect
from collections import Counter, OrderedDict, deque
from collections.abc import Awaitable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from datetime import date, datetime, timezone
from decimal import Decimal
from typing import Annotated, Any, Literal, NamedTuple, NewType, Optional, Protocol, TypedDict, TypeVar
from uuid import UUID

import msgspec
import pydantic
import pytest

from celeriac._core.wire.codec.codec import codec_of
from celeriac._core.wire.serialization.serializers import JSON

UserId = NewType("UserId", int)
T = TypeVar("T")


class Verdict(str, enum.Enum):
    CLEAR = "clear"
    FRAUD = "fraud"


class Level(enum.IntEnum):
    LOW = 1


class Point(NamedTuple):
    x: int
    verdict: Verdict = Verdict.CLEAR


class Tree(TypedDict):
    verdict: Verdict
    children: list["Tree"]


class Sized(Protocol):
    def __len__(self) -> int: ...


class Sku(str):
    __slots__ = ()


class Connection:
    pass


@dataclass
class Card:
    number: int


@dataclass
class GiftCard:
    number: int
    sender: str


@dataclass
class Payment:
    means: Card | GiftCard


class Customer(pydantic.BaseModel):
    verdict: Verdict


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Verdict, Verdict.FRAUD),
        (dict[int, int], {7: 250}),
        (dict[Level, tuple[int, ...]], {Level.LOW: (1, 2)}),
        (dict[bool | None, float], {True: 1.5, None: 2}),
        (dict[str, int], {"7": 1}),
        (tuple[int, Verdict], (1, Verdict.CLEAR)),
        (tuple, (1, "a")),
        (Decimal, Decimal("1.10")),
        (datetime, datetime(2030, 1, 2, tzinfo=timezone.utc)),
        (UUID, UUID(int=7)),
        (bytes, b"\xff"),
        (Literal["a", Verdict.FRAUD], Verdict.FRAUD),
        (dict[UserId, UserId], {1: 2}),
        (Tree, {"verdict": Verdict.CLEAR, "children": [{"verdict": Verdict.FRAUD, "children": [], "more": 1}]}),
        (Point, Point(1, Verdict.FRAUD)),
        (Optional[Verdict], None),  # noqa: UP045
        (Verdict | None, Verdict.FRAUD),
        (Verdict | str, "other"),
        (Decimal | str, "1.5"),
        (list[int] | tuple[str, ...], ("a",)),
        (Card | GiftCard, Card(1)),
        (Card | GiftCard, GiftCard(1, "ann")),
        (list[Card] | list[GiftCard], [GiftCard(1, "ann")]),
        (Payment, Payment(GiftCard(1, "ann"))),
        (dict[int, Customer], {1: Customer(verdict=Verdict.FRAUD)}),
        (Sequence[Verdict], [Verdict.FRAUD]),
        (Sequence[str], "text"),
        (Iterable[str], {"a": 1}),
        (Mapping[str, Any], {"a": [1]}),
        (OrderedDict[int, int], OrderedDict({1: 2})),
        (Counter[int], Counter([1, 1])),
        (Awaitable[Verdict], Verdict.FRAUD),
        (Annotated[Verdict, ["not hashable"]], Verdict.FRAUD),
        (Sku, Sku("a")),
        (float, 1),
        (int, True),
        (type(None), None),
        (dict, {"a": 1}),
        (list[Any], [1, "a"]),
        (list[T], [1]),
        (T, {"a": 1}),
        (Sized, [1]),
    ],
    ids=repr,
)
def test_a_value_comes_back_from_json_as_it_was(annotation, value):
    convert = codec_of(annotation).load
    assert repr(convert(JSON.loads(JSON.dumps(value)))) == repr(value)
    assert type(convert(JSON.loads(JSON.dumps(value)))) is type(value)
    assert repr(convert(value)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "plain", "expected"),
    [
        (set[Verdict], ["fraud"], {Verdict.FRAUD}),
        (frozenset[tuple[int, int]], [[1, 2]], frozenset({(1, 2)})),
        (AbstractSet[int], [1], {1}),
        (deque[int], [1], deque([1])),
        (Point, [1], Point(1)),
        (Decimal, "1.10", Decimal("1.10")),
        (date, "2030-01-02", date(2030, 1, 2)),
        (Verdict | str, "fraud", Verdict.FRAUD),
        (str | Verdict, "fraud", "fraud"),
    ],
    ids=repr,
)
def test_plain_data_gets_the_annotated_type(annotation, plain, expected):
    assert repr(codec_of(annotation).load(plain)) == repr(expected)


@pytest.mark.parametrize(
    ("annotation", "plain", "reason"),
    [
        (int, "secret", "the value, of type str, does not fit int"),
        (int, 1.5, "does not fit int"),
        (bool, 1, "does not fit bool"),
        (str, ["secret"], "does not fit str"),
        (bytes, "secret", "does not fit bytes"),
        (type(None), 0, "does not fit NoneType"),
        (Verdict, "secret", "does not fit Verdict"),
        (Literal[1], True, r"does not fit Literal\[1\]"),
        (list[int], [1, "secret"], r"the value\[1\], of type str"),
        (list[str], "secret", "does not fit list"),
        (dict[int, int], {"secret": 1}, "a key of the value"),
        (tuple[int, int], [1], "has 1 items instead of 2"),
        (set[Any], [[1]], "unhashable"),
        (Tree, {"verdict": "clear"}, "lacks the key 'children'"),
        (Card | None, {"number": "secret"}, r"\$\.number"),
        (Customer, {}, "verdict"),
        (Annotated[int, msgspec.Meta(gt=0)], 0, ">= 1"),
        (Connection, {}, "does not fit Connection"),
    ],
    ids=repr,
)
def test_a_value_that_does_not_fit_is_refused_without_being_shown(annotation, plain, reason):
    with pytest.raises(ValueError, match=reason) as caught:
        codec_of(annotation).load(plain)
    assert "secret" not in str(caught.value)


def test_an_instance_of_a_class_that_cannot_be_rebuilt_is_accepted():
    connection = Connection()
    assert codec_of(list[Connection]).load([connection]) == [connection]


@pytest.mark.parametrize("annotation", [Any, object, None, inspect.Parameter.empty])
def test_an_annotation_that_allows_everything_needs_no_codec(annotation):
    assert codec_of(annotation) is None


def test_codecs_are_cached():
    assert codec_of(dict[int, int]) is codec_of(dict[int, int])

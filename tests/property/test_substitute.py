"""PyPy's substitute for msgspec reads, writes and refuses what msgspec does."""

import copy
import json
import pickle
from datetime import date, timedelta, timezone
from decimal import Decimal
from random import Random
from typing import Annotated, ClassVar, Literal

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.substitute import Colour, Level, Pair, Tree, annotations, describe, encodings, load_substitute, outcome
from support.substitute_cases import NAMES, damaged, well_formed

pytestmark = pytest.mark.slow

substitute = load_substitute()
CASES_PER_SEED = 8
seeds = st.integers(0, 2**32)
zones = st.none() | st.sampled_from([timezone.utc, timezone(timedelta(hours=-3, minutes=-30))])
scalars = st.none() | st.booleans() | st.integers(-(2**65), 2**65) | st.floats() | st.text()
leaves = st.one_of(
    scalars,
    st.binary(),
    st.datetimes(timezones=zones),
    st.dates(),
    st.times(timezones=zones),
    st.timedeltas(),
    st.uuids(),
    st.decimals(allow_nan=False),
    st.sampled_from([Colour.RED, Level.HIGH, Pair(1), Tree(1), frozenset([1]), bytearray(b"a"), "\ud800", 1j]),
)
keys = st.text(max_size=3) | st.integers(-9, 9) | st.sampled_from([Colour.RED, Level.LOW, date.min, 1.5, None])


def nested(leaves, keys):
    return st.recursive(
        leaves,
        lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(keys, inner),
        max_leaves=5,
    )


def result_or_error(function):
    try:
        return describe(function())
    except (TypeError, ValueError, AttributeError) as exc:
        return type(exc).__name__


@pytest.mark.parametrize("name", NAMES)
@given(seed=seeds)
def test_well_formed_data_gives_the_same_value_or_an_error_for_the_same_field(name, seed):
    chance = Random(seed)
    for _ in range(CASES_PER_SEED):
        for case in well_formed(name, chance):
            assert outcome(substitute, case) == outcome(msgspec, case), case


@pytest.mark.parametrize("name", NAMES)
@given(seed=seeds)
def test_damaged_data_gives_the_same_value_or_is_refused_by_both(name, seed):
    chance = Random(seed)
    for _ in range(CASES_PER_SEED):
        for case in damaged(name, chance):
            expected = outcome(msgspec, case)
            found = outcome(substitute, case)
            assert found.is_accepted == expected.is_accepted, (case, found, expected)
            assert found == expected or not expected.is_accepted, case


@pytest.mark.parametrize("name", NAMES)
def test_the_cases_of_each_annotation_include_valid_and_invalid_data(name):
    chance = Random(0)
    cases = [case for _ in range(20) for case in (*well_formed(name, chance), *damaged(name, chance))]
    assert {outcome(msgspec, case).is_accepted for case in cases} == {True, False}


@settings(max_examples=max(400, settings().max_examples))
@given(nested(leaves, keys))
def test_any_value_is_written_with_the_same_bytes_and_read_back_alike(value):
    written = encodings(msgspec, value)
    assert encodings(substitute, value) == written
    text, _, _, packed, *_ = written
    if isinstance(text, bytes):
        assert describe(substitute.json.decode(text)) == describe(msgspec.json.decode(text))
    if isinstance(packed, bytes):
        expected = result_or_error(lambda: msgspec.msgpack.decode(packed))
        assert result_or_error(lambda: substitute.msgpack.decode(packed)) == expected


@pytest.mark.parametrize("bits", [4, 5, 7, 8, 15, 16, 31, 32, 63, 64])
def test_sizes_and_integers_at_the_limits_of_each_header_are_written_alike(bits):
    values = [sign * 2**bits + step for sign in (1, -1) for step in (-1, 0)]
    for size in (2**bits - 1, 2**bits) if bits <= 16 else ():
        values += ["a" * size, b"a" * size, [0] * size, dict.fromkeys(range(size))]
    for value in values:
        if isinstance(value, int) and not -(2**63) <= value < 2**64:
            with pytest.raises(OverflowError):
                substitute.msgpack.encode(value)
        else:
            packed = msgspec.msgpack.encode(value)
            assert substitute.msgpack.encode(value) == packed
            assert substitute.msgpack.decode(packed) == value


@given(nested(scalars.filter(lambda value: not isinstance(value, float)), st.text()), st.integers(-1, 3))
def test_json_is_formatted_alike(value, indent):
    text = json.dumps(value, indent=1).encode()
    assert substitute.json.format(text, indent=indent) == msgspec.json.format(text, indent=indent)


@pytest.mark.parametrize("text", ["NaN", "[-Infinity]", '"NaN"', "[1e999]", r'"\ud83d"', r'"\ud83d\ude00"', "-0"])
def test_what_only_pythons_parser_accepts_is_refused(text):
    expected = result_or_error(lambda: msgspec.json.decode(text))
    assert result_or_error(lambda: substitute.json.decode(text)) == expected


def uses_of_a_struct(library, options):
    class Point(library.Struct, **options):
        x: int
        tags: tuple[int, ...] = ()
        kind: ClassVar[str] = "point"

        def __post_init__(self):
            if self.x < 0:
                raise ValueError(self.x)

    class Solid(Point):
        sides: list[int] = []  # noqa: RUF012 - each instance gets its own

    point = Point(x=1)
    uses = [
        lambda: repr(point),
        lambda: (Point.__struct_fields__, Solid.__struct_fields__, Solid.__match_args__, point.kind),
        lambda: Point(1, (2,)),
        lambda: Point(x=1, y=2),
        Point,
        lambda: (point == Point(x=1), point != Point(x=1), point == Point(x=2), point == Solid(x=1)),
        lambda: point < Point(x=2),
        lambda: len({point, Point(x=1)}),
        lambda: Solid(x=1).sides is Solid(x=1).sides,
        lambda: library.structs.replace(point, x=2),
        lambda: library.structs.replace(point, x=-1),
        lambda: library.structs.replace(point, y=2),
        lambda: (library.structs.asdict(point), library.structs.astuple(point)),
        lambda: copy.deepcopy(Solid(x=1)),
        lambda: encodings(library, [point, Solid(x=1, tags=(2,))]),
        lambda: setattr(Solid(x=1), "x", 2),
        lambda: setattr(point, "other", 2),
    ]
    return [result_or_error(use) for use in uses]


FLAGS = ("frozen", "eq", "order", "kw_only", "dict", "array_like", "omit_defaults", "tag")


@settings(max_examples=max(100, settings().max_examples))
@given(st.dictionaries(st.sampled_from(FLAGS), st.booleans()), st.sampled_from([None, "upper", "pascal"]))
def test_structs_behave_alike_with_any_options(flags, rename):
    options = {**flags, "rename": rename}
    expected = result_or_error(lambda: uses_of_a_struct(msgspec, options))
    assert result_or_error(lambda: uses_of_a_struct(substitute, options)) == expected


@pytest.mark.parametrize("codec", ["json", "msgpack"])
def test_the_methods_of_a_dict_subclass_are_bypassed_alike(codec):
    class Disguised(dict):
        def __iter__(self):
            return iter(["shown"])

        def keys(self):
            return ["shown"]

        def __getitem__(self, key):
            return 2

    value = Disguised(stored=1)
    assert getattr(substitute, codec).encode(value) == getattr(msgspec, codec).encode(value)


def test_a_struct_survives_pickling(monkeypatch):
    point = substitute.defstruct("Point", ["x"], frozen=True, kw_only=True)
    monkeypatch.setitem(globals(), "Point", point)
    assert pickle.loads(pickle.dumps(point(x=1))) == point(x=1)


def test_the_same_annotations_are_refused():
    def refusals(library):
        order, _ = annotations(library)["struct"]
        kinds = [
            *(list[int] | set[int], order | dict[str, int], order | Tree, str | date, str | Colour, int | Level),
            *(complex | int, complex | None, date | Literal["a"], Colour | Literal["a"], float | Decimal, bytes | str),
            *(Annotated[str, library.Meta(ge=0)], Annotated[int, library.Meta(min_length=1)], Literal[1.5]),
        ]
        return [result_or_error(lambda kind=kind: library.convert([], kind)) for kind in kinds]

    assert refusals(substitute) == refusals(msgspec)


@pytest.mark.parametrize(
    "options", [{"weakref": True}, {"cache_hash": True}, {"repr_omit_defaults": True}, {"rename": {"x": "y"}}]
)
def test_an_option_of_a_struct_that_the_substitute_lacks_is_an_error(options):
    msgspec.defstruct("Point", ["x"], frozen=True, **options)
    with pytest.raises(TypeError, match=f"{next(iter(options))}.* is not supported by Celeriac's substitute"):
        substitute.defstruct("Point", ["x"], frozen=True, **options)


def test_a_constraint_that_the_substitute_lacks_is_an_error():
    with pytest.raises(TypeError, match=r"multiple_of.* is not supported by Celeriac's substitute"):
        substitute.Meta(multiple_of=2)

"""A large value, which the fast encoder writes, is read exactly as if the standard encoder had written it."""

from __future__ import annotations

import enum
import json
import math
from collections import OrderedDict, UserString, namedtuple
from dataclasses import dataclass
from datetime import date, timedelta, timezone

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import EncodeError
from celeriac._core.wire.protocol2 import decode_head, decode_request, encode_call
from celeriac._core.wire.serialization.json import LARGE_BYTES, encode_bytes, encode_text

pytestmark = pytest.mark.slow


class Text(str):
    __slots__ = ()


class Real(float):
    pass


@dataclass
class Point:
    x: object


class Reduced:
    def __json__(self):
        return {"on": date(2026, 1, 2)}


Pair = namedtuple("Pair", "left right")  # noqa: PYI024
Level = enum.IntEnum("Level", "LOW")
Colour = enum.Enum("Colour", {"RED": "red"}, type=str)
Shape = enum.Enum("Shape", "ROUND")
CYCLE: list = []
CYCLE += [CYCLE, CYCLE]
MOVED = OrderedDict(a=1, b=2)
MOVED.move_to_end("a")

ODD_KEYS = [None, True, 1, 1.0, 1e16, 10**16, math.nan, 2**70, "\ud800", "__type__", Text("a"), UserString("a")]
ODD_KEYS += [Level.LOW, Colour.RED, Shape.ROUND, b"a", date(2026, 1, 2), (1,)]
ODD = [*ODD_KEYS, math.inf, -math.inf, -0.0, 5e-324, -(2**64), 10**4000, 10**5000, "\ud83d\ude00", "\x00\x7f\u2028😀"]
ODD += [Real(1.5), Point(b"\xff"), Reduced(), Pair(1, math.nan), MOVED, {1}, bytearray(b"a"), timedelta(1), object()]
ODD += [CYCLE, msgspec.Raw(b"1"), msgspec.UNSET, {"__type__": "decimal", "__value__": "2"}, [1e308, 1e308]]
ODD += [[{"a": 0, "red": 0}, {key: 1}] for key in ODD_KEYS]

plain = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8)
typed = st.datetimes(timezones=st.sampled_from([None, timezone.utc])) | st.dates() | st.times() | st.decimals()
odd = typed | st.uuids() | st.binary(max_size=8) | st.integers(0, len(ODD) - 1).map(lambda index: ODD[index])


def nested(leaves, keys):
    return st.recursive(
        leaves,
        lambda inner: st.lists(inner, max_size=3) | st.tuples(inner, inner) | st.dictionaries(keys, inner, max_size=3),
        max_leaves=10,
    )


values = nested(plain, st.text(max_size=3)) | nested(plain | odd, st.text(max_size=3) | st.sampled_from(ODD_KEYS))
paddings = pytest.mark.parametrize("padding", ["é" * LARGE_BYTES, ["é" * 20] * 500], ids=["text", "items"])


def reading(encode, value):
    """What the standard decoder, which Celery uses, finds: with types, order and repeated keys. Or the error."""
    try:
        return repr(json.loads(encode(value), object_pairs_hook=tuple))
    except EncodeError as exc:
        return str(exc)


def check(value):
    assert reading(lambda each: encode_bytes(each).decode(), value) == reading(encode_text, value)


@paddings
@given(value=values)
def test_any_large_value_is_read_or_refused_as_with_the_standard_encoder(padding, value):
    check((value, {"padding": padding}))


@paddings
def test_each_unusual_value_is_read_or_refused_as_with_the_standard_encoder(padding):
    for value in ODD:
        check((value, {"padding": padding}))
        check([padding, {"a": [{"b": value}]}])


@given(nested(plain | typed, st.text(max_size=3)))
def test_a_small_value_has_the_bytes_of_the_standard_encoder(value):
    assert encode_bytes(value) == encode_text(value).encode()


@pytest.mark.parametrize("data", [[{"é": 1.5}] * 5000, {"on": date(2026, 1, 2), "text": ["é" * LARGE_BYTES]}])
def test_large_arguments_are_sent_as_utf_8(data):
    message = encode_call(Call(id="1", task="t", queue="q", args=(), kwargs={"data": data}))
    assert "é".encode() in message.body
    assert decode_request(message).kwargs == {"data": data}
    assert not decode_head(message).linked

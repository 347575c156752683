"""A message with stubs, or from a template, gives the task and the displays what the message without them gives."""

from __future__ import annotations

import json
import math
import random

import pytest
from msgspec.structs import replace

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import EncodeError
from celeriac._core.wire.protocol2 import decode_head, decode_lazily, decode_request, encode_call
from celeriac._core.wire.reprs import has_stub, with_reprs
from celeriac._core.wire.serialization.json import LARGE_BYTES
from celeriac._core.wire.template import MessageTemplate
from property.test_large_json import ODD, ODD_KEYS, Point

pytestmark = pytest.mark.slow

CALL = Call(id="7", task="pay", queue="q", origin="gen1@host", time_limit_s=5)
TEMPLATE = MessageTemplate(CALL, allows_stubs=True)
SCALARS = [None, True, False, 0, -1, 2**63, 2**64, -(2**63) - 1, 10**40, 0.0, -0.0, 0.1, 1e16, 1e-7, 5e-324, 1.7e308]
SCALARS += ["", "é😀", "\x00\x7f\u2028", 'it\'s "so"\\', "x" * 1100, "null", "NaN"]
KEYS = ["", "a", "b", "é", "1", "password", "__value__"]


class BadRepr(int):
    def __repr__(self):
        return "\ud800"


def nested_in_lists(depth):
    value = []
    for _ in range(depth):
        value = [value]
    return value


UNUSUAL = [*ODD, BadRepr(1), vars(Point(math.nan)), vars(Point(b"a")), (1, 2), '"__type__"', {"__type__": 1}]
UNUSUAL += [nested_in_lists(100), nested_in_lists(100_000)]


def draw(rng, odd_share, depth=4):
    if rng.random() < odd_share:
        return rng.choice(UNUSUAL)
    kind = rng.randrange(5 if depth else 2)
    if kind == 0:
        return rng.choice(SCALARS)
    if kind == 1:
        return math.ldexp(rng.random(), rng.randint(-80, 80))
    items = [draw(rng, odd_share, depth - 1) for _ in range(rng.randrange(4))]
    if kind == 2:
        return items
    return {rng.choice(ODD_KEYS if rng.random() < odd_share else KEYS): item for item in items}


def seen(encode):
    """Return what our child, Celery's decoder and a display make of a message, or the sender's error."""
    try:
        message = encode()
    except EncodeError as error:
        return str(error)
    request = decode_request(message)
    head = with_reprs(decode_head(message), message)
    return repr(request), repr(json.loads(message.body, object_pairs_hook=tuple)), head


def check(args, kwargs):
    """Compare the encodings of one call, and return whether it gets stubs."""
    call = replace(CALL, args=args, kwargs=kwargs)
    expected = seen(lambda: encode_call(call))
    assert seen(lambda: encode_call(call, allows_stubs=True)) == expected
    assert seen(lambda: TEMPLATE.fill("7", args, kwargs)) == expected
    if isinstance(expected, str):
        return False

    message = encode_call(call, allows_stubs=True)
    assert TEMPLATE.fill("7", args, kwargs) == message
    head = decode_head(message)
    return has_stub(head.argsrepr, head.kwargsrepr)


@pytest.mark.parametrize("odd_share", [0, 0.1])
def test_drawn_arguments_arrive_and_are_shown_as_without_stubs(odd_share):
    rng = random.Random(odd_share)
    stubbed = 0
    for _ in range(2000):
        args = rng.choice([tuple, list])(draw(rng, odd_share) for _ in range(rng.randrange(3)))
        kwargs = {rng.choice(KEYS): draw(rng, odd_share) for _ in range(rng.randrange(3))}
        stubbed += check(args, kwargs)
    assert 400 < stubbed < 2000


def test_each_unusual_value_arrives_or_is_refused_as_without_stubs():
    for value in UNUSUAL:
        check((value,), {})
        check(([value],), {})
        check((), {"a": [{"b": value}]})
    for key in ODD_KEYS:
        check(({key: 1},), {})
        check(([],), {key: 1})


def test_a_body_of_any_size_around_the_limit_can_be_shown():
    outcomes = {check((["x" * size],), {}) for size in range(LARGE_BYTES - 20, LARGE_BYTES)}
    assert outcomes == {True, False}


@pytest.mark.parametrize(
    "changes",
    [
        {"argsrepr": "(hidden,)"},
        {"argsrepr": "", "kwargsrepr": ""},
        {"kwargsrepr": "{hidden}"},
        {"compression": "zlib"},
        {"serializer": "pickle"},
        {"callbacks": [{"task": "next"}]},
        {"chord": {"task": "next"}},
        {"args": (1, "flat"), "kwargs": {"a": 1.5}},
    ],
    ids=str,
)
def test_some_calls_keep_the_bytes_that_celery_writes(changes):
    call = replace(CALL, **{"args": ({"a": 1},), "kwargs": {"b": [2]}, **changes})
    assert encode_call(call, allows_stubs=True) == encode_call(call)


def test_a_header_that_the_sender_has_omitted_or_replaced_is_not_derived():
    message = TEMPLATE.fill("7", ({"pin": 1234},), {})
    for replacement in (b"null", b'""', b'"(...)"'):
        changed = replace(message, headers=message.headers.replace(b'"<tuple in body>"', replacement))
        assert "1234" not in decode_request(changed).argsrepr + with_reprs(decode_head(changed), changed).argsrepr


@pytest.mark.parametrize(
    "body", [b"", b"\xff", b"[1, 2, 3]", b"{}", b"[" * 9000, b"[[%b], {}, {}]" % (b"1" * 5000)], ids=len
)
def test_a_stub_stays_if_the_body_cannot_be_read(body):
    message = replace(TEMPLATE.fill("7", ([],), {}), body=body)
    assert with_reprs(decode_head(message), message).argsrepr == "<tuple in body>"


def test_the_text_does_not_show_what_a_task_has_added_to_its_arguments():
    request = decode_lazily(TEMPLATE.fill("7", ({"order": 1},), {}), {"json"})
    request.args[0]["pin"] = 1234
    assert request.decode().argsrepr == "({'order': 1},)"

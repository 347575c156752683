"""The quick way of encoding plain calls says what the long way says."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from celeriac.exceptions import EncodeError
from celeriac.model.call import Call
from celeriac.model.canvas import Leaf
from celeriac.model.context import Context
from celeriac.wire.plans import MARK
from celeriac.wire.protocol2 import encode_call
from celeriac.wire.template import make_template

_SAMPLE = Call(id="", task="shop.täsk", queue="q", origin="gen1@host", reply_to="me", priority=3, ignore_result=True)
_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=8,
)


@given(st.lists(_values, max_size=4), st.dictionaries(st.text(min_size=1), _values, max_size=3), st.booleans())
def test_a_plain_call_is_encoded_to_the_byte_as_any_call_is(args: list[Any], kwargs: dict[str, Any], as_list: bool):
    form = make_template(_SAMPLE)
    assert form is not None
    given_args = args if as_list else tuple(args)
    call = structs.replace(_SAMPLE, id="some-id", args=given_args, kwargs=kwargs)
    try:
        expected = encode_call(call)
    except EncodeError as exc:
        with pytest.raises(EncodeError, match=re.escape(str(exc))):
            form("some-id", given_args, kwargs)
        return
    made = form("some-id", given_args, kwargs)
    assert structs.replace(made, headers=b"") == structs.replace(expected, headers=b"")
    # Texts of other alphabets are written out in one and escaped in the other.
    assert json.loads(made.headers) == json.loads(expected.headers)


@pytest.mark.parametrize(
    "chord",
    [None, Leaf("shop.bödy", ("x",), {"y": 1}, {"task_id": "b"}), {"task": "t", MARK: {"plan": "p"}}],
    ids=["group", "chord", "stored chord"],
)
@pytest.mark.parametrize("args", [(), [1, "ä"]])
def test_a_member_of_a_group_or_header_is_encoded_to_the_byte_as_any_call_is(args: Any, chord: Any):
    form = make_template(_SAMPLE)
    assert form is not None
    place = {"task_id": "id-1", "group_id": 'g "1"', "group_index": 7, "chord": chord, "add_to_parent": False}
    call = structs.replace(_SAMPLE, id="id-1", args=args, kwargs={}, group='g "1"', group_index=7, chord=chord)
    expected = encode_call(call)
    for _ in range(2):  # the second time it is known how the chord is written
        made = form.placed(args, {}, place)
        assert made is not None
        assert structs.replace(made, headers=b"") == structs.replace(expected, headers=b"")
        assert json.loads(made.headers) == json.loads(expected.headers)


_BOOKMARK = {"task": "t", MARK: {"plan": "p"}}


@pytest.mark.parametrize("chain", [(), (_BOOKMARK,), [Leaf("shop.läst", ("x",), {}, {"task_id": "c"}), _BOOKMARK]])
@pytest.mark.parametrize("root_id", [None, "root-1"])
def test_a_step_of_a_chain_is_encoded_to_the_byte_as_any_call_is(chain: Any, root_id: str | None):
    form = make_template(_SAMPLE)
    assert form is not None
    options = {"task_id": "id-1", "chain": chain, "reply_to": "who waits"}
    sender = Context(id="id-0", root_id=root_id)
    told = {"root_id": root_id or "id-0", "parent_id": "id-0", "reply_to": "who waits"}
    expected = encode_call(structs.replace(_SAMPLE, id="id-1", args=(1,), kwargs={}, chain=chain, **told))
    made = form.placed((1,), {}, options, sender)
    assert made is not None
    assert structs.replace(made, headers=b"") == structs.replace(expected, headers=b"")
    assert json.loads(made.headers) == json.loads(expected.headers)


def test_what_an_odd_task_sends_is_left_to_others():
    form = make_template(_SAMPLE)
    assert form is not None
    assert form.placed((), {}, {}, Context(id="id-0", root_id='a "root"')) is None


@pytest.mark.parametrize(
    "more",
    [
        {"countdown": 1},
        {"link": [{"task": "t"}]},
        {"group_index": None},
        {"task_id": 'an "id"'},
        {"chord": {"task": "t"}},
        {"chord": Leaf("t"), "chain": ()},
        {"chord": 5},
        {"chain": "t"},
        {"chain": [{}]},
        {"reply_to": 5},
    ],
)
def test_a_place_that_says_more_is_left_to_others(more: dict[str, Any]):
    form = make_template(_SAMPLE)
    assert form is not None
    assert form.placed((), {}, {"task_id": "id-1", "group_id": "g", "group_index": 7, **more}) is None


@pytest.mark.parametrize(
    "more",
    [
        {"serializer": "pickle"},
        {"compression": "gzip"},
        {"callbacks": [{"task": "t"}]},
        {"chain": [{"task": "t"}]},
        {"root_id": "another"},
    ],
)
def test_calls_that_say_more_have_no_plain_form(more: dict[str, Any]):
    assert make_template(structs.replace(_SAMPLE, **more)) is None


def test_what_cannot_be_encoded_is_named():
    form = make_template(_SAMPLE)
    assert form is not None
    with pytest.raises(EncodeError, match=r"args\[1\]"):
        form("some-id", (1, object()), {})

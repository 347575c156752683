"""The shortcuts for long text, typed values and custom headers give the same results as the general code."""

from __future__ import annotations

import json
from datetime import timezone
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import EncodeError
from celeriac._core.wire.envelope import decode_envelope, encode_envelope
from celeriac._core.wire.protocol2 import NO_LINKS, decode_head, decode_request, encode_call
from celeriac._core.wire.serialization.json import LARGE_BYTES, decode, encode_text


@pytest.mark.parametrize("part", ["".join(map(chr, range(127))), "\x7f", "é", "\ud800"], ids=ascii)
def test_long_text_is_read_as_that_of_the_standard_library(part):
    args, kwargs = ("a" * LARGE_BYTES + part, part), {"key": [part]}
    body = encode_call(Call(id="1", task="t", queue="q", args=args, kwargs=kwargs)).body
    assert body.endswith(NO_LINKS)
    assert json.loads(body) == json.loads(json.dumps((args, kwargs))[:-1].encode() + NO_LINKS)


def test_a_mapping_that_looks_like_a_typed_value_is_refused_beside_real_ones():
    harmless = [Decimal(1), "__type__", {"__type__": "mine"}]
    assert decode(encode_text(harmless).encode()) == harmless
    with pytest.raises(EncodeError, match="exactly the keys"):
        encode_text([Decimal(1), {"__type__": "decimal", "__value__": "2"}])


_TYPED = st.one_of(
    st.datetimes(timezones=st.sampled_from([None, timezone.utc, timezone.min])).map(
        lambda value: (value, "datetime", value.isoformat())
    ),
    st.dates().map(lambda value: (value, "date", value.isoformat())),
    st.times().map(lambda value: (value, "time", value.isoformat())),
    st.decimals().map(lambda value: (value, "decimal", str(value))),
    st.uuids().map(lambda value: (value, "uuid", {"hex": value.hex})),
    st.just((b"data", "bytes", "data")),
)


@pytest.mark.slow
@given(st.lists(_TYPED, max_size=5))
def test_typed_values_are_written_in_order_and_as_their_mappings_would_be(typed):
    mappings = [{"__type__": marker, "__value__": inner} for _, marker, inner in typed]
    assert encode_text({"all": [value for value, _, _ in typed]}) == json.dumps({"all": mappings})


@pytest.mark.parametrize("text", ["plain", "é\n", "\ud800"], ids=ascii)
def test_custom_headers_of_any_text_arrive(text):
    assert decode_request(encode_call(Call(id="1", task="t", queue="q", headers={text: text}))).headers == {text: text}


def test_typed_custom_headers_arrive_beside_the_standard_ones():
    headers = {"price": Decimal("1.5"), "tenant": "é"}
    message = encode_call(Call(id="1", task="t", queue="q", args=(), kwargs={}, retries=2, headers=headers))
    request = decode_request(message)
    assert (decode_head(message).retries, request.retries, request.headers) == (2, 2, headers)


def test_an_envelope_whose_writer_escapes_slashes_is_read():
    message = encode_call(Call(id="1", task="t", queue="q", args=("?" * 30,), kwargs={}))
    raw = encode_envelope(message, tag="tag")
    assert b"/" in json.loads(raw)["body"].encode()
    assert decode_envelope(raw.replace(b"/", b"\\/"), "q").message.body == message.body

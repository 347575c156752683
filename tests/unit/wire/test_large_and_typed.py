"""The shortcuts for long text, typed values and custom headers give the same results as the general code."""

from __future__ import annotations

import json
from decimal import Decimal

import pytest

from celeriac.model.call import Call
from celeriac.model.errors import EncodeError
from celeriac.wire.envelope import decode_envelope, encode_envelope
from celeriac.wire.protocol2 import NO_LINKS, decode_head, decode_request, encode_call
from celeriac.wire.serialization.json import LONG_TEXT_CHARS, decode, encode_text


@pytest.mark.parametrize("part", ["".join(map(chr, range(127))), "\x7f", "é", "\ud800"], ids=ascii)
def test_long_text_is_encoded_as_by_the_standard_library(part):
    args, kwargs = ("a" * LONG_TEXT_CHARS + part, part), {"key": [part]}
    body = encode_call(Call(id="1", task="t", queue="q", args=args, kwargs=kwargs)).body
    assert body == json.dumps((args, kwargs))[:-1].encode() + NO_LINKS


def test_a_mapping_that_looks_like_a_typed_value_is_refused_beside_real_ones():
    harmless = [Decimal(1), "__type__", {"__type__": "mine"}]
    assert decode(encode_text(harmless).encode()) == harmless
    with pytest.raises(EncodeError, match="exactly the keys"):
        encode_text([Decimal(1), {"__type__": "decimal", "__value__": "2"}])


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

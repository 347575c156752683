"""Whatever bytes come under whatever name: a value, or our own error with its reason; nothing else, and in bounds."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import DecodeError
from celeriac._core.model.message import Message
from celeriac._core.wire.protocol2 import decode_head, decode_request, encode_call
from celeriac._core.wire.serialization.compression import decompress, encoders
from celeriac._core.wire.serialization.serializers import SERIALIZERS, load_body
from support.proof_size import examples

pytestmark = pytest.mark.slow

READ = frozenset({"json", "msgpack", "yaml"})
TYPES = st.sampled_from([SERIALIZERS[name].content_type for name in READ]) | st.text(max_size=8)
CHARSETS = st.sampled_from(["utf-8", "binary", "ascii", "utf-16", "latin-1", "idna", "rot13", "zlib"]) | st.text(
    max_size=8
)
PLAIN = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**70), 2**70) | st.floats(allow_nan=False) | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner, max_size=4),
    max_leaves=12,
)
quick = settings(deadline=timedelta(seconds=20), max_examples=examples(150))


@quick
@given(st.binary(max_size=300), TYPES, CHARSETS)
def test_any_bytes_are_a_value_or_a_decode_error(data, content_type, charset):
    with suppress(DecodeError):
        load_body(data, content_type, charset, accept=READ)


@quick
@given(st.binary(max_size=300), st.sampled_from(encoders()), st.integers(0, 500))
def test_decompressed_data_never_exceeds_the_bound(data, method, most):
    with suppress(DecodeError):
        assert len(decompress(data, method, most)) <= most


@quick
@given(st.binary(max_size=200), st.binary(max_size=200), TYPES, CHARSETS)
def test_any_message_is_read_or_refused(headers, body, content_type, charset):
    message = Message("id", "", "celery", headers, body, content_type, charset)
    for read in (decode_head, decode_request):
        with suppress(DecodeError):
            read(message, READ)


@quick
@given(st.lists(PLAIN, max_size=3), st.sampled_from(["zlib", "bzip2", "lzma"]), st.data())
def test_a_damaged_message_is_read_or_refused(args, method, data):
    message = encode_call(Call(id="1", task="t", queue="celery", args=args, compression=method))
    assert decode_request(message).args == args
    at = data.draw(st.integers(0, len(message.body) - 1))
    body = bytearray(message.body)
    body[at] ^= data.draw(st.integers(1, 255))
    changed = Message("1", "t", "celery", message.headers, bytes(body))
    with suppress(DecodeError):
        decode_request(changed)

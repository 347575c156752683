"""Payloads made to do harm are refused, each with a reason, before they have cost much."""

from __future__ import annotations

import zlib

import pytest
from msgspec.structs import replace

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import DecodeError, EncodeError
from celeriac._core.model.message import Record
from celeriac._core.wire.protocol2 import HEADERS_BYTES_MAX, decode_head, decode_request, encode_call
from celeriac._core.wire.records import COMPRESSED_MARK, decode_record
from celeriac._core.wire.serialization.serializers import load_body

ALL = frozenset({"json", "msgpack", "yaml"})
DEEP = 200_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "content_type", "why"),
    [
        (b"[" * DEEP + b"]" * DEEP, "application/json", "nested too deeply"),
        (b'{"__type__":' * DEEP + b"1" + b"}" * DEEP, "application/json", "nested too deeply"),
        (b"\x91" * DEEP + b"\x01", "application/x-msgpack", "not valid msgpack"),
        (b"[" * 5000 + b"]" * 5000, "application/x-yaml", "not valid YAML"),
        (b"9" * 1_000_000, "application/json", "not valid JSON"),
        (b"9" * 1_000_000, "application/x-yaml", "not valid YAML"),
        (b"\xdd\xff\xff\xff\xff", "application/x-msgpack", "not valid msgpack"),
        (b'"\xff"', "application/json", "not valid JSON"),
        (b"\xff\xfe", "application/x-yaml", "not valid YAML"),
        (b"!!python/object/apply:builtins.len [[]]", "application/x-yaml", "not valid YAML"),
    ],
    ids=[
        "deep",
        "deep types",
        "deep msgpack",
        "deep yaml",
        "digits",
        "yaml digits",
        "length",
        "text",
        "yaml text",
        "code",
    ],
)
def test_a_hostile_body_is_refused_with_its_reason(data, content_type, why):
    if content_type.endswith("yaml"):
        pytest.importorskip("yaml")
    with pytest.raises(DecodeError, match=why):
        load_body(data, content_type, accept=ALL)


@pytest.mark.parametrize("data", [b"[&a [1, 2, 3], *a, *a]", b"&a [*a]"], ids=["repeated", "circular"])
def test_yaml_aliases_count_towards_the_limit_on_elements(data, monkeypatch):
    pytest.importorskip("yaml")
    monkeypatch.setattr("celeriac._core.wire.serialization.serializers._YAML_PARTS_MAX", 10)
    with pytest.raises(DecodeError, match="expand to more than 10 elements"):
        load_body(data, "application/x-yaml", accept=ALL)


def test_yaml_that_repeats_a_value_by_reference_is_read():
    pytest.importorskip("yaml")
    assert load_body(b"[&a [1, 2], *a]", "application/x-yaml", accept=ALL) == [[1, 2], [1, 2]]


def test_the_header_size_limit_applies_to_encoding_and_decoding():
    call = Call(id="1", task="t", queue="celery", headers={"trace": "x" * HEADERS_BYTES_MAX})
    with pytest.raises(EncodeError, match=r"headers have .* over the limit"):
        encode_call(call)
    message = encode_call(replace(call, headers={"trace": "x" * (HEADERS_BYTES_MAX - 1000)}))
    assert decode_head(message).task == "t"
    with pytest.raises(DecodeError, match="its headers have"):
        decode_head(replace(message, headers=message.headers + b" " * 1000))


def test_a_compressed_result_is_decompressed_only_once():
    inner = COMPRESSED_MARK + b"application/x-gzip\0" + zlib.compress(b'{"status": "SUCCESS"}')
    payload = COMPRESSED_MARK + b"application/x-gzip\0" + zlib.compress(inner)
    assert decode_record(Record("1", "SUCCESS", inner)).status == "SUCCESS"
    with pytest.raises(DecodeError, match="not valid JSON"):
        decode_record(Record("1", "SUCCESS", payload))


def test_a_body_that_does_not_match_its_compression_header_is_refused():
    message = encode_call(Call(id="1", task="t", queue="celery"))
    lying = replace(message, headers=message.headers[:-1] + b', "compression": "application/x-bz2"}')
    with pytest.raises(DecodeError, match="not valid bzip2 data"):
        decode_request(lying)

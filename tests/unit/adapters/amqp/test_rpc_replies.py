"""Encoding and decoding rpc results in Celery's format, and the bounded cache of replies."""

from __future__ import annotations

import itertools
import json
import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.model.errors import BackendRejected
from celeriac._core.model.message import Record
from celeriac._core.wire.records import RecordHead, decode_record, encode_failure, encode_state, encode_success
from celeriac._core.wire.serialization.serializers import serializer_named
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.properties import Properties, decode_properties, encode_properties
from celeriac.adapters.amqp.rpc import cache
from celeriac.adapters.amqp.rpc.cache import ReplyCache
from celeriac.adapters.amqp.rpc.replies import ReplyDecoder, encode_reply, fence
from support.paths import VECTORS
from support.vectors import raw_bytes

CASES = [
    (path.name, number)
    for path in sorted(VECTORS.glob("*.amqp.json"))
    for number in range(len(json.loads(path.read_text())["raw"].get("result_messages", ())))
]


def header_of(properties: bytes, body: bytes) -> bytes:
    """A content header as a server sends it."""
    return struct.pack(">HHQ", 60, 0, len(body)) + properties


def sent(case: str, number: int) -> tuple[bytes, bytes, dict[str, object]]:
    vector = json.loads((VECTORS / case).read_text())
    raw = vector["raw"]["result_messages"][number]
    decoded = vector["decoded"]["result_messages"][number]
    return raw_bytes(raw["header_frame_payload"]), raw_bytes(raw["body"]), decoded


@pytest.mark.parametrize(("case", "number"), CASES)
def test_a_captured_celery_reply_is_decoded_as_the_tasks_record(case: str, number: int) -> None:
    header, body, decoded = sent(case, number)
    record = ReplyDecoder().decode(header, body)
    assert isinstance(record, Record)
    assert record.id == decoded["properties"]["correlation_id"]  # type: ignore[index]
    if isinstance(decoded["body"], dict) and "status" in decoded["body"]:
        assert record.state == decoded["body"]["status"]
    accept = frozenset({"json", "pickle", "msgpack", "yaml"})
    assert decode_record(record, accept).task_id == record.id


@pytest.mark.parametrize(("case", "number"), CASES)
def test_a_record_is_encoded_like_the_captured_celery_reply(case: str, number: int) -> None:
    header, body, _ = sent(case, number)
    record = ReplyDecoder().decode(header, body)
    assert isinstance(record, Record)
    properties, written = encode_reply(record, persistent=False)
    assert written == body
    assert decode_properties(header_of(properties, body))[1] == decode_properties(header)[1]


def test_there_are_more_than_twenty_captured_replies() -> None:
    assert len(CASES) > 20


@pytest.mark.slow
@given(
    st.text(min_size=1, max_size=60),
    st.text(min_size=1, max_size=20),
    st.binary(max_size=200),
    st.sampled_from(["application/json", "application/x-msgpack", "application/x-yaml", "application/x-none"]),
    st.booleans(),
)
def test_any_record_survives_a_round_trip(
    task_id: str, state: str, payload: bytes, content_type: str, persistent: bool
) -> None:
    if "\0" in state or "\0" in task_id:
        return
    record = Record(task_id, state, payload, content_type=content_type)
    properties, body = encode_reply(record, persistent)
    assert ReplyDecoder().decode(header_of(properties, body), body) == record


@pytest.mark.parametrize("serializer", ["json", "pickle", "yaml", "msgpack"])
def test_a_compressed_result_has_celerys_compression_header(serializer: str) -> None:
    head = RecordHead("a", serializer=serializer_named(serializer), compression="zlib")
    record = encode_state(head, "SUCCESS", "x" * 1000, 1.0)
    properties, body = encode_reply(record, persistent=True)
    header = header_of(properties, body)
    assert decode_properties(header)[1].table() == {"compression": "application/x-gzip"}
    assert decode_properties(header)[1].delivery_mode == 2
    back = ReplyDecoder().decode(header, body)
    assert isinstance(back, Record)
    assert decode_record(back, frozenset({serializer})).result == "x" * 1000


def test_a_fence_is_distinguished_from_a_result() -> None:
    assert ReplyDecoder().decode(header_of(fence(17), b""), b"") == 17


@pytest.mark.parametrize(
    ("header", "body"),
    [
        (b"", b""),
        (header_of(encode_properties(Properties(content_type="application/json")), b"{}"), b"{}"),
        (header_of(b"\xff\xff", b""), b""),
    ],
)
def test_a_message_that_is_not_a_result_decodes_to_none(header: bytes, body: bytes) -> None:
    assert ReplyDecoder().decode(header, body) is None


def test_an_unreadable_result_becomes_a_failure() -> None:
    properties = Properties(content_type="application/json", correlation_id="a")
    record = ReplyDecoder().decode(header_of(encode_properties(properties), b"nonsense"), b"nonsense")
    assert isinstance(record, Record)
    assert (record.id, record.state) == ("a", "FAILURE")


def test_an_id_that_is_too_long_is_refused() -> None:
    with pytest.raises(BackendRejected, match="correlation_id"):
        encode_reply(Record("x" * 256, "SUCCESS", b"1"), persistent=False)


# The reply cache


def record(name: str, state: str = "SUCCESS", size: int = 10) -> Record:
    return Record(name, state, b"x" * size)


def test_the_last_record_is_kept_but_a_success_is_final() -> None:
    kept = ReplyCache(set(), None)
    assert kept.put(record("a", "STARTED"))
    assert kept.put(record("a", "SUCCESS"))
    assert not kept.put(record("a", "FAILURE"))
    assert kept.get("a") == record("a", "SUCCESS")
    kept.forget("a")
    assert kept.get("a") is None
    assert kept.put(record("a", "FAILURE"))


def test_the_oldest_record_beyond_the_count_limit_is_dropped_and_reads_as_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cache, "RECORDS_MAX", 3)
    kept = ReplyCache({"b"}, None)
    for name in "abcde":
        kept.put(record(name))
    assert len(kept) == 3
    assert kept.get("b") == record("b"), "somebody waits for it"
    evicted = kept.get("a")
    assert evicted is not None
    error = decode_record(evicted, frozenset({"json"})).result
    assert isinstance(error, BackendRejected)
    assert "result_backend" in str(error)
    kept.put(record("a"))
    assert kept.get("a") == record("a"), "it came again"


def test_the_oldest_record_beyond_the_byte_limit_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    kept = ReplyCache(set(), None)
    for name in "abc":
        kept.put(record(name, size=4000))
    assert [name for name in "abc" if (cached := kept.get(name)) and cached.state == "SUCCESS"] == ["b", "c"]
    kept.clear()
    assert (len(kept), kept.get("a")) == (0, None)


def test_awaited_records_are_kept_beyond_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cache, "RECORDS_MAX", 1)
    kept = ReplyCache({"a", "b"}, None)
    kept.put(record("a"))
    kept.put(record("b"))
    assert [kept.get(name) for name in "ab"] == [record("a"), record("b")]


def test_a_cached_record_expires_with_result_expires() -> None:
    kept = ReplyCache(set(), 0.0)
    kept.put(encode_success(RecordHead("a"), 1, 1.0))
    kept.put(encode_failure(RecordHead("b"), ValueError(), None, 1.0))
    assert kept.get("a") is None


def test_a_reply_is_decoded_alike_whichever_came_before() -> None:
    body = b'{"status": "SUCCESS"}'
    others = [
        {},
        {"content_type": "text/a"},
        {"content_type": "text/b"},
        {"headers": encode_table({"compression": "zlib"})},
        {"message_id": "12"},
        {"message_id": "34"},
        {"message_id": "12", "type": "celeriac.fence"},
    ]
    headers = [
        header_of(encode_properties(Properties(correlation_id=task_id, **other)), body)
        for task_id in ("", "12", "34", "é", "\x01a", "345")
        for other in others
    ]
    headers += [changed for header in headers[7:11] for changed in (header[:-1], header + b"5", header[:-1] + b"\xff")]
    for earlier, header in itertools.product(headers, repeat=2):
        decoder = ReplyDecoder()
        decoder.decode(earlier, body)
        assert decoder.decode(header, body) == ReplyDecoder().decode(header, body)

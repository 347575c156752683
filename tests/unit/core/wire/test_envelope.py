"""Envelopes: levels, what no envelope can hold, and what foreign ones leave to guess."""

from __future__ import annotations

import json
import math
from base64 import b64encode

import pytest
from msgspec.structs import replace

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import BrokerRejected, DecodeError
from celeriac._core.model.message import Message
from celeriac._core.wire import protocol1, protocol2
from celeriac._core.wire.broadcast import decode_broadcast_envelope, encode_broadcast_envelope
from celeriac._core.wire.envelope import MARK, decode_envelope, encode_envelope, list_level
from celeriac._core.wire.envelope_parts import COUNT_MAX, RESERVED
from celeriac._core.wire.serialization.compression import compress
from celeriac._core.wire.serialization.serializers import NODE_DECOMPRESSED_MAX, SERIALIZERS

STEPS = (0, 3, 6, 9)


def a_message(**fields):
    headers = b'{"lang":"py","task":"t.add","id":"i1"}'
    return Message("i1", "t.add", "q", **{"headers": headers, "body": b"[[2,3],{},{}]", **fields})


def foreign(headers=None, body="[[2,3],{},{}]", properties=None, **more):
    return json.dumps({"headers": headers, "body": body, "properties": properties or {}, **more}).encode()


# ---------------------------------------------------------------- levels


@pytest.mark.parametrize(
    ("priority", "level"),
    [
        (0, 0),
        (1, 0),
        (2, 0),
        (3, 3),
        (4, 3),
        (5, 3),
        (6, 6),
        (8, 6),
        (9, 9),
        (None, 0),
        ("high", 0),
        ("normal", 3),
        ("low", 9),
    ],
)
def test_a_priority_is_rounded_down_to_its_level(priority, level):
    assert list_level(priority, STEPS) == list_level(priority, list(STEPS)) == level


def test_custom_priority_steps_are_supported():
    assert [list_level(number, range(10)) for number in range(10)] == list(range(10))
    assert [list_level(number, (0,)) for number in (0, 9)] == [0, 0]
    assert [list_level(number, (2, 5)) for number in (0, 1, 2, 4, 5)] == [2, 2, 2, 2, 5]


@pytest.mark.parametrize("priority", [-1, 10, True, 2.5, "urgent", b"high"])
def test_an_invalid_priority_is_refused_by_name(priority):
    with pytest.raises(BrokerRejected, match="priority is"):
        list_level(priority, STEPS)
    with pytest.raises(BrokerRejected, match="priority is"):
        encode_envelope(a_message(priority=priority), tag="t")


@pytest.mark.parametrize(("priority", "number"), [(None, 0), (0, 0), (7, 7), ("high", 0), ("normal", 5), ("low", 9)])
def test_a_priority_is_written_as_a_number_and_decoded_as_it_was_given(priority, number):
    raw = encode_envelope(a_message(priority=priority), tag="t")
    assert json.loads(raw)["properties"]["priority"] == number
    assert decode_envelope(raw, "q").message.priority == priority


@pytest.mark.parametrize(
    ("properties", "priority"),
    [
        ({"priority": 0}, None),
        ({"priority": 4}, 4),
        ({"priority": 255}, 9),
        ({"priority": -3}, None),
        ({"priority": "5"}, None),
        ({"priority": True}, None),
        ({"delivery_info": {"priority": 6}}, 6),
        ({"priority": 2, "delivery_info": {"priority": 6}}, 2),
        ({"priority": 2, "celeriac_priority": "urgent"}, 2),
        ({"priority": 2, "celeriac_priority": []}, 2),
        ({"priority": 2, "celeriac_priority": {}}, 2),
    ],
)
def test_a_foreign_priority_is_read_as_a_number_in_our_range_or_none(properties, priority):
    raw = foreign({"task": "t", "id": "i"}, properties=properties)
    assert decode_envelope(raw, "q").message.priority == priority


# ---------------------------------------------------------------- the marker


def test_the_envelope_begins_with_the_fields_that_scripts_read():
    assert encode_envelope(a_message(eta_at=12.5), tag="t").startswith(MARK + b'12.5, 0, 0, 0], "body": "')
    assert encode_envelope(a_message(), tag="t").startswith(MARK + b'null, 0, 0, 0], "body": "')


def test_counts_of_the_marker_are_read():
    raw = encode_envelope(a_message(), tag="t").replace(b"null, 0, 0, 0]", b"99.5, 3, 2, 1]", 1)
    found = decode_envelope(raw, "q")
    assert (found.message.eta_at, found.attempts, found.crashes, found.history) == (99.5, 3, 2, 1)


@pytest.mark.parametrize(
    "mark",
    [
        [2, None, 1, 1, 1],
        [1, None, -1, 0, 0],
        [1, "x", 1, 1, 1],
        [1, None],
        "x",
        [1, 1e999, 1, 1, 1],
        [1, 10**400, 1, 1, 1],
        [1, float("nan"), 1, 1, 1],
    ],
)
def test_a_foreign_marker_is_ignored(mark):
    found = decode_envelope(foreign({"task": "t", "id": "i"}, celeriac=mark), "q")
    assert (found.message.id, found.message.eta_at, found[1:4]) == ("i", None, (0, 0, False))


def test_huge_counts_in_the_marker_are_capped():
    raw = foreign({"task": "t", "id": "i"}, celeriac=[1, 99.5, 2**64, 10**400, 2**31])
    found = decode_envelope(raw, "q")
    assert (found.message.eta_at, found[1:4]) == (99.5, (COUNT_MAX, COUNT_MAX, COUNT_MAX))


# ---------------------------------------------------------------- what no envelope can hold


@pytest.mark.parametrize("name", sorted(RESERVED))
def test_a_property_reserved_for_the_broker_is_refused_by_name(name):
    with pytest.raises(BrokerRejected, match=f"'{name}'"):
        encode_envelope(a_message(properties=json.dumps({name: 1}).encode()), tag="t")


@pytest.mark.parametrize("properties", [b"[1]", b"x", b"{", b'"text"', b"\xff"])
def test_properties_that_are_not_an_object_are_refused(properties):
    with pytest.raises(BrokerRejected, match="properties"):
        encode_envelope(a_message(properties=properties), tag="t")


@pytest.mark.parametrize("eta_at", [math.inf, -math.inf, math.nan])
def test_an_invalid_eta_is_refused(eta_at):
    with pytest.raises(BrokerRejected, match="eta_at"):
        encode_envelope(a_message(eta_at=eta_at), tag="t")


@pytest.mark.parametrize("field", ["id", "task", "queue", "reply_to", "content_type", "content_encoding"])
def test_a_name_with_a_lone_surrogate_is_refused(field):
    with pytest.raises(BrokerRejected, match=field):
        encode_envelope(replace(a_message(), **{field: "\ud800"}), tag="t")


def test_properties_that_the_caller_gave_take_the_place_of_ours():
    own = b'{"delivery_mode": 1, "correlation_id": "mine", "message_id": "m"}'
    raw = encode_envelope(a_message(properties=own), tag="t")
    sent = json.loads(raw)["properties"]
    assert (sent["delivery_mode"], sent["correlation_id"], sent["message_id"]) == (1, "mine", "m")
    assert raw.count(b'"delivery_mode"') == raw.count(b'"correlation_id"') == 1
    found = decode_envelope(raw, "q").message
    assert (found.id, found.properties) == ("i1", own)


def test_a_message_keeps_its_name_and_id_regardless_of_its_headers():
    for headers in (b"{}", b"", b'{"task":"other","id":"other"}'):
        message = a_message(headers=headers, properties=b'{"correlation_id": "c"}')
        found = decode_envelope(encode_envelope(message, tag="t"), "q").message
        assert found == replace(message, headers=headers or b"{}")


# ---------------------------------------------------------------- what others leave to guess


def test_the_id_is_that_of_the_headers_then_of_the_body_then_the_correlation_id():
    sent = {"correlation_id": "c"}
    body = json.dumps({"task": "t", "id": "b"})
    assert decode_envelope(foreign({"task": "t", "id": "h"}, properties=sent), "q").message.id == "h"
    assert decode_envelope(foreign({}, body, sent), "q").message.id == "b"
    assert decode_envelope(foreign({"task": "t"}, properties=sent), "q").message.id == "c"


@pytest.mark.parametrize("serializer", ["json", "yaml", "msgpack", "pickle"])
@pytest.mark.parametrize("compression", [None, "gzip"])
def test_protocol_1_task_and_eta_are_read_from_the_body_unless_it_is_a_pickle(serializer, compression):
    fields = {"task": "t", "id": "b", "args": [], "kwargs": {}, "eta": "2030-01-01T00:00:00+00:00"}
    call = protocol1.decode_request(Message("b", "t", "q", b"{}", json.dumps(fields).encode()))
    sent = protocol1.encode_call(call_of(call, serializer, compression))
    told = json.loads(encode_envelope(sent, tag="t"))
    for name in ("celeriac", "celeriac_task"):
        told.pop(name, None)
        told["properties"].pop(name, None)
    found = decode_envelope(json.dumps(told).encode(), "q").message
    known = serializer != "pickle"
    assert (found.id, found.task, found.eta_at) == ("b", "t" if known else "", 1893456000.0 if known else None)


def call_of(request, serializer, compression):
    return Call(
        id=request.id, task=request.task, queue="q", eta=request.eta, serializer=serializer, compression=compression
    )


@pytest.mark.parametrize("eta", ["soon", "", 5, {"a": 1}])
def test_an_invalid_eta_raises_only_when_the_request_is_decoded(eta):
    raw = foreign({"task": "t", "id": "i", "eta": eta}, properties={"body_encoding": None})
    message = decode_envelope(raw, "q").message
    assert message.eta_at is None
    if eta:
        with pytest.raises(DecodeError, match="eta"):
            protocol2.decode_request(message)


def test_a_body_that_came_as_text_is_those_bytes():
    for encoding in (None, "utf-8", ""):
        sent = {} if encoding is None else {"body_encoding": encoding}
        message = decode_envelope(foreign({"task": "t", "id": "i"}, '["ü"]', sent), "q").message
        assert message.body == '["ü"]'.encode()


# ---------------------------------------------------------------- letters


def test_a_broadcast_message_in_a_serializer_that_is_not_listed_is_refused_unread():
    told = json.loads(encode_broadcast_envelope({"a": 1}, {}, exchange="x", tag="t"))
    told["content-type"] = SERIALIZERS["pickle"].content_type
    with pytest.raises(DecodeError, match="pickle"):
        decode_broadcast_envelope(json.dumps(told).encode())


def test_a_broadcast_message_has_a_fresh_tag_unless_one_is_given():
    tags = {json.loads(encode_broadcast_envelope(1, {}, exchange="x"))["properties"]["delivery_tag"] for _ in range(3)}
    assert len(tags) == 3


@pytest.mark.parametrize("raw", [b"", b"[]", b"null", b'{"body": 5}', b'{"body": "x", "headers": [1]}'])
def test_an_invalid_broadcast_envelope_raises_a_decode_error(raw):
    with pytest.raises(DecodeError):
        decode_broadcast_envelope(raw)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["zlib", "bzip2"])
def test_the_node_does_not_decompress_a_body_beyond_its_limit(compression):
    body = {"task": "t", "id": "i", "args": ["x" * NODE_DECOMPRESSED_MAX], "kwargs": {}}
    packed, method = compress(json.dumps(body).encode(), compression)
    properties = {"correlation_id": "c", "body_encoding": "base64"}
    raw = foreign({"compression": method}, b64encode(packed).decode(), properties)
    found = decode_envelope(raw, "q").message
    assert (found.id, found.task) == ("c", "")
    with pytest.raises(DecodeError, match="decompresses"):
        protocol2.decode_head(found)
    with pytest.raises(DecodeError, match="decompresses"):
        decode_broadcast_envelope(raw)


def test_a_long_yaml_body_is_not_parsed_for_its_id():
    body = "task: t\nid: i\nargs: [" + "a, " * 100_000 + "]\n"
    raw = foreign({}, body, {"correlation_id": "c"}, **{"content-type": "application/x-yaml"})
    assert decode_envelope(raw, "q").message.id == "c"


@pytest.mark.parametrize("escapes", [False, True])
@pytest.mark.parametrize("is_ours", [False, True])
def test_a_large_body_is_read_with_or_without_a_marker_and_escaped_slashes(is_ours, escapes):
    body = bytes(range(256)) * 100
    raw = encode_envelope(Message("id", "t", "q", b'{"task": "t", "id": "id"}', body, "a/b", "binary"), tag="tag")
    if not is_ours:
        raw = b"{" + raw[raw.index(b'"body"') :]
    if escapes:  # as PHP writes JSON
        raw = raw.replace(b"/", b"\\/")
    message = decode_envelope(raw, "q").message
    assert (message.id, message.content_type, message.body) == ("id", "a/b", body)

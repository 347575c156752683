"""What holds of envelopes for all messages, and for all bytes that somebody may push onto a queue."""

from __future__ import annotations

import json
import string

import pytest
from hypothesis import assume, example, given
from hypothesis import strategies as st
from msgspec.structs import replace

from celeriac._core.model.calls.call import Call
from celeriac._core.model.errors import DecodeError
from celeriac._core.model.message import Message
from celeriac._core.wire import protocol1, protocol2
from celeriac._core.wire.broadcast import decode_broadcast_envelope, encode_broadcast_envelope
from celeriac._core.wire.envelope import MARK, decode_envelope, encode_envelope, list_level
from celeriac._core.wire.envelope_parts import RESERVED
from celeriac._core.wire.headers import UNREADABLE, encode_mapping
from celeriac._core.wire.serialization.serializers import JSON
from property.test_wire import SAFE, any_texts, calls, keys, outcome_of, plain, texts, values
from support.mutations import mutated_json

pytestmark = pytest.mark.slow

tags = st.text(alphabet=string.ascii_letters + string.digits + "-", min_size=1, max_size=20)
priorities = st.none() | st.integers(0, 9) | st.sampled_from(["high", "normal", "low"])
property_names = keys.filter(lambda name: name not in RESERVED | {"delivery_mode"})
given_properties = st.dictionaries(property_names, values, max_size=3).map(
    lambda given: encode_mapping("properties", given) if given else b""
)
header_objects = st.dictionaries(st.sampled_from(["task", "id", "eta", "lang"]) | any_texts, plain, max_size=5)
headers = header_objects.map(lambda told: json.dumps(told).encode()) | header_objects.map(
    lambda told: json.dumps(told, separators=(",", ":")).encode()
)
messages = st.builds(
    Message,
    id=texts.filter(bool),
    task=texts,
    queue=texts,
    headers=headers,
    body=st.binary(max_size=60),
    content_type=texts.filter(lambda text: text not in ("", UNREADABLE)),
    content_encoding=texts.filter(bool),
    priority=priorities,
    eta_at=st.none() | st.floats(0, 1e11),
    reply_to=texts,
    properties=given_properties,
)


@given(messages, tags)
def test_any_message_comes_back_from_its_envelope_to_the_byte(message, tag):
    raw = encode_envelope(message, tag=tag)
    assert raw.startswith(MARK)
    assert json.loads(raw)["properties"]["delivery_tag"] == tag
    found = decode_envelope(raw, message.queue)
    assert found.message == message
    assert found[1:] == (0, 0, False, "", message.queue)


@given(calls.filter(lambda call: not RESERVED & {*call.properties} and "delivery_mode" not in call.properties), tags)
def test_any_call_comes_back_from_its_envelope_to_the_byte(call, tag):
    for protocol in (protocol1, protocol2):
        message = protocol.encode_call(call)
        try:
            message.task.encode()
        except UnicodeEncodeError:
            continue  # half of a surrogate pair is no name
        found = decode_envelope(encode_envelope(message, tag=tag), call.queue).message
        assert found == message
        assert protocol2.decode_head(found) == protocol2.decode_head(message)
        assert protocol2.decode_request(found) == protocol2.decode_request(message)


@given(messages, tags)
def test_an_envelope_rewritten_by_python_json_decodes_to_the_same_message(message, tag):
    """A worker of Celery that restores a message reads it and writes it anew."""
    assume(not {"task", "id", "eta"} & json.loads(message.headers).keys())  # what the headers tell goes before ours
    told = json.loads(encode_envelope(message, tag=tag))
    found = decode_envelope(json.dumps(told).encode(), message.queue).message
    same = {"headers": b"", "properties": b""}
    assert replace(found, **same) == replace(message, **same)
    assert json.loads(found.headers) == json.loads(message.headers)
    assert json.loads(found.properties or b"{}") == json.loads(message.properties or b"{}")


@given(messages, st.text(max_size=10))
def test_reply_to_defaults_to_the_senders_address(message, own):
    found = decode_envelope(encode_envelope(message, tag="t", reply_to=own), "q").message
    assert found.reply_to == (message.reply_to or own)


def check(raw):
    """Whatever these bytes are, they are a message that a store can keep and a node can refuse."""
    found = decode_envelope(raw, "q")
    message = found.message
    assert message.id
    assert (message.id + message.task + message.reply_to + message.content_type).encode() is not None
    assert (found.exchange + found.routing_key).encode() is not None
    assert found.attempts >= 0
    assert found.crashes >= 0
    assert list_level(message.priority, (0, 3, 6, 9)) in {0, 3, 6, 9}
    for read in (protocol2.decode_head, protocol2.decode_request):
        outcome_of(read, message, SAFE)
    again = decode_envelope(encode_envelope(message, tag="t"), "q").message
    assert replace(again, properties=b"") == replace(message, properties=b"")
    outcome_of(decode_broadcast_envelope, raw)


odd = plain | st.sampled_from(
    [None, True, -1, 2, 10**30, 1e300, "base64", "utf-8", "W10=", "W1tdLHt9LG51bGxd", "\ud800"]
)
odd_properties = st.dictionaries(st.sampled_from(sorted(RESERVED | {"correlation_id", "delivery_mode"})) | texts, odd)
info = st.dictionaries(st.sampled_from(["exchange", "routing_key", "priority", "redelivered"]), odd)
envelopes = st.fixed_dictionaries(
    {},
    optional={
        "celeriac": odd | st.lists(odd | st.integers(-1, 3), min_size=4, max_size=6),
        "body": odd,
        "content-encoding": odd,
        "content-type": odd | st.sampled_from(["application/json", "application/x-yaml", UNREADABLE]),
        "headers": odd | header_objects,
        "properties": odd | odd_properties | info.map(lambda told: {"delivery_info": told, "delivery_tag": "t"}),
        "more": odd,
    },
)


@given(envelopes | odd)
@example({"celeriac": [1, None, 0, 0, 0], "headers": {"id": "\ud800", "task": "t"}, "properties": {}})
@example({"content-type": UNREADABLE, "body": "text", "headers": {"id": "i", "task": "t"}})
@example({"body": "W10=", "headers": {"id": "i"}, "properties": {"celeriac_priority": 99, "body_encoding": "base64"}})
def test_an_arbitrary_object_decodes_to_a_message_or_an_unreadable_one_with_a_reason(told):
    check(json.dumps(told).encode())


@given(st.binary(max_size=100))
@example(b"[" * 100_000)
@example(b'{"a":' * 100_000)
@example(b'{"headers": ' + b"[" * 5_000 + b"]" * 5_000 + b"}")
@example(b'{"properties": {"priority": ' + b"1" * 5_000 + b"}}")
@example('{"id": 1}'.encode("utf-16"))
@example(b"")
@example(b"null")
@example(b'{"a": 1} x')
def test_arbitrary_bytes_decode_to_a_message_or_an_unreadable_one_with_a_reason(raw):
    check(raw)


@given(messages, st.data())
def test_a_damaged_envelope_is_read_or_becomes_a_message_that_says_why_not(message, data):
    raw = bytearray(encode_envelope(message, tag="t"))
    for _ in range(data.draw(st.integers(1, 4))):
        at = data.draw(st.integers(0, len(raw) - 1))
        how = data.draw(st.sampled_from(["drop", "change", "cut"]))
        if how == "drop":
            del raw[at]
        elif how == "change":
            raw[at] = data.draw(st.integers(0, 255))
        else:
            del raw[at:]
        if not raw:
            break
    check(bytes(raw))


@given(mutated_json(encode_envelope(protocol2.encode_call(Call(id="i", task="t", queue="q")), tag="t")))
def test_a_mutated_envelope_is_read_or_kept_unchanged_with_the_reason(raw):
    check(raw)
    message = decode_envelope(raw, "q").message
    if message.content_type == UNREADABLE:
        assert encode_envelope(message, tag="t") == message.body == raw
        for read in (protocol2.decode_head, protocol2.decode_request):
            with pytest.raises(DecodeError):
                read(message)


letter_bodies = values.filter(lambda body: not isinstance(body, bytes))  # bytes are JSON text already


@given(letter_bodies, st.dictionaries(keys, values, max_size=3), texts, texts, tags, st.booleans())
def test_a_broadcast_message_comes_back_as_it_was(body, told, exchange, key, tag, persistent):
    raw = encode_broadcast_envelope(body, told, exchange=exchange, routing_key=key, tag=tag, persistent=persistent)
    assert decode_broadcast_envelope(raw) == (body, told, exchange, key)
    assert json.loads(raw)["properties"]["delivery_mode"] == (2 if persistent else 1)


@given(values)
def test_a_broadcast_message_takes_json_text_as_it_is(body):
    raw = encode_broadcast_envelope(JSON.dumps(body), {}, exchange="x", tag="t")
    assert decode_broadcast_envelope(raw).body == body

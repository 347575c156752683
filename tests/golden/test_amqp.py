"""Frames captured between real Celery and RabbitMQ: read as they were meant; and what we write is the same."""

from __future__ import annotations

import base64
import json

import pytest
from msgspec.structs import replace

from celeriac._core.wire import protocol2
from celeriac._core.wire.broadcast import decode_broadcast_envelope
from celeriac._core.wire.headers import UNREADABLE, aware
from celeriac.adapters.amqp.codec import methods
from celeriac.adapters.amqp.codec.fields import decode_table, encode_table
from celeriac.adapters.amqp.codec.frames import FRAME_MAX_DEFAULT, Deliver, FrameParser, GetOk, Method, PublisherConfirm
from celeriac.adapters.amqp.codec.properties import decode_properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.amqp.codec.replies import read_method
from celeriac.adapters.amqp.messages.broadcast import decode_broadcast, encode_broadcast
from celeriac.adapters.amqp.messages.fast_decode import FastDecoder
from celeriac.adapters.amqp.messages.fast_encode import encode_properties_fast
from celeriac.adapters.amqp.messages.marks import EXTRA_HEADER, NO_MARKS, DeliveryMarks
from celeriac.adapters.amqp.messages.tasks import copy_properties, decode_message, encode_message
from support import vectors
from support.paths import VECTORS

pytestmark = pytest.mark.slow

ACCEPT = frozenset({"json", "yaml", "msgpack", "pickle"})
QUICK_SHARE_MIN = 0.7


def parts_of(value, *keys):
    """Every mapping with these keys that stands in a value, in order."""
    if isinstance(value, dict):
        if all(key in value for key in keys):
            yield value
            return
        value = value.values()
    if not isinstance(value, (str, bytes)) and hasattr(value, "__iter__"):
        for inner in value:
            yield from parts_of(inner, *keys)


def captured(kind):
    """(name, message as captured, message as told) of all messages of a vector's list of that name."""
    for path in sorted(VECTORS.glob("*.amqp.json")):
        whole = vectors.load(path.name)
        sent = list(parts_of(whole["raw"], "header_frame_payload"))
        told = list(parts_of(whole["decoded"], "properties", "exchange", "body"))
        assert len(sent) in (0, len(told)), path.name
        lists = {id(one) for one in whole["raw"].get(kind, ())}
        for raw, meant in zip(sent, told, strict=False):
            if kind == "all" or id(raw) in lists:
                yield path.name, raw, meant


def cases(kind):
    return [pytest.param(*case, id=f"{case[0]}-{number}") for number, case in enumerate(captured(kind))]


def is_task(case):
    return "correlation_id" in case.values[2]["properties"] or case.values[0].startswith("foreign")


ALL = cases("all")
TASKS = [case for case in cases("messages") if is_task(case)]
CELERYS = [case for case in TASKS if not case.values[0].startswith("foreign")]
LETTERS = [case for kind in ("requests", "replies", "events") for case in cases(kind)] + [
    case for case in cases("messages") if not is_task(case)
]


def bytes_of(raw):
    header = vectors.raw_bytes(raw["header_frame_payload"])
    return header, vectors.raw_bytes(raw["body"])


def content_of(header_end):
    """Properties and table of what ends a content header."""
    size, sent = decode_properties(bytes.fromhex("003c0000") + bytes(8) + header_end)
    assert size == 0
    return replace(sent, headers=b""), sent.table()


@pytest.mark.parametrize(("name", "raw", "told"), ALL)
def test_a_captured_content_header_is_decoded_and_encoded_again_byte_for_byte(name, raw, told):
    header, body = bytes_of(raw)
    size, sent = decode_properties(header)
    assert size == len(body)
    expected = dict(told["properties"])
    assert sent.table() == (expected.pop("headers", None) or {})
    for field, value in expected.items():
        assert getattr(sent, field) == value
    assert decode_properties(header[:12] + encode_properties(sent)) == (size, sent)
    if "" not in told["properties"].values():
        assert encode_properties(sent) == header[12:]
    if sent.headers:
        assert encode_table(decode_table(sent.headers)[0]) == sent.headers


@pytest.mark.parametrize(("name", "raw", "told"), ALL)
def test_our_frames_of_a_captured_message_are_those_that_celery_sent(name, raw, told):
    header, body = bytes_of(raw)
    frames = publish_frames(5, raw["exchange"], raw["routing_key"], header[12:], body, FRAME_MAX_DEFAULT, False)
    method = vectors.raw_bytes(raw["method_frame_payload"])
    expected = b""
    for kind, payload in ((1, method), (2, header), (3, body)):
        expected += bytes((kind, 0, 5)) + len(payload).to_bytes(4, "big") + payload + b"\xce"
    assert frames == expected


@pytest.mark.parametrize(("name", "raw", "told"), TASKS)
def test_a_captured_message_is_decoded_correctly(name, raw, told):
    header, body = bytes_of(raw)
    queue, meant = raw["routing_key"], told["properties"]
    message, marks, deaths, delivery_count = decode_message(header, body, queue)
    headers = meant.get("headers") or {}
    assert json.loads(message.headers) == headers
    assert (message.body, message.queue, message.content_type) == (body, queue, meant["content_type"])
    assert message.content_encoding == meant.get("content_encoding", "utf-8")
    assert message.reply_to == meant.get("reply_to", "")
    assert (message.priority or 0) == (meant.get("priority") or 0)
    assert (marks, deaths, delivery_count) == (NO_MARKS, (), 0)
    own = {name: meant[name] for name in ("expiration", "message_id", "timestamp", "type", "app_id") if meant.get(name)}
    if meant.get("delivery_mode") == 1:
        own["delivery_mode"] = 1
    assert json.loads(message.properties or b"{}") == own
    request = protocol2.decode_request(message, ACCEPT) if "serializer-" not in name else None
    if request is not None:
        assert (message.id, message.task) == (request.id, request.task)
        assert message.eta_at == (None if request.eta is None else aware(request.eta).timestamp())


@pytest.mark.parametrize(("name", "raw", "told"), CELERYS)
def test_an_encoded_message_matches_celerys_except_for_the_expiration(name, raw, told):
    header, body = bytes_of(raw)
    message = decode_message(header, body, raw["routing_key"]).message
    properties, ours = encode_message(message)
    (sent, table), (theirs, headers) = content_of(properties), content_of(header[12:])
    extra = json.loads(table.pop(EXTRA_HEADER, "{}"))
    if "eta" in extra or "task" in extra:
        assert not headers, "headers of protocol 1 say neither"
    assert ours == body
    assert table == headers
    assert replace(sent, app_id="") == replace(theirs, expiration="", app_id="", priority=theirs.priority or 0)
    if not theirs.expiration and headers and theirs.priority is not None and "" not in told["properties"].values():
        assert not extra
        assert properties == header[12:]


@pytest.mark.parametrize(("name", "raw", "told"), TASKS)
def test_a_republished_captured_message_is_unchanged(name, raw, told):
    header, body = bytes_of(raw)
    message = decode_message(header, body, "q").message
    marks = DeliveryMarks(2, 1, True, "c:1", True)
    for ends in (encode_message(message, marks)[0], copy_properties(header, marks)):
        again = decode_message(header[:12] + ends, body, "q")
        assert again.message == message
        assert again.marks == marks
        assert not content_of(ends)[0].expiration


def test_most_captured_messages_use_the_fast_decoder_and_encoder():
    quick = []
    for case in CELERYS:
        header, body = bytes_of(case.values[1])
        found = FastDecoder().decode(header, body, "q")
        if found is not None and b"argsrepr" in header:  # the fast encoder needs all standard headers
            written = encode_properties_fast(found[0], None, 1 if found[0].properties else 2, found[0].priority or 0)
            quick.append(written is not None and content_of(written) == content_of(header[12:]))
    assert all(quick)
    assert len(quick) > QUICK_SHARE_MIN * len(CELERYS)


@pytest.mark.parametrize(("name", "raw", "told"), LETTERS)
def test_a_captured_broadcast_is_decoded_and_encoded_again_byte_for_byte(name, raw, told):
    header, body = bytes_of(raw)
    heard = decode_broadcast(Deliver(1, "c", 1, False, raw["exchange"], raw["routing_key"], header, body))
    letter = decode_broadcast_envelope(heard)
    assert letter.body == told["body"]
    assert letter.headers == (told["properties"].get("headers") or {})
    assert (letter.exchange, letter.routing_key) == (raw["exchange"], raw["routing_key"])
    sent, same = encode_broadcast(heard)
    assert same == body
    assert encode_properties(sent) == header[12:]


# ------------------------------------------------------------------------------------------------------ dialogues


def dialogues():
    for path in sorted(VECTORS.glob("*.amqp.json")):
        frames = list(parts_of(vectors.load(path.name)["raw"], "raw", "frame"))
        if frames:
            yield path.name, frames


DIALOGUES = [pytest.param(*case, id=case[0]) for case in dialogues()]
KINDS = {"method": 1, "header": 2, "body": 3}


def frame_of(told):
    payload = base64.b64decode(told["raw"])
    return (
        bytes((KINDS[told["frame"]],))
        + told["ch"].to_bytes(2, "big")
        + len(payload).to_bytes(4, "big")
        + payload
        + b"\xce"
    )


def declared(told, *names):
    """What the tool that took the dialogue says of a method's arguments, under our names."""
    args = {name: told[name] for name in names if name in told}
    return {**args, "arguments": told.get("arguments")}


BITS = ("durable", "auto_delete", "nowait")
WRITE = {
    "connection.start-ok": lambda _, a: methods.connection_start_ok(
        a["client_properties"], a["mechanism"], a["response"].encode(), a["locale"]
    ),
    "connection.tune-ok": lambda _, a: methods.connection_tune_ok(a["channel_max"], a["frame_max"], a["heartbeat"]),
    "connection.open": lambda _, a: methods.connection_open(a["virtual_host"]),
    "connection.close": lambda _, a: methods.connection_close(a["code"], a["text"]),
    "connection.close-ok": lambda *_: methods.connection_close_ok(),
    "channel.open": lambda channel, _: methods.channel_open(channel),
    "channel.close": lambda channel, a: methods.channel_close(channel, a["code"], a["text"]),
    "channel.close-ok": lambda channel, _: methods.channel_close_ok(channel),
    "confirm.select": lambda channel, a: methods.confirm_select(channel, nowait=a["nowait"]),
    "exchange.declare": lambda channel, a: methods.exchange_declare(
        channel, a["exchange"], a["type"], **declared(a, *BITS)
    ),
    "exchange.bind": lambda channel, a: methods.exchange_bind(
        channel, a["destination"], a["source"], a["routing_key"], **declared(a, "nowait")
    ),
    "queue.declare": lambda channel, a: methods.queue_declare(channel, a["queue"], **declared(a, "exclusive", *BITS)),
    "queue.bind": lambda channel, a: methods.queue_bind(
        channel, a["queue"], a["exchange"], a["routing_key"], **declared(a, "nowait")
    ),
    "basic.qos": lambda channel, a: methods.basic_qos(channel, a["prefetch_count"]),
    "basic.consume": lambda channel, a: methods.basic_consume(
        channel, a["queue"], a["consumer_tag"], **declared(a, "no_ack", "exclusive", "nowait")
    ),
    "basic.cancel": lambda channel, a: methods.basic_cancel(channel, a["consumer_tag"], nowait=a["nowait"]),
    "basic.ack": lambda channel, a: methods.basic_ack(channel, a["delivery_tag"], multiple=a["multiple"]),
}
NOT_OURS = ({"passive": True}, {"internal": True}, {"no_local": True})


@pytest.mark.parametrize(("name", "frames"), DIALOGUES)
def test_our_methods_are_those_that_celery_sends(name, frames):
    for told in frames:
        if told["way"] != ">" or told["frame"] != "method" or told["name"] == "basic.publish":
            continue
        args, expected = told["args"], frame_of(told)
        if told["name"] == "basic.qos":
            expected = expected[:-2] + b"\x00\xce"  # not for the whole channel: newer servers refuse that
        assert not any(bit.items() <= args.items() for bit in NOT_OURS)
        assert WRITE[told["name"]](told["ch"], args) == expected


REPLIES = {
    "queue.declare-ok": ("queue", "message_count", "consumer_count"),
    "connection.tune": ("channel_max", "frame_max", "heartbeat"),
    "basic.consume-ok": ("consumer_tag",),
    "basic.cancel-ok": ("consumer_tag",),
    "channel.close": ("code", "text", "class_id", "method_id"),
}


@pytest.mark.parametrize(("name", "frames"), DIALOGUES)
@pytest.mark.parametrize("at_once", [True, False], ids=["at once", "byte by byte"])
def test_captured_server_frames_are_parsed_into_the_expected_events(name, frames, at_once):
    heard = [told for told in frames if told["way"] == "<" and told["frame"] in KINDS]
    # Several connections are told of, each with channels of its own.
    for connection in {told["conn"] for told in heard}:
        mine = [told for told in heard if told["conn"] == connection]
        data = b"".join(map(frame_of, mine))
        parser = FrameParser()
        pieces = [data] if at_once else [data[at : at + 1] for at in range(len(data))]
        events = [event for piece in pieces for event in parser.feed(piece)]
        begun = [told for told in mine if told["frame"] == "method"]
        headers = [base64.b64decode(told["raw"]) for told in mine if told["frame"] == "header"]
        assert len(events) == len(begun)
        for event, told in zip(events, begun, strict=True):
            assert event.channel == told["ch"]
            if isinstance(event, Method):
                if told["name"] in REPLIES:
                    assert tuple(vars(read_method(event)).values()) == tuple(
                        told["args"][key] for key in REPLIES[told["name"]]
                    )
                continue
            if told["name"] in ("basic.ack", "basic.nack"):
                tag, multiple = told["args"]["delivery_tag"], told["args"]["multiple"]
                assert event == PublisherConfirm(told["ch"], tag, multiple, told["name"] == "basic.ack")
                continue
            assert isinstance(event, (Deliver, GetOk))
            assert (event.delivery_tag, event.exchange) == (told["args"]["delivery_tag"], told["args"]["exchange"])
            assert event.routing_key == told["args"]["routing_key"]
            assert event.header in headers
            assert decode_properties(event.header)[0] == len(event.body)


def test_the_captures_include_enough_tasks_broadcasts_and_dialogues():
    assert len(TASKS) > 140
    assert len(LETTERS) > 100
    assert len(DIALOGUES) > 8
    assert all(decode_message(*bytes_of(case.values[1]), "q").message.content_type != UNREADABLE for case in TASKS)

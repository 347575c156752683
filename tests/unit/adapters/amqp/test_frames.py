"""Encoding and parsing AMQP frames, and the errors for invalid ones."""

from __future__ import annotations

import pytest

from celeriac._core.model.errors import BrokerRejected, DecodeError, EncodeError
from celeriac.adapters.amqp.codec import methods, spec
from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import encode_table
from celeriac.adapters.amqp.codec.frames import (
    BODY_BYTES_MAX,
    Deliver,
    FrameParser,
    HeartbeatFrame,
    Method,
    PublisherConfirm,
)
from celeriac.adapters.amqp.codec.properties import Properties, decode_properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.amqp.codec.replies import as_text, read_method

FRAME_MAX = 4096
DELIVERY = bytes.fromhex("003c003c") + b"\x01c" + (7).to_bytes(8, "big") + b"\x00" + b"\x00" + b"\x01q"
NO_PROPERTIES = b"\x00\x00"


def frame(kind, payload, channel=1, end=b"\xce", size=None):
    length = len(payload) if size is None else size
    return bytes((kind,)) + channel.to_bytes(2, "big") + length.to_bytes(4, "big") + payload + end


def header(size, channel=1):
    return frame(2, bytes.fromhex("003c0000") + size.to_bytes(8, "big") + NO_PROPERTIES, channel)


def refused(*pieces, frame_max=FRAME_MAX, body_bytes_max=BODY_BYTES_MAX):
    parser = FrameParser(frame_max, body_bytes_max)
    with pytest.raises(ProtocolError) as caught:
        for piece in pieces:
            parser.feed(piece)
    with pytest.raises(ProtocolError):
        parser.feed(methods.HEARTBEAT_FRAME)
    assert isinstance(caught.value, DecodeError)
    return str(caught.value)


def test_a_body_that_spans_many_frames_is_reassembled():
    body = bytes(range(256)) * 4000
    data = publish_frames(1, "", "q", NO_PROPERTIES, body, FRAME_MAX)
    first = len(methods.method_frame(1, 60, 40, bytes(2) + b"\x00\x01q\x01"))
    parser, events = FrameParser(FRAME_MAX), []
    data = frame(1, DELIVERY) + data[first:]
    for at in range(0, len(data), 1000):
        events += parser.feed(data[at : at + 1000])
    assert [type(event) for event in events] == [Deliver]
    assert events[0].body == body


def test_frames_of_several_channels_may_be_interleaved():
    parts = [
        frame(1, DELIVERY, 1),
        frame(1, DELIVERY, 2),
        header(2, 2),
        header(3, 1),
        frame(3, b"ab", 1),
        methods.HEARTBEAT_FRAME,
        frame(3, b"xy", 2),
        frame(3, b"c", 1),
    ]
    events = FrameParser(FRAME_MAX).feed(b"".join(parts))
    assert [(event.channel, getattr(event, "body", None)) for event in events] == [(0, None), (2, b"xy"), (1, b"abc")]


def test_a_heartbeat_is_an_event():
    assert FrameParser().feed(methods.HEARTBEAT_FRAME * 2) == [HeartbeatFrame(), HeartbeatFrame()]


def test_a_publisher_confirm_has_its_tag_and_its_ack_or_nack():
    data = methods.basic_ack(3, 9, multiple=True) + methods.basic_nack(3, 10, requeue=False)
    assert FrameParser().feed(data) == [PublisherConfirm(3, 9, True, True), PublisherConfirm(3, 10, False, False)]


@pytest.mark.parametrize(
    ("pieces", "words"),
    [
        ((b"AMQP\x00\x00\x09\x01",), "a protocol other than"),
        ((b"HTTP/1.1 400 Bad Request\r\n",), "not the start of an AMQP 0-9-1 frame"),
        ((b"\x15\x03\x03\x00\x02\x02\x28\x00",), "not the start of an AMQP 0-9-1 frame"),
        ((frame(4, b"x"),), "not the start of an AMQP 0-9-1 frame"),
        ((frame(1, b"", size=FRAME_MAX),), "exceeds the negotiated maximum"),
        ((frame(1, b"\x00\x3c\x00\x3c", end=b"\x00"),), "lacks its end marker"),
        ((frame(8, b"", 1),), "heartbeat"),
        ((frame(8, b"x", 0),), "heartbeat"),
        ((frame(1, b"\x00\x0a\x00"),), "a method of 3 bytes"),
        ((frame(1, DELIVERY[:-3]),), "truncated|longer than"),
        ((frame(1, DELIVERY + b"x"),), "follow the routing key"),
        ((frame(1, b"\x00\x3c\x00\x50" + bytes(8)),), "a confirm"),
        ((frame(1, b"\x00\x3c\x00\x47" + bytes(11)),), "get-ok"),
        ((frame(1, b"\x00\x3c\x00\x32" + bytes(3)),), "method"),
        ((header(1),), "without its method"),
        ((frame(3, b"x"),), "without its content header"),
        ((frame(1, DELIVERY) + frame(3, b"x"),), "without its content header"),
        ((frame(1, DELIVERY) + header(1) + header(1),), "without its method"),
        ((frame(1, DELIVERY) + frame(1, DELIVERY),), "in the middle of a message"),
        ((frame(1, DELIVERY), methods.channel_close(1)), "in the middle of a message"),
        ((frame(1, DELIVERY) + header(2) + frame(3, b"abc"),), "exceeds that size"),
        ((frame(1, DELIVERY) + frame(2, bytes(14)),), "not a valid message header"),
        ((frame(1, DELIVERY) + frame(2, bytes.fromhex("003c0000") + bytes(8)),), "not a valid message header"),
        ((frame(1, DELIVERY) + header(BODY_BYTES_MAX + 1),), "exceeds the limit"),
    ],
)
def test_a_protocol_violation_is_refused_with_the_reason(pieces, words):
    text = refused(*pieces)
    assert any(word in text for word in words.split("|")), text
    assert refused(*(bytes((byte,)) for byte in b"".join(pieces))) == text


def test_messages_of_all_channels_together_are_bounded():
    begun = [frame(1, DELIVERY, channel) + header(600, channel) + frame(3, bytes(500), channel) for channel in (1, 2)]
    assert "exceeds the limit of 1000" in refused(*begun, body_bytes_max=1000)


def test_a_complete_frame_is_returned_before_the_next_partial_one():
    parser = FrameParser()
    assert parser.feed(methods.HEARTBEAT_FRAME + b"\x08") == [HeartbeatFrame()]
    assert parser.feed(methods.HEARTBEAT_FRAME[1:]) == [HeartbeatFrame()]


# ------------------------------------------------------------------------------------------------------ publishing


def test_headers_larger_than_a_frame_are_refused_with_their_size():
    properties = encode_properties(Properties(headers=bytes(5000)))
    with pytest.raises(BrokerRejected, match=r"5\d\d\d bytes"):
        publish_frames(1, "", "q", properties, b"x", FRAME_MAX)


def test_an_empty_body_has_no_frame():
    data = publish_frames(1, "", "q", NO_PROPERTIES, b"", FRAME_MAX)
    assert data.endswith(header(0))


@pytest.mark.parametrize("size", [1, FRAME_MAX - 8, FRAME_MAX - 7, 3 * (FRAME_MAX - 8), 3 * (FRAME_MAX - 8) + 1])
def test_no_frame_exceeds_frame_max(size):
    data = publish_frames(1, "", "q", NO_PROPERTIES, bytes(size), FRAME_MAX)
    at = sizes = 0
    while at < len(data):
        length = int.from_bytes(data[at + 3 : at + 7], "big")
        assert length + 8 <= FRAME_MAX
        sizes += length if data[at] == 3 else 0
        at += length + 8
    assert sizes == size


@pytest.mark.parametrize("text", ["é" * 128, "\ud800"])
def test_an_unencodable_short_string_is_refused_by_field_name(text):
    for write in (
        lambda: publish_frames(1, "", text, b"\x00\x00", b"", FRAME_MAX),
        lambda: methods.queue_bind(1, "q", "e", text),
        lambda: encode_properties(Properties(reply_to=text)),
    ):
        with pytest.raises(EncodeError, match=r"routing_key|reply_to"):
            write()


@pytest.mark.parametrize(
    ("field", "value"), [("priority", 256), ("priority", -1), ("delivery_mode", 300), ("timestamp", -1)]
)
def test_an_out_of_range_number_is_refused_by_field_name(field, value):
    with pytest.raises(EncodeError, match=field):
        encode_properties(Properties(**{field: value}))


@pytest.mark.parametrize(
    ("encode", "names"),
    [
        (methods.queue_declare, ["q"]),
        (methods.queue_bind, ["q", "e", "key"]),
        (methods.exchange_declare, ["e", "topic"]),
        (methods.exchange_bind, ["e", "f", "key"]),
        (methods.basic_consume, ["q", "tag"]),
    ],
)
def test_arguments_are_encoded_as_headers_are(encode, names):
    arguments = {"float": 0.1, "large": 1 << 40, "negative": -(1 << 31), "bytes": b"\xff", "tuple": (1, None)}
    plain, given = FrameParser().feed(encode(1, *names) + encode(1, *names, arguments=arguments))
    assert given.args == plain.args[:-4] + encode_table(arguments)


def test_an_unencodable_table_value_is_refused_with_its_path():
    with pytest.raises(EncodeError, match=r"arguments\['x-thing'\]: AMQP cannot encode a value of type set"):
        methods.queue_declare(1, "q", arguments={"x-thing": {1}})
    with pytest.raises(EncodeError, match=r"arguments\['x'\]\['y'\]: .* 64 bits"):
        methods.queue_declare(1, "q", arguments={"x": {"y": 1 << 64}})


@pytest.mark.parametrize(
    "header",
    [
        bytes(14),
        bytes.fromhex("003c0000") + bytes(8) + b"\x00\x01",
        bytes.fromhex("003c0000") + bytes(8) + b"\x80\x00",
        bytes.fromhex("003c0000") + bytes(8) + b"\x80\x00\x05abc",
        bytes.fromhex("003c0000") + bytes(8) + b"\x00\x40\x00\x00",
        bytes.fromhex("003c0000") + bytes(8) + b"\x00\x00x",
        b"",
    ],
)
def test_a_malformed_content_header_is_refused(header):
    with pytest.raises(ProtocolError):
        decode_properties(header)


# --------------------------------------------------------------------------------------------------------- replies


def said(class_id, method_id, args=b"", channel=1):
    (event,) = FrameParser().feed(methods.method_frame(channel, class_id, method_id, args))
    assert isinstance(event, Method)
    return read_method(event)


COUNT = (3).to_bytes(4, "big")
PLAIN = (5).to_bytes(4, "big") + b"PLAIN"


@pytest.mark.parametrize(
    ("ids", "args", "expected"),
    [
        ((10, 10), b"\x00\x09" + bytes(4) + PLAIN + PLAIN, spec.Connection.Start(0, 9, {}, b"PLAIN", b"PLAIN")),
        ((10, 30), b"\x07\xff\x00\x02\x00\x00\x00\x3c", spec.Connection.Tune(2047, 131072, 60)),
        ((10, 50), b"\x01\x40\x02no\x00\x00\x00\x00", spec.Connection.Close(320, "no", 0, 0)),
        ((10, 60), b"\x06memory", spec.Connection.Blocked("memory")),
        ((10, 71), b"", spec.Connection.UpdateSecretOk()),
        ((20, 40), b"\x01\x94\x02no\x00\x32\x00\x0a", spec.Channel.Close(404, "no", 50, 10)),
        ((50, 11), b"\x01q" + COUNT + COUNT, spec.Queue.DeclareOk("q", 3, 3)),
        ((50, 31), COUNT, spec.Queue.PurgeOk(3)),
        ((50, 41), COUNT, spec.Queue.DeleteOk(3)),
        ((60, 30), b"\x01c\x01", spec.Basic.Cancel("c", nowait=True)),
        ((60, 72), b"\x00", spec.Basic.GetEmpty()),
        ((50, 21), b"", spec.Queue.BindOk()),
        ((99, 99), b"what is this", None),
    ],
)
def test_server_methods_are_decoded_into_typed_replies(ids, args, expected):
    reply = said(*ids, args)
    assert type(reply) is type(expected)
    assert reply == expected


def test_a_reply_text_that_is_cut_within_a_character_is_still_text():
    close = said(20, 40, b"\x01\x94\x03" + "éé".encode()[:3] + bytes(4))
    assert as_text(close.reply_text) == "é\N{REPLACEMENT CHARACTER}"


@pytest.mark.parametrize(
    ("kind", "args"),
    [
        ((10, 30), b"\x00"),
        ((50, 11), b"\x05q"),
        ((10, 10), b"\x00\x09" + b"\x00\x00\x00\x09" + b"\x01aS"),
        ((20, 40), b""),
        ((60, 21), b""),
    ],
)
def test_arguments_that_are_cut_short_are_refused(kind, args):
    with pytest.raises(ProtocolError):
        said(*kind, args)


def test_only_a_content_header_may_exceed_frame_max_up_to_its_own_limit():
    def feed(kind, size):
        parser = FrameParser(FRAME_MAX)
        parser.header_bytes_max = 2 * FRAME_MAX
        return parser.feed(frame(kind, b"", size=size))

    assert feed(2, 2 * FRAME_MAX) == []
    for kind, size in ((1, FRAME_MAX), (3, FRAME_MAX), (2, 2 * FRAME_MAX + 1)):
        with pytest.raises(ProtocolError, match="exceeds the negotiated maximum"):
            feed(kind, size)

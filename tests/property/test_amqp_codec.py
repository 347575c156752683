"""What holds of AMQP's bytes for all that may be said, however it is cut, and for all bytes that somebody may send."""

from __future__ import annotations

from datetime import datetime, timezone
from decimal import Decimal
from itertools import pairwise

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import astuple, replace

from celeriac.adapters.amqp.codec.errors import ProtocolError
from celeriac.adapters.amqp.codec.fields import decode_table, encode_table
from celeriac.adapters.amqp.codec.frames import (
    BasicReturn,
    Deliver,
    FrameParser,
    GetOk,
    HeartbeatFrame,
    Method,
    PublisherConfirm,
)
from celeriac.adapters.amqp.codec.properties import Properties, decode_properties, encode_properties
from celeriac.adapters.amqp.codec.publishing import publish_frames
from celeriac.adapters.amqp.codec.replies import read_method
from support.proof_size import examples

pytestmark = pytest.mark.slow

FRAME_MAX = 256
BODIES_MAX = 4096

short = st.text(alphabet=st.characters(exclude_categories=["Cs"]), max_size=15)
numbers = st.integers(0, (1 << 64) - 1)
moments = st.datetimes(datetime(1970, 1, 1), datetime(9999, 1, 1)).map(  # noqa: DTZ001 - made aware below
    lambda moment: moment.replace(microsecond=0, tzinfo=timezone.utc)
)
decimals = st.builds(
    lambda number, scale: Decimal(number).scaleb(-scale), st.integers(-(10**8), 10**8), st.integers(0, 20)
)
scalars = (
    st.none()
    | st.booleans()
    | st.integers(-(1 << 63), (1 << 63) - 1)
    | st.floats(allow_nan=False)
    | short
    | st.binary(max_size=20)
    | moments
    | decimals
)
values = st.recursive(
    scalars, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(short, inner, max_size=4), max_leaves=20
)
tables = st.dictionaries(short, values, max_size=6)
properties = st.builds(
    Properties,
    content_type=short,
    content_encoding=short,
    headers=st.just(b"") | tables.map(encode_table),
    delivery_mode=st.none() | st.integers(0, 255),
    priority=st.none() | st.integers(0, 255),
    correlation_id=short,
    reply_to=short,
    expiration=short,
    message_id=short,
    timestamp=st.none() | numbers,
    type=short,
    user_id=short,
    app_id=short,
    cluster_id=short,
)


def outcome_of(read, *args):
    """What `read` returns, or None after a refusal with a reason."""
    try:
        return read(*args)
    except ProtocolError as exc:
        if not str(exc):
            raise AssertionError("refused without a reason") from exc
        return None


# --------------------------------------------------------------------------------------------------------- tables


@settings(max_examples=examples(200))
@given(tables)
def test_a_table_comes_back_as_it_was(table):
    data = encode_table(table)
    assert decode_table(data) == (table, len(data))
    assert decode_table(b"--" + data + b"--", 2) == (table, len(data) + 2)


@settings(max_examples=examples(200))
@given(st.binary(max_size=80) | st.binary(max_size=80).map(lambda data: len(data).to_bytes(4, "big") + data))
@example(b"\x00\x00\x00\x06\x01aF\xff\xff\xff\xff")
@example(b"\x00\x00\x00\x02\x05a")
@example(b"\x00\x00\x00\x04\x01aA\x00")
@example(b"\x00\x00\x00\x06\x00S\xff\xff\xff\xff")
def test_arbitrary_bytes_are_a_table_or_refused(data):
    found = outcome_of(decode_table, data)
    if found is not None:
        table, end = found
        assert end <= len(data)
        assert isinstance(table, dict)


@given(tables.map(encode_table), st.data())
def test_a_table_with_a_wrong_byte_is_a_table_or_refused(data, chance):
    place = chance.draw(st.integers(0, len(data) - 1))
    outcome_of(decode_table, data[:place] + bytes((chance.draw(st.integers(0, 255)),)) + data[place + 1 :])
    outcome_of(decode_table, data[:place])


@pytest.mark.parametrize("kind", [b"F", b"A"])
def test_a_table_that_is_nested_without_end_is_refused(kind):
    data = b""
    for _ in range(100_000 // 6):
        inner = (b"\x00" if kind == b"F" else b"") + kind + len(data).to_bytes(4, "big") + data
        data = inner if len(inner) < 60_000 else data
    with pytest.raises(ProtocolError, match="nested"):
        decode_table((len(data) + 6).to_bytes(4, "big") + b"\x00" + kind + len(data).to_bytes(4, "big") + data)


# ------------------------------------------------------------------------------------------------------ properties


@settings(max_examples=examples(200))
@given(properties, numbers)
def test_properties_come_back_as_they_were(sent, size):
    header = bytes.fromhex("003c0000") + size.to_bytes(8, "big") + encode_properties(sent)
    assert decode_properties(header) == (size, sent)


@settings(max_examples=examples(200))
@given(st.binary(max_size=80) | st.binary(max_size=80).map(lambda data: bytes.fromhex("003c0000") + bytes(8) + data))
def test_arbitrary_bytes_are_a_content_header_or_refused(data):
    found = outcome_of(decode_properties, data)
    if found is not None:
        outcome_of(found[1].table)
        assert decode_properties(data[:12] + encode_properties(found[1]))[0] == found[0]


@settings(max_examples=examples(200))
@given(st.integers(0, 100), st.integers(0, 130), st.binary(max_size=60))
@pytest.mark.parametrize("class_id", [10, 20, 40, 50, 60, 85])
def test_arbitrary_arguments_of_a_method_are_read_or_refused(class_id, channel, method_id, args):
    outcome_of(read_method, Method(channel, class_id, method_id, args))


# ---------------------------------------------------------------------------------------------------------- frames


def frame(kind, channel, payload):
    return bytes((kind,)) + channel.to_bytes(2, "big") + len(payload).to_bytes(4, "big") + payload + b"\xce"


def text(value):
    data = value.encode()
    return bytes((len(data),)) + data


def content(begin, event, cuts):
    """The frames of a message: its method, its header, its body cut at these places; and the event they make."""
    channel, header, body = event.channel, event.header, event.body
    header = header[:4] + len(body).to_bytes(8, "big") + header[12:]
    places = sorted({0, len(body), *(cut for cut in cuts if cut < len(body)), *range(0, len(body), FRAME_MAX - 8)})
    pieces = [body[start:end] for start, end in pairwise(places)]
    frames = [frame(1, channel, begin), frame(2, channel, header), *(frame(3, channel, piece) for piece in pieces)]
    return frames, replace(event, header=header) if isinstance(event, Deliver) else event._replace(header=header)


headers = st.binary(max_size=40).map(lambda end: bytes.fromhex("003c0000") + bytes(8) + end + bytes(2))
bodies = st.binary(max_size=30) | st.integers(0, 900).map(bytes)
cuts = st.lists(st.integers(1, 900), max_size=3)
channels = st.integers(1, 3)


@st.composite
def delivers(draw):
    event = Deliver(
        draw(channels),
        draw(short),
        draw(numbers),
        draw(st.booleans()),
        draw(short),
        draw(short),
        draw(headers),
        draw(bodies),
    )
    _, tag, number, again, exchange, key, _, _ = astuple(event)
    begin = (
        bytes.fromhex("003c003c") + text(tag) + number.to_bytes(8, "big") + bytes((again,)) + text(exchange) + text(key)
    )
    return content(begin, event, draw(cuts))


@st.composite
def gots(draw):
    event = GetOk(
        draw(channels),
        draw(numbers),
        draw(st.booleans()),
        draw(short),
        draw(short),
        draw(st.integers(0, (1 << 32) - 1)),
        draw(headers),
        draw(bodies),
    )
    _, number, again, exchange, key, left, _, _ = event
    begin = bytes.fromhex("003c0047") + number.to_bytes(8, "big") + bytes((again,)) + text(exchange) + text(key)
    return content(begin + left.to_bytes(4, "big"), event, draw(cuts))


@st.composite
def returneds(draw):
    event = BasicReturn(
        draw(channels), draw(st.integers(0, 999)), draw(short), draw(short), draw(short), draw(headers), draw(bodies)
    )
    _, code, why, exchange, key, _, _ = event
    begin = bytes.fromhex("003c0032") + code.to_bytes(2, "big") + text(why) + text(exchange) + text(key)
    return content(begin, event, draw(cuts))


@st.composite
def confirms(draw):
    event = PublisherConfirm(draw(channels), draw(numbers), draw(st.booleans()), draw(st.booleans()))
    method = bytes.fromhex("003c0050" if event.ok else "003c0078")
    payload = method + event.tag.to_bytes(8, "big") + bytes((event.multiple,))
    return [frame(1, event.channel, payload)], event


@st.composite
def others(draw):
    class_id, method_id = draw(
        st.tuples(st.integers(0, 65535), st.integers(0, 65535)).filter(lambda kind: kind[0] != 60)
    )
    event = Method(draw(channels), class_id, method_id, draw(st.binary(max_size=30)))
    return [frame(1, event.channel, class_id.to_bytes(2, "big") + method_id.to_bytes(2, "big") + event.args)], event


beats = st.just(([frame(8, 0, b"")], HeartbeatFrame()))
said = delivers() | delivers() | gots() | returneds() | confirms() | others() | beats


@st.composite
def streams(draw):
    """Bytes as a server may send them, with what different channels say mixed; and the events in order of their ends."""
    lines = {}
    for frames, event in draw(st.lists(said, max_size=8)):
        for one in frames:
            lines.setdefault(event.channel, []).append((one, event if one is frames[-1] else None))
    whole, events = [], []
    while lines:
        channel = draw(st.sampled_from(sorted(lines)))
        one, event = lines[channel].pop(0)
        whole.append(one)
        if event is not None:
            events.append(event)
        if not lines[channel]:
            del lines[channel]
    return b"".join(whole), events


def cut(data, places):
    edges = sorted({0, len(data), *(place % (len(data) + 1) for place in places)})
    return [data[start:end] for start, end in pairwise(edges)]


def fed(pieces):
    """The events that these bytes make, and whether there was a mistake in them."""
    parser, events = FrameParser(FRAME_MAX, BODIES_MAX), []
    for piece in pieces:
        found = outcome_of(parser.feed, piece)
        if found is None:
            with pytest.raises(ProtocolError):
                parser.feed(b"")
            return events, True
        events += found
        assert sum(map(len, parser._pieces)) < FRAME_MAX
        assert parser._buffered_bytes <= BODIES_MAX
        assert parser._buffered_bytes == sum(len(chunk) for one in parser._partial.values() for chunk in one.chunks)
    return events, False


places = st.lists(st.integers(0, 10_000), max_size=12)


@settings(max_examples=examples(200))
@given(streams(), places)
def test_a_stream_gives_the_same_events_however_it_is_split(stream, cuts):
    data, events = stream
    assert fed([data]) == (events, False)
    assert fed(cut(data, cuts)) == (events, False)


@given(streams())
def test_a_stream_may_come_byte_by_byte(stream):
    data, events = stream
    assert fed([data[at : at + 1] for at in range(len(data))]) == (events, False)


@settings(max_examples=examples(200))
@given(streams(), places, st.lists(st.tuples(st.integers(0, 10_000), st.integers(0, 255)), min_size=1, max_size=3))
def test_a_corrupt_stream_gives_the_same_events_or_error_however_it_is_split(stream, cuts, wrong):
    data = bytearray(stream[0] or b"\x00")
    for place, value in wrong:
        data[place % len(data)] = value
    one_by_one, refused = fed([bytes(data[at : at + 1]) for at in range(len(data))])
    for pieces in ([bytes(data)], cut(bytes(data), cuts)):
        events, also = fed(pieces)
        assert also == refused
        assert events == one_by_one[: len(events)]  # what the last bytes brought before the mistake is lost
        assert refused or events == one_by_one


@settings(max_examples=examples(200))
@given(st.lists(st.binary(max_size=60), max_size=5))
@example([b"AMQP\x00\x00\x09\x01"])
@example([b"HTTP/1.1 400 Bad Request\r\n\r\n"])
@example([b"\x01\x00\x01\xff\xff\xff\xff\x00"])
def test_arbitrary_bytes_give_events_or_a_refusal(pieces):
    fed(pieces)


@given(properties, st.binary(max_size=900), st.integers(1, 65535), short, short)
def test_published_frames_parse_back_to_the_same_message(sent, body, channel, exchange, key):
    ends = encode_properties(sent)
    frame_max = max(FRAME_MAX, len(ends) + 20)
    data = publish_frames(channel, exchange, key, ends, body, frame_max)
    # A server hears basic.publish where a client hears basic.deliver: the same, with a tag in place of a ticket.
    begin = 11 + 2 + len(text(exchange) + text(key)) + 1
    heard = bytes.fromhex("003c003c00") + bytes(9) + text(exchange) + text(key)
    found = FrameParser(frame_max).feed(frame(1, channel, heard) + data[begin + 1 :])
    header = bytes.fromhex("003c0000") + len(body).to_bytes(8, "big") + ends
    assert found == [Deliver(channel, "", 0, False, exchange, key, header, body)]

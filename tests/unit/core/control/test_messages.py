"""Requests and replies on their way."""

from __future__ import annotations

import base64
import json
import math
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from celeriac._core.control.messages import (
    REQUEST_BYTES_MAX,
    MalformedMessage,
    Reply,
    Request,
    decode_reply,
    decode_request,
    encode_reply,
    encode_request,
    reply_topic,
)
from celeriac._core.wire.serialization.serializers import SERIALIZERS
from support.paths import VECTORS

NEEDS_REGEX = pytest.mark.cpython("only CPython installs regex")
TO = reply_topic("somebody")


texts = st.text(st.characters(exclude_categories=("Cs",)), max_size=20)
keys = st.text(st.characters(exclude_categories=("Cs", "Cc"), exclude_characters="/"), min_size=1, max_size=20)
requests = st.builds(
    Request,
    command=texts,
    arguments=st.dictionaries(texts, st.none() | st.booleans() | texts | st.lists(texts, max_size=3), max_size=3),
    destination=st.none() | st.lists(texts, max_size=3).map(tuple),
    pattern=st.none(),
    reply_to=st.just(""),
    expires_at=st.none() | st.floats(1, 4e9),
    clock=st.integers(0, 1 << 40),
)


@pytest.mark.slow
@given(requests, st.none() | texts, st.none() | keys, texts)
def test_a_request_survives_a_round_trip(request: Request, pattern: str | None, key: str | None, ticket: str):
    if pattern is not None:
        request = replace(request, pattern=pattern, matcher="glob")
    if key is not None:
        request = replace(request, reply_to=reply_topic(key), ticket=ticket)
    assert decode_request(encode_request(request)) == request


@pytest.mark.parametrize("expires", [10**400, -(10**400), float("inf"), float("nan"), 1e19])
def test_a_request_with_an_invalid_expiry_is_malformed(expires: float):
    body = base64.b64encode(b'{"method": "ping"}').decode()
    word = {"body": body, "headers": {"expires": expires}, "properties": {"body_encoding": "base64"}}
    with pytest.raises(MalformedMessage, match="expires"):
        decode_request(json.dumps(word).encode())


def test_without_regex_only_its_matcher_is_refused(monkeypatch):
    monkeypatch.setitem(sys.modules, "regex", None)
    assert Request("ping", pattern="w*").concerns("w1@h")
    with pytest.raises(MalformedMessage, match=r"needs the regex package.*pip install.* regex"):
        Request("ping", pattern="w.*", matcher="pcre").concerns("w1@h")


@NEEDS_REGEX
def test_a_pattern_that_matches_too_slowly_is_refused(monkeypatch):
    monkeypatch.setattr("celeriac._core.wire.patterns.TIMEOUT_S", 0)
    asked = Request("ping", pattern="celery@.*", matcher="pcre")
    with pytest.raises(MalformedMessage, match="too long"):
        asked.concerns("celery@some.host.example.com")


@pytest.mark.slow
@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_only_malformed_message(data: bytes):
    for decode in (decode_request, decode_reply):
        try:
            decode(data)
        except MalformedMessage:
            continue


def word(body: Any, headers: Any = None, serializer: str = "json") -> bytes:
    """What any sender may write."""
    written = SERIALIZERS[serializer]
    return msgspec.json.encode(
        {
            "body": base64.b64encode(written.dumps(body)).decode(),
            "content-type": written.content_type,
            "content-encoding": written.content_encoding,
            "headers": headers or {},
            "properties": {"body_encoding": "base64", "delivery_info": {"exchange": "", "routing_key": ""}},
        }
    )


PING: dict[str, Any] = {"method": "ping", "arguments": {}}


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"[]",
        b"{}",
        word([]),
        word({}),
        word({"method": 1}),
        word({"method": "ping", "arguments": []}),
        word({**PING, "destination": "w1@h"}),
        word({**PING, "reply_to": "control"}),
        word({**PING, "reply_to": {"exchange": "celery.pidbox", "routing_key": "x"}}),
        word({**PING, "reply_to": {"exchange": "reply.celery.pidbox", "routing_key": ""}}),
        word({**PING, "reply_to": {"exchange": "reply.celery.pidbox", "routing_key": "x" * 300}}),
        word(PING, {"expires": "soon"}),
        word({**PING, "pattern": "*" * 300, "matcher": "glob"}),
        word({**PING, "pattern": "*", "matcher": "pcre"}),
        word({**PING, "pattern": "*", "matcher": "magic"}),
        word({"method": "x" * REQUEST_BYTES_MAX}),
        word(PING, serializer="pickle"),
        b"[" * 100_000,
        b"\xff\xfe",
    ],
)
def test_a_malformed_request_is_refused_with_a_reason(data: bytes):
    with pytest.raises(MalformedMessage, match=r"."):
        decode_request(data)


def test_a_request_is_read_in_every_serializer_that_is_accepted():
    for name in ("json", "pickle", "msgpack", "yaml"):
        assert decode_request(word(PING, serializer=name), frozenset({name})) == Request("ping")


def test_fields_that_a_later_version_adds_do_no_harm():
    assert decode_request(word({**PING, "colour": "red"}, {"shape": "round"})) == Request("ping")


@pytest.mark.parametrize(
    ("request_", "node", "meant"),
    [
        (Request("ping"), "w1@h", True),
        (Request("ping", destination=("w1@h", "w2@h")), "w1@h", True),
        (Request("ping", destination=("w2@h",)), "w1@h", False),
        (Request("ping", destination=()), "w1@h", False),
        (Request("ping", pattern="w*@h"), "w1@h", True),
        (Request("ping", pattern="w?"), "w1@h", False),
        pytest.param(Request("ping", pattern="^w[0-9]+@", matcher="pcre"), "w1@h", True, marks=NEEDS_REGEX),
        pytest.param(Request("ping", pattern="1@", matcher="pcre"), "w1@h", False, marks=NEEDS_REGEX),
        (Request("ping", destination=("w1@h",), pattern="x"), "w1@h", True),
    ],
)
def test_a_request_matches_the_nodes_that_it_addresses(request_: Request, node: str, meant: bool):
    assert request_.concerns(node) is meant


def test_a_request_is_late_shortly_after_its_expiry_and_never_without_one():
    assert not Request("ping").is_late(math.inf)
    request = Request("ping", expires_at=1000.0)
    assert not request.is_late(1001.0)
    assert request.is_late(1003.0)


@pytest.mark.parametrize("answer", [None, {"ok": "pong"}, [1, "ä", {"deep": [None]}], {"number": 1.5}])
def test_a_reply_survives_a_round_trip(answer: Any):
    reply = Reply("ticket", "w1@h", answer, 7)
    assert decode_reply(encode_reply(reply, TO)) == reply


def test_values_that_json_cannot_encode_are_sent_as_text():
    data = encode_reply(Reply("t", "n", {"path": Path("/x"), "kind": int, "function": len}), TO)
    assert "built-in function len" in decode_reply(data).answer["function"]


def cases() -> list[str]:
    return sorted(path.name for path in VECTORS.glob("control-*.redis.json"))


@pytest.mark.parametrize("case", cases())
def test_captured_celery_control_messages_are_decoded_and_encoded_the_same(case: str):
    vector = json.loads((VECTORS / case).read_text())
    for raw, decoded in zip(vector["raw"]["requests"], vector["decoded"]["requests"], strict=True):
        request = decode_request(raw["value"]["text"].encode())
        assert without_tag(encode_request(request)) == without_tag(raw["value"]["text"])
        body = decoded["body"]
        assert (request.command, request.arguments) == (body["method"], body["arguments"])
        assert bool(request.reply_to) == ("reply_to" in body)
        assert request.clock == decoded["envelope"]["headers"]["clock"]
    replies = zip(vector["raw"].get("replies", ()), vector["decoded"].get("replies", ()), strict=True)
    for raw, decoded in replies:
        reply = decode_reply(raw["value"]["text"].encode())
        assert {reply.node: reply.answer} == decoded["body"]
        info = decoded["envelope"]["properties"]["delivery_info"]
        written = encode_reply(reply, f"{info['exchange']}/{info['routing_key']}")
        assert without_tag(written) == without_tag(raw["value"]["text"])


def without_tag(data: str | bytes) -> Any:
    """The envelope with its body read: tags are chosen by chance."""
    envelope = json.loads(data)
    envelope["body"] = json.loads(base64.b64decode(envelope["body"]))
    assert len(envelope["properties"].pop("delivery_tag")) == 36
    return envelope

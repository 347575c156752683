"""Envelopes captured from real Celery on Redis: read as they were meant, and written so that Celery reads them."""

from __future__ import annotations

import base64
import json

import pytest

from celeriac._core.model.times.iso import parse_iso
from celeriac._core.wire import protocol2
from celeriac._core.wire.broadcast import decode_broadcast_envelope, encode_broadcast_envelope
from celeriac._core.wire.envelope import MARK, decode_envelope, encode_envelope, list_level
from celeriac._core.wire.headers import aware
from support import vectors
from support.paths import VECTORS

pytestmark = pytest.mark.slow

ACCEPT = frozenset({"json", "yaml", "msgpack", "pickle"})
SEP = "\x06\x16"
STEPS = (0, 3, 6, 9)


def pushed():
    """(name of the vector, list, envelope) of everything that was pushed onto a queue."""
    for path in sorted(VECTORS.glob("*.redis.json")):
        raw = vectors.load(path.name)["raw"]
        for message in raw.get("messages", ()):
            if message["command"] in {"LPUSH", "RPUSH"}:
                yield path.name, message["key"].partition(SEP)[0], vectors.raw_bytes(message["value"])


PUSHED = list(pushed())
CASES = [pytest.param(*case, id=f"{case[0]}-{number}") for number, case in enumerate(PUSHED)]
CELERYS = [case for case in CASES if not case.values[0].startswith("foreign")]


@pytest.mark.parametrize(("name", "queue", "raw"), CASES)
def test_a_captured_envelope_is_decoded_correctly(name, queue, raw):
    told = json.loads(raw)
    sent, info = told["properties"], told["properties"].get("delivery_info") or {}
    headers = told.get("headers") or {}
    message, attempts, crashes, history, exchange, key = decode_envelope(raw, queue)
    assert json.loads(message.headers) == headers
    base64ed = sent.get("body_encoding") == "base64"
    assert message.body == (base64.b64decode(told["body"]) if base64ed else told["body"].encode())
    assert (message.content_type, message.content_encoding) == (told["content-type"], told["content-encoding"])
    assert (message.queue, message.reply_to) == (queue, sent.get("reply_to") or "")
    assert (exchange, key) == (info.get("exchange", ""), info.get("routing_key", queue))
    number = sent.get("priority", info.get("priority", 0)) or 0
    assert (message.priority or 0) == min(max(number, 0), 9)
    restored = info.get("redelivered", False)
    assert (attempts, crashes, bool(history)) == (int(restored), 0, restored)
    request = protocol2.decode_request(message, ACCEPT) if "serializer-" not in name else None
    if request is not None:
        assert (message.id, message.task) == (request.id, request.task)
        assert message.eta_at == (None if request.eta is None else aware(request.eta).timestamp())


@pytest.mark.parametrize(("name", "queue", "raw"), CASES)
def test_a_republished_captured_message_is_unchanged(name, queue, raw):
    message = decode_envelope(raw, queue).message
    again = encode_envelope(message, tag="a-1")
    assert again.startswith(MARK)
    assert decode_envelope(again, queue).message == message


@pytest.mark.parametrize(("name", "queue", "raw"), CELERYS)
def test_an_encoded_envelope_matches_the_one_that_celery_wrote(name, queue, raw):
    told = json.loads(raw)
    message = decode_envelope(raw, queue).message
    ours = json.loads(encode_envelope(message, tag="a-1"))
    # What a broker decides, and what older senders and other settings write in a way of their own.
    assert ours.pop("celeriac") == [1, message.eta_at, 0, 0, 0]
    if not message.headers.startswith(b'{"lang"'):
        assert ours["properties"].pop("celeriac_task") == message.task, "headers of protocol 1 do not say it"
    assert list(ours) == list(told)
    told["properties"]["delivery_tag"] = "a-1"
    info = told["properties"]["delivery_info"]
    routing_key = info["routing_key"] if info["exchange"] else queue
    told["properties"]["delivery_info"] = {"exchange": info["exchange"] or "", "routing_key": routing_key}
    told["properties"]["priority"] = min(told["properties"]["priority"], 9)
    if told["properties"]["body_encoding"] != "base64":
        told["body"] = base64.b64encode(told["body"].encode()).decode()
        told["properties"]["body_encoding"] = "base64"
    assert ours == {**told, "headers": told.get("headers") or {}}


@pytest.mark.parametrize(("name", "queue", "raw"), CELERYS)
def test_a_message_of_ours_that_celery_restored_is_read_with_its_counts_kept(name, queue, raw):
    message = decode_envelope(raw, queue).message
    ours = json.loads(encode_envelope(message, tag="a-1").replace(b", 0, 0, 0]", b", 2, 1, 1]", 1))
    ours["headers"]["redelivered"] = ours["properties"]["delivery_info"]["redelivered"] = True
    back = decode_envelope(json.dumps(ours).encode(), queue)
    assert back[1:4] == (2, 1, True)
    assert json.loads(back.message.headers) == {**json.loads(message.headers), "redelivered": True}
    for field in ("id", "task", "body", "priority", "eta_at", "reply_to"):
        assert getattr(back.message, field) == getattr(message, field)
    assert json.loads(back.message.properties or b"{}") == json.loads(message.properties or b"{}")


def test_the_captures_include_every_message_family():
    assert len(PUSHED) > 150
    families = {name.split("-")[0].split(".")[0] for name, _, _ in PUSHED}
    assert families >= {
        "body",
        "chain",
        "chord",
        "chunks",
        "compression",
        "foreign",
        "global",
        "group",
        "immutable",
        "link",
        "map",
        "proto1",
        "result",
        "serializer",
        "stamped",
        "starmap",
        "task",
        "topic",
        "worker",
    }


# ---------------------------------------------------------------- what other releases and restores leave behind


def test_a_captured_unacked_entry_contains_a_readable_envelope():
    entries = vectors.load("redis-unacked.redis.json")["raw"]["keys"]["unacked"]["value"]
    assert entries
    for tag, value in entries.items():
        envelope, exchange, key = json.loads(value["text"])
        found = decode_envelope(json.dumps(envelope).encode(), key)
        assert (found.exchange, found.routing_key) == (exchange, key)
        assert envelope["properties"]["delivery_tag"] == tag
        eta = envelope["headers"]["eta"]
        assert found.message.eta_at == (aware(parse_iso(eta)).timestamp() if eta else None)


@pytest.mark.parametrize("name", ["redis-shutdown-restore", "redis-visibility-restore"])
def test_a_restored_envelope_counts_as_delivered_before(name):
    seen = 0
    for step in vectors.load(f"{name}.redis.json")["raw"]["dialogue"]:
        command = step.get(">", [""])
        if command[0] in {"RPUSH", "LPUSH"} and "redelivered" in command[2]:
            found = decode_envelope(command[2].encode(), command[1])
            assert (found.attempts, found.crashes) == (1, 0)
            assert protocol2.decode_head(found.message).id == found.message.id
            assert "redelivered" not in protocol2.decode_request(found.message).headers
            seen += 1
    assert seen


@pytest.mark.parametrize("name", vectors.names("version"))
def test_envelopes_of_older_releases_are_read(name):
    told = vectors.load(name)["raw"]["redis_message"]
    message = decode_envelope(vectors.raw_bytes(told["value"]), told["key"]).message
    assert protocol2.decode_request(message).id == message.id


# ---------------------------------------------------------------- places


@pytest.mark.parametrize("name", [name for name in vectors.names("task") if "priority" in name and "redis" in name])
def test_a_priority_stands_in_the_list_in_which_celery_puts_it(name):
    described = vectors.load(name)
    options = (described.get("settings") or {}).get("broker_transport_options", {})
    for raw in described["raw"]["messages"]:
        queue, _, step = raw["key"].partition(options.get("sep", SEP))
        priority = decode_envelope(vectors.raw_bytes(raw["value"]), queue).message.priority
        assert list_level(priority, options.get("priority_steps", STEPS)) == int(step or 0)


# ---------------------------------------------------------------- letters


def letters():
    for name in vectors.names("control", "event", "mingle"):
        raw = vectors.load(name)["raw"]
        if ".redis." in name:
            for message in [one for kind in ("messages", "requests", "replies") for one in raw.get(kind, ())]:
                yield pytest.param(vectors.raw_bytes(message["value"]), id=name)


@pytest.mark.parametrize("raw", [*letters()])
def test_a_captured_broadcast_message_is_read_and_written_byte_for_byte(raw):
    letter, told = decode_broadcast_envelope(raw), json.loads(raw)
    assert (letter.body, dict(letter.headers)) == (json.loads(base64.b64decode(told["body"])), told["headers"])
    sent = told["properties"]
    again = encode_broadcast_envelope(
        letter.body,
        letter.headers,
        exchange=letter.exchange,
        routing_key=letter.routing_key,
        tag=sent["delivery_tag"],
        persistent=sent["delivery_mode"] == 2,
    )
    assert again == raw

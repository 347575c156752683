"""Messages and records captured from Celery, converted to model values without an adapter."""

from __future__ import annotations

import base64
import json

from celeriac._core.model.message import Message
from celeriac._core.wire.envelope import decode_envelope
from support.paths import VECTORS

NOT_COVERED = {
    "sequence (on Redis), flower, redis (dialogues of claims and replies)": "they are spoken live, in tests/interop",
    "broadcast, topic-exchange-unbound": "Celery sends nothing there",
    "sqs, broker": "the layout of another broker belongs to its adapter",
    "backend": "the layout of another backend belongs to its adapter",
    "oddities": "what goes wrong in a broker or a worker, not in a message",
    "serializer-auth, serializer-raw": "read here only to see them refused: these tests have no certificates, raw bodies hold no arguments",
}
"""Families of vectors that no golden test reads, and why."""


def load(name):
    return json.loads((VECTORS / name).read_text())


def names(*families):
    return sorted(path.name for path in VECTORS.glob("*.json") if path.name.split("-")[0].split(".")[0] in families)


def raw_bytes(raw):
    return raw["text"].encode() if "text" in raw else base64.b64decode(raw["base64"])


def messages_of(vector):
    """(message, decoded headers, decoded body) of each task message of a vector."""
    raws = vector["raw"]["messages"]
    decoded = vector["decoded"]
    if isinstance(decoded, dict):
        decoded = decoded["messages"] if "messages" in decoded else [decoded["message"]]
    return [from_capture(raw, decoded_message) for raw, decoded_message in zip(raws, decoded, strict=True)]


def from_capture(raw, decoded_message):
    if "header_frame_payload" in raw:
        properties = decoded_message["properties"]
        return from_amqp(raw, properties), properties.get("headers") or {}, decoded_message["body"]
    envelope = raw_bytes(raw["value"])
    message = decode_envelope(envelope, raw.get("key", ""))[0]
    return message, json.loads(envelope).get("headers") or {}, decoded_message.get("body")


def from_amqp(raw, properties):
    headers = properties.get("headers") or {}
    return Message(
        id=headers.get("id") or properties.get("correlation_id", ""),
        task=headers.get("task", ""),
        queue=raw["routing_key"],
        headers=json.dumps(headers).encode(),
        body=raw_bytes(raw["body"]),
        content_type=properties["content_type"],
        content_encoding=properties.get("content_encoding", ""),
        priority=properties.get("priority"),
        reply_to=properties.get("reply_to", ""),
    )


def plain(value):
    """Convert a value to the vectors' notation: tuples as lists, bytes as base64."""
    if isinstance(value, bytes):
        return {"bytes_base64": base64.b64encode(value).decode()}
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    return value

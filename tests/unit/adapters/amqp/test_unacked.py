"""The fingerprint that identifies a redelivered message."""

from __future__ import annotations

from collections import deque
from typing import Any

from celeriac.adapters.amqp.consumer.unacked import AmqpConsumer, Fingerprint, QueueFeed, UnackedDelivery
from celeriac.adapters.amqp.messages.marks import NO_MARKS
from celeriac.model.message import Message


def fingerprint_of(headers: bytes) -> Fingerprint:
    sub = AmqpConsumer(QueueFeed("q", deque()), "c1", 1, 0.0)
    lane: Any = None
    return UnackedDelivery(
        1, 1, Message("a", "t", "q", headers, b"[]"), NO_MARKS, b"", lane, 1, sub, False, 0, 0.0
    ).fingerprint


def test_a_message_is_recognized_after_the_server_sorts_its_headers() -> None:
    sent = fingerprint_of(b'{"task":"t","id":"a","retries":0,"timelimit":[null,null]}')
    assert sent == fingerprint_of(b'{"id":"a","retries":0,"task":"t","timelimit":[null,null]}')


def test_a_retry_has_a_different_fingerprint() -> None:
    assert fingerprint_of(b'{"id":"a","retries":0}') != fingerprint_of(b'{"id":"a","retries":1}')

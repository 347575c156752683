"""The fingerprint that identifies a redelivered message."""

from __future__ import annotations

from collections import deque
from typing import Any

import pytest

from celeriac._core.model.message import Message
from celeriac.adapters.amqp.consumer.unacked import AmqpConsumer, Fingerprint, QueueFeed, UnackedDelivery, UnackedTable
from celeriac.adapters.amqp.messages.marks import NO_MARKS


def delivery_of(headers: bytes) -> UnackedDelivery:
    consumer = AmqpConsumer(QueueFeed("q", deque()), "c1", 1)
    inbound: Any = None
    message = Message("a", "t", "q", headers, b"[]")
    return UnackedDelivery(1, message, None, NO_MARKS, b"", inbound, 1, consumer, False, 0.0)


def fingerprint_of(headers: bytes) -> Fingerprint:
    return delivery_of(headers).fingerprint


@pytest.mark.parametrize("note_bytes", [1, 5000])
def test_a_settled_message_is_recognized_after_the_loss_of_a_channel(note_bytes: int) -> None:
    note = b"n" * note_bytes
    table = UnackedTable()
    table.note_done([delivery_of(b'{"retries":0,"note":"%b"}' % note)])
    redelivery = fingerprint_of(b'{"note":"%b","retries":0}' % note)
    assert not table.was_done(redelivery)
    table._expect_redeliveries([])
    assert table.was_done(redelivery)
    assert not table.was_done(fingerprint_of(b'{"note":"%b","retries":1}' % note))


def test_a_message_is_recognized_after_the_server_sorts_its_headers() -> None:
    sent = fingerprint_of(b'{"task":"t","id":"a","retries":0,"timelimit":[null,null]}')
    assert sent == fingerprint_of(b'{"id":"a","retries":0,"task":"t","timelimit":[null,null]}')


def test_a_retry_has_a_different_fingerprint() -> None:
    assert fingerprint_of(b'{"id":"a","retries":0}') != fingerprint_of(b'{"id":"a","retries":1}')

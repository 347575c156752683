"""The fingerprint that identifies a redelivered message."""

from __future__ import annotations

from collections import deque
from typing import Any

from celeriac._core.model.message import Message
from celeriac.adapters.amqp.consumer.unacked import AmqpConsumer, QueueFeed, UnackedDelivery, UnackedTable
from celeriac.adapters.amqp.messages.marks import DeliveryMarks


def delivery_of(copy: str) -> UnackedDelivery:
    consumer = AmqpConsumer(QueueFeed("q", deque()), "c1", 1)
    inbound: Any = None
    message = Message("a", "t", "q", b"{}", b"[]")
    return UnackedDelivery(1, message, None, DeliveryMarks(copy=copy), b"", inbound, 1, consumer, False, 0.0)


def test_a_settled_message_is_recognized_after_the_loss_of_a_channel() -> None:
    table = UnackedTable()
    table.note_done([delivery_of("root:0:")])
    assert not table.was_done(delivery_of("root:0:").fingerprint)
    table._expect_redeliveries()
    assert table.was_done(delivery_of("root:0:").fingerprint)
    assert not table.was_done(delivery_of("other:0:").fingerprint)
    assert not table.was_done(delivery_of("root:1:nonce").fingerprint)


def test_a_message_without_a_copy_id_is_not_taken_for_an_identical_one_that_was_settled() -> None:
    table = UnackedTable()
    table.note_done([delivery_of("")])
    table._expect_redeliveries()
    assert not table.was_done(delivery_of("").fingerprint)

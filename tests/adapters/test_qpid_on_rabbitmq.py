"""The AMQP 1.0 adapter on a second server, which cannot send copies of messages."""

from contextlib import closing
from dataclasses import replace

import pytest

from adapters import harness, test_qpid
from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.message import Depth, Message

ON_RABBITMQ = replace(test_qpid.SYSTEM, server="rabbitmq4")
globals().update(harness.tests_of(ON_RABBITMQ))
globals()["TestBroker"].marks_unseen_redelivered = True


def test_a_queue_that_the_server_does_not_create_is_refused_and_other_claims_stay(tmp_path):
    given = ON_RABBITMQ.fresh(tmp_path)
    # With this form of address, RabbitMQ creates no queue.
    options = {"queue_name_prefix": "/queues/" + given["broker_transport_options"]["queue_name_prefix"]}
    with (
        closing(ON_RABBITMQ.adapter(given)) as creator,
        closing(ON_RABBITMQ.adapter({**given, "broker_transport_options": options})) as broker,
    ):
        creator.open()
        broker.open()
        creator.publish([Message("a", "t", "q", b"{}", b"[]")])
        (held,) = broker.take(["q"], 1, 5)
        late = Message("b", "t", "missing", b"{}", b"[]")
        with pytest.raises(BrokerRejected, match="missing"):
            broker.publish([late])
        with pytest.raises(BrokerRejected, match="missing"):
            broker.take(["missing"], 1, 0)
        assert list(broker.admin.depth(["missing"])) == [Depth("missing")]
        assert not broker.extend([held.receipt], 30)
        creator.publish([late])
        broker.publish([late])
        assert len(broker.take(["missing"], 2, 0)) == 2

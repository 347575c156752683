from contextlib import closing

import pytest

from adapters import harness
from celeriac.model.errors import BrokerRejected
from celeriac.model.message import Depth, Message


def settings(place):
    options = {"queue_name_prefix": f"{place.name}."}
    return {"broker_url": f"qpid://guest:guest@127.0.0.1:{place.port}", "broker_transport_options": options}


SYSTEM = harness.System(
    "Qpid (AMQP 1.0)",
    "broker",
    settings,
    server="rabbitmq4",
    driver="proton",
    tested_on="another AMQP 1.0 server (RabbitMQ 4.2)",
    no_celery="the driver of Celery's transport needs Python 2",
    skips={"TestBus": "the bus is in the state store, and is tested with the file system broker"},
)
globals().update(harness.tests_of(SYSTEM))
globals()["TestBroker"].marks_unseen_redelivered = True


def test_a_queue_that_the_server_does_not_create_is_refused_and_other_claims_stay(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    # With this form of address, RabbitMQ creates no queue.
    options = {"queue_name_prefix": "/queues/" + given["broker_transport_options"]["queue_name_prefix"]}
    with (
        closing(SYSTEM.adapter(given)) as creator,
        closing(SYSTEM.adapter({**given, "broker_transport_options": options})) as broker,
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

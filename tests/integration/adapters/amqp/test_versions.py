"""Where versions of RabbitMQ differ. `make test-versions` runs this file on each of them."""

from __future__ import annotations

import warnings
from pathlib import Path

import pytest

from celeriac import Celeriac, Queue
from celeriac._core.model.calls.call import Call
from celeriac._core.model.message import Ack, Delivery, Message, Settlement
from celeriac._core.model.stores.entities import Entities
from celeriac._core.wire.protocol2 import decode_head, encode_call
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.exceptions import BrokerRejected
from support.brokers import opened
from support.reruns import never_rerun
from support.servers.rabbit import PATIENT, Rabbit, Vhost
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

JOBS = """
from pathlib import Path

from celeriac import Celeriac, Queue

queues = [Queue("before"), Queue("transient", durable=False), Queue("after")]
app = Celeriac("jobs", broker={url!r}, task_queues=queues)


@app.task
def note(name):
    with Path("noted").open("a") as file:
        file.write(name + "\\n")
"""


def is_version_4(server: Rabbit) -> bool:
    return bool(Vhost(server, "/").filled_in({}))


def message(name: str, priority: str | None = None) -> Message:
    return Message(name, "t", "q", b"{}", b"[]", priority=priority)


def test_a_refused_queue_argument_is_named(rabbit_url: str) -> None:
    """RabbitMQ 3.10 and 4.2 answer x-max-priority on a quorum queue with 406, and create no queue."""
    entities = Entities([Queue("q", queue_arguments={"x-queue-type": "quorum", "x-max-priority": 10})])
    with (
        opened(AmqpBroker(rabbit_url, {**PATIENT, "entities": entities})) as broker,
        pytest.raises(BrokerRejected, match=r"not valid for this queue.*x-max-priority"),
    ):
        broker.publish([message("m")])


def test_a_priority_on_a_quorum_queue_takes_effect_or_warns(rabbit_vhost: Vhost) -> None:
    """Quorum queues have priorities from RabbitMQ 4.0 on (its guide to quorum queues; seen on 4.2.5)."""
    with (
        opened(AmqpBroker(rabbit_vhost.url(), {**PATIENT, "queue_type": "quorum"})) as broker,
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        broker.publish([*(message(f"plain-{number}") for number in range(6)), message("high", "high")])
    order = [queued.properties["correlation_id"] for queued in rabbit_vhost.take("q")]
    advice = [str(warning.message).rpartition(": ")[2] for warning in caught]
    expected = (
        (True, []) if is_version_4(rabbit_vhost.server) else (False, ["quorum queues have them from RabbitMQ 4.0 on"])
    )
    assert (order.index("high") < 3, advice) == expected


@pytest.mark.parametrize(("kind", "count"), [("classic", 10), ("quorum", 2100)])
def test_a_node_gets_its_whole_prefetch_with_the_heads(rabbit_vhost: Vhost, kind: str, count: int) -> None:
    """Quorum queues may sort the headers. Their limit of 2,000 applies only to a consumer without a prefetch count."""
    calls = [
        Call(
            id=f"id{n}",
            task=f"task{n % 3}",
            queue="q",
            args=(n,),
            kwargs={},
            group="g",
            group_index=n,
            headers={"traceparent": f"00-{n}"},
        )
        for n in range(count)
    ]
    messages = [encode_call(call) for call in calls]
    deliveries: list[Delivery] = []
    options = {**PATIENT, "queue_type": kind, "amqp_keep_queues": False}
    with opened(AmqpBroker(rabbit_vhost.url(), options)) as broker:
        broker.publish(messages)
        broker.wakeups.listen(["q"])

        def has_all() -> bool:
            deliveries.extend(broker.take(["q"], count, 0.1))
            return len(deliveries) >= count

        eventually(has_all, 30)
        assert {delivery.head for delivery in deliveries} == set(map(decode_head, messages))
        assert not broker.settle([Settlement(delivery.receipt, Ack()) for delivery in deliveries]).stale


def test_a_queue_with_a_retired_feature_stops_no_other_queue(
    rabbit_server: Rabbit, make_rabbit, tmp_path: Path
) -> None:
    """RabbitMQ 4.3.5 closes the connection (541) that declares a transient queue. 4.2.5 does so with this setting."""
    if not is_version_4(rabbit_server):
        pytest.skip("RabbitMQ 3.10 has retired no feature; make test-versions runs this test on 4.2")
    server = make_rabbit({"deprecated_features.permit.transient_nonexcl_queues": "false"})
    (tmp_path / "jobs.py").write_text(JOBS.format(url=server.url()))
    worker = Worker(tmp_path, "-c", "1")
    try:
        worker.ready()
        with Celeriac("client", broker=server.url(), set_as_current=False) as app:
            app.conf.task_queues = [Queue("before"), Queue("transient", durable=False), Queue("after")]
            with pytest.raises(BrokerRejected, match=r"retired feature.*transient_nonexcl_queues"):
                app.send_task("jobs.note", ["never"], queue="transient")
            for queue in ("before", "after"):
                app.send_task("jobs.note", [queue], queue=queue)
            eventually(lambda: len(lines(tmp_path / "noted")) == 2, 20)
            assert "queue transient cannot be consumed" in worker.output()
            Vhost(server, "/").declare("transient")  # an operator creates it as a durable queue
            app.send_task("jobs.note", ["transient"], queue="transient")
            eventually(lambda: len(lines(tmp_path / "noted")) == 3, 20)
        assert worker.stop() == 0
        with never_rerun():
            assert sorted(lines(tmp_path / "noted")) == ["after", "before", "transient"]
        assert "does not answer" not in worker.output()
    finally:
        worker.kill_all()

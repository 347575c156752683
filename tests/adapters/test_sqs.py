import time
from contextlib import closing

import pytest

from adapters import harness
from celeriac import Celeriac
from celeriac.model.errors import BrokerRejected
from celeriac.model.message import Ack, Message, Release, Settlement
from celeriac.settings.adapters import worker_lease_s
from waiting import eventually


def settings(place):
    options = {"queue_name_prefix": f"{place.name}-", "region": "us-east-1", "is_secure": False, "wait_time_seconds": 1}
    return {"broker_url": f"sqs://key:secret@127.0.0.1:{place.port}", "broker_transport_options": options}


SYSTEM = harness.System(
    "Amazon SQS",
    "broker",
    settings,
    server="moto",
    driver="boto3",
    skips={
        "TestBus": "the bus is in the state store, and is tested with the file system broker",
        "many_delayed_messages": "moto needs more than a second per request on a queue of this length",
    },
)
globals().update(harness.tests_of(SYSTEM))


def opened(given, **options):
    broker = SYSTEM.adapter({**given, "broker_transport_options": given["broker_transport_options"] | options})
    broker.open()
    return closing(broker)


def message(name, queue, **fields):
    return Message(name, "t", queue, b"{}", b"[]", **fields)


@pytest.mark.parametrize(("url", "given", "lease_s"), [("sqs://", None, 30), ("sqs://", 4, 4), ("memory://", None, 6)])
def test_the_default_lease_is_longer_than_on_other_brokers(url, given, lease_s):
    assert worker_lease_s(Celeriac(broker=url, worker_lease_s=given, set_as_current=False).conf) == lease_s


def test_a_fifo_queue_keeps_its_order_and_a_delayed_message_does_not_block_it(tmp_path):
    with opened(SYSTEM.fresh(tmp_path)) as broker:
        due_at = time.time() + 2
        broker.publish([message("late", "q.fifo", eta_at=due_at), *(message(name, "q.fifo") for name in "abc")])
        seen = []
        for verdict in (Release(), Ack(), Ack(), Ack(), Ack()):
            (got,) = eventually(lambda: broker.take(["q.fifo"], 1, 0.1))
            assert got.message.id != "late" or time.time() >= due_at
            seen.append(got.message.id)
            broker.settle([Settlement(got.receipt, verdict)])
        assert "late" in seen
        assert [name for name in seen if name != "late"] in (list("aabc"), list("abc"))


def test_predefined_queues_are_used_under_an_assumed_role_and_others_are_refused(tmp_path, monkeypatch):
    given = SYSTEM.fresh(tmp_path)
    with opened(given) as owner:
        monkeypatch.setenv("AWS_ENDPOINT_URL_STS", owner._endpoint)
        queues, role = {"jobs": {"url": owner._url("real")}}, "arn:aws:iam::123456789012:role/worker"
        with opened(given, predefined_queues=queues, sts_role_arn=role) as broker:
            broker.publish([message("a", "jobs")])
            with pytest.raises(BrokerRejected, match="predefined_queues"):
                broker.publish([message("b", "other")])
            assert any("celeriac-dead" in notice for notice in broker.notices())
        assert [each.message.id for each in owner.take(["real"], 1, 5)] == ["a"]

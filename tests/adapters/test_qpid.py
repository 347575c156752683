from contextlib import closing

import pytest

from adapters import harness
from celeriac._core.model.errors import BrokerRejected
from celeriac._core.model.message import Depth, Message
from support.servers import catalog
from support.waiting import eventually


def settings(place):
    options = {"queue_name_prefix": f"{place.name}."}
    return {"broker_url": f"qpid://guest:guest@127.0.0.1:{place.port}", "broker_transport_options": options}


SYSTEM = harness.System(
    "Qpid (AMQP 1.0)",
    "broker",
    settings,
    server="qpid",
    driver="proton",
    no_celery="the driver of Celery's transport needs Python 2",
    skips={"TestBus": "the bus is in the state store, and is tested with the file system broker"},
)
globals().update(harness.tests_of(SYSTEM))


def test_a_queue_that_the_server_does_not_create_is_refused_and_other_claims_stay(tmp_path):
    given = SYSTEM.fresh(tmp_path)
    queue = given["broker_transport_options"]["queue_name_prefix"]
    with closing(SYSTEM.adapter({"broker_url": given["broker_url"]})) as broker:
        broker.open()
        broker.publish([Message("a", "t", queue, b"{}", b"[]")])
        (held,) = broker.take([queue], 1, 5)
        with pytest.raises(BrokerRejected, match="fixed"):
            broker.publish([Message("b", "t", "fixed", b"{}", b"[]")])
        with pytest.raises(BrokerRejected, match="fixed"):
            broker.take(["fixed"], 1, 0)
        assert list(broker.admin.depth(["fixed"])) == [Depth("fixed")]
        assert not broker.extend([held.receipt], 30)


@pytest.mark.never_rerun
def test_running_waiting_and_delayed_tasks_survive_a_killed_server(tmp_path):
    SYSTEM.require()
    with (
        closing(catalog.Restartable("qpid")) as server,
        harness.staged(tmp_path, **settings(harness.Place(tmp_path, server.port))) as stage,
    ):
        delayed = stage.task("add", 1, 2).apply_async(countdown=5)
        running = [stage.task("wait_for", "gate").delay() for _ in range(2)]
        worker = stage.begin()
        starts = tmp_path / "gate.starts"
        eventually(lambda: starts.exists() and len(starts.read_text().split()) == 2, 60)
        waiting = [stage.task("add", number, 0).delay() for number in range(50)]
        server.kill()
        (tmp_path / "gate").touch()
        server.start()
        values = [each.get(harness.WAIT_S) for each in (delayed, *running, *waiting)]
        assert values == [3, "gate", "gate", *range(50)]
        assert worker.process.poll() is None

"""Looking at messages deletes none, even in quorum queues that allow no second delivery."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from celeriac import Celeriac, exceptions
from celeriac._core.model.message import Bury, Message, Settlement
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.catalog import add_entry
from celeriac.adapters.amqp.client.publisher import Outgoing
from celeriac.adapters.amqp.consumer.keep_alive import QueueKeepAlive
from celeriac.adapters.amqp.consumer.unacked import QueueFeed
from celeriac.adapters.amqp.dead_letters import PARKED
from celeriac.adapters.amqp.declare import Declarer, transit_queue
from celeriac.adapters.amqp.messages.tasks import encode_message
from celeriac.cli import main
from celeriac.console import console_app
from support.console import serving
from support.processes import run_python
from support.reruns import never_rerun
from support.servers.rabbit import Vhost
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

STORED = {"celery": "ready", "celery.dead": "dead", PARKED: "parked"}
"""The id of the one message in each queue."""


def put(vhost: Vhost, queue: str, task_id: str) -> None:
    headers = {"task": "unknown", "id": task_id, "x-celeriac-queue": "celery"}
    assert vhost.put(queue, b"[[], {}, {}]", {"headers": headers, "correlation_id": task_id, "user_id": "guest"})


def ids_in(vhost: Vhost, queue: str) -> list[str]:
    """Empty a queue, and return the ids of its messages."""
    return [message.properties["correlation_id"] for message in vhost.take(queue, 5000)]


def assert_all_are_stored(vhost: Vhost, way: str = "") -> None:
    with never_rerun():
        for queue, task_id in STORED.items():
            assert ids_in(vhost, queue) == [task_id], way
            put(vhost, queue, task_id)


@pytest.fixture
def app(vhost: Vhost, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Celeriac]:
    """An app that knows neither the type nor the limit of its queues."""
    arguments: dict[str, Any] = {"x_delivery_limit": 0}
    if getattr(request, "param", "") == "policy":
        arguments = {}
        policy = {"pattern": ".*", "definition": {"delivery-limit": 1}, "apply-to": "queues"}
        vhost.server.http("PUT", f"policies/{vhost.quoted}/owner", policy)
    for queue, task_id in STORED.items():
        vhost.declare(queue, x_queue_type="quorum", **arguments)
        put(vhost, queue, task_id)
    with Celeriac(broker=vhost.url(), backend=f"sqlite:///{tmp_path}/results.db", set_as_current=False) as new_app:
        new_app.conf.broker_connection_timeout = 30
        yield new_app


def keep_alive(broker: AmqpBroker) -> None:
    keeper = QueueKeepAlive(broker.address, broker.publish_topology)
    feed = QueueFeed("celery", deque())
    feed.kind = "quorum"
    add_entry(Declarer(broker.publish_connection), "celery.dead")
    for _ in range(2):  # the first round only waits
        keeper.run_round([feed], lambda: False)


@pytest.mark.parametrize("app", ["argument", pytest.param("policy", marks=pytest.mark.proof)], indirect=True)
def test_no_way_of_looking_deletes_or_doubles_a_message(
    app, vhost, open_broker, capsys, monkeypatch, tmp_path, request
):
    monkeypatch.chdir(tmp_path)  # doctor reads the source files there
    monkeypatch.setattr("celeriac.result.diagnosis.WAIT_S", WAIT_S)

    def command(line: str) -> Callable[[], str]:
        def run() -> str:
            main(line.split(), app=app)
            return "".join(capsys.readouterr())

        return run

    def timeout_text() -> str:
        with pytest.raises(exceptions.TimeoutError) as timeout:
            app.AsyncResult("dead").get(timeout=0.01)
        return str(timeout.value)

    # A mounted console does not count the queues in the background, which would hide messages from the assertions.
    with serving(Starlette(routes=[Mount("/", console_app(app))])) as console:
        ways: dict[str, tuple[Callable[[], object], str]] = {
            "peek": (command("queues peek celery"), "--force"),
            "forced peek": (command("queues peek celery --force --json"), '"id": "ready"'),
            "queues": (command("queues --json --interval=0"), '"parked": 1'),
            "dead letters": (command("failures list --dead --json"), '"id": "dead"'),
            "why": (command("why dead"), "dead letter"),
            "task": (command("task parked"), "unknown"),
            "doctor": (command("doctor --peek"), "1 waiting"),
            "preview": (command("retry dead --dry-run"), "1 "),
            "timeout": (timeout_text, "dead letter"),
            "console's queues": (lambda: console.get("/api/queues").text, '"parked": 1'),
            "console's parked tasks": (lambda: console.get("/api/tasks?tab=parked").text, '"id": "parked"'),
            "console's task": (lambda: console.get("/api/task?id=dead").text, "dead_letter"),
            "deleting another": (lambda: open_broker(vhost.url()).admin.drop(["other"]), "0"),
            "revoking another": (lambda: app.control.revoke("other"), ""),
            "worker's scan": (lambda: open_broker(vhost.url()).admin.revive(parked_tasks=["other"]), "0"),
            "keep-alive": (lambda: keep_alive(open_broker(vhost.url())), ""),
        }
        fatal_looks = 2 if request.node.callspec.id == "policy" else 1
        for way, (look, expected_text) in ways.items():
            for _ in range(fatal_looks):
                assert expected_text in str(look()), way
            assert_all_are_stored(vhost, way)
    for _ in range(fatal_looks):
        eventually(lambda: vhost.look("celery"))
    assert not ids_in(vhost, "celery"), "as many requeues do delete a message"


def test_a_scan_that_cannot_revive_a_task_keeps_all_parked_tasks(app, vhost, open_broker):
    vhost.delete("celery")
    vhost.declare("celery", x_max_length=0, x_overflow="reject-publish")
    with pytest.raises(exceptions.BrokerUnavailable, match="full"):
        open_broker(vhost.url()).admin.revive(parked_tasks=["unknown"])
    assert ids_in(vhost, PARKED) == ["parked"]


@pytest.mark.parametrize(
    ("rights", "parked_count"), [({"write": "^$"}, 0), ({"configure": "browse-lock"}, 1)], ids=["write", "configure"]
)
def test_a_user_who_lacks_a_permission_deletes_nothing(app, vhost, open_broker, last_cleanup, rights, parked_count):
    vhost.server.make_user(vhost.name)
    last_cleanup.callback(vhost.server.drop_user, vhost.name)
    vhost.server.allow(vhost.name, vhost.name, **rights)
    (depth,) = open_broker(vhost.url(user=vhost.name)).admin.depth(["celery"])
    assert depth.parked == parked_count
    assert_all_are_stored(vhost)


@pytest.mark.proof
def test_during_an_alarm_queues_are_counted_but_not_read(app, vhost, open_broker, caplog):
    admin = open_broker(vhost.url(), timeout_s=3).admin
    with vhost.server.short_of_memory():
        assert [(depth.ready, depth.dead) for depth in admin.depth(["celery"])] == [(1, 1)]
        with pytest.raises(exceptions.BrokerUnavailable, match="memory"):
            admin.dead("celery", 10)
    assert "parked tasks are not counted" in caplog.text
    assert_all_are_stored(vhost)


EXITING = """
import sys, threading
from celeriac.adapters.amqp.broker import AmqpBroker

broker = AmqpBroker(sys.argv[1], {"timeout_s": 30})
has_read = threading.Event()
visit = broker.admin._browser.visit
threading.Thread(target=visit, args=("celery.dead", lambda letter: has_read.set()), daemon=True).start()
assert has_read.wait(30)
"""


def test_a_program_that_exits_during_a_listing_puts_the_messages_back(app, vhost, open_broker, tmp_path):
    messages = [Message(f"n{number:03}", "t", "celery", b"{}", b"[]") for number in range(300)]
    open_broker(vhost.url()).publisher.publish(
        [Outgoing("", "celery.dead", *encode_message(message)) for message in messages]
    )
    assert run_python(["-c", EXITING, vhost.url()], cwd=tmp_path, new_interpreter=True).returncode == 0
    assert sorted(ids_in(vhost, "celery.dead")) == ["dead", *(message.id for message in messages)]


@pytest.mark.parametrize("dropped_count", [100, 90])
def test_dropped_dead_letters_stay_gone_and_the_others_are_not_doubled(rabbit_vhost, open_broker, dropped_count):
    rabbit_vhost.declare("q.dead", x_queue_type="quorum")
    broker = open_broker(rabbit_vhost.url())
    ids = [f"n{number:02}" for number in range(100)]
    messages = [Message(task_id, "t", "q", b"{}", b"[]") for task_id in ids]
    broker.publisher.publish([Outgoing("", "q.dead", *encode_message(message)) for message in messages])
    assert len(broker.admin.dead("q", 200)) == 100
    assert broker.admin.drop(ids[:dropped_count]) == dropped_count
    assert ids_in(rabbit_vhost, "q.dead") == ids[dropped_count:]


def test_listed_letters_of_a_classic_queue_are_back_in_their_order_when_the_listing_ends(rabbit_vhost, open_broker):
    rabbit_vhost.declare("q.dead")
    broker, other = open_broker(rabbit_vhost.url()), open_broker(rabbit_vhost.url())
    messages = [Message(f"n{number:04}", "t", "q", b"{}", b"[]") for number in range(3000)]
    broker.publisher.publish([Outgoing("", "q.dead", *encode_message(message)) for message in messages])
    assert other.admin.count_ready("q.dead") == 3000

    assert len(broker.admin.dead("q", 5000)) == 3000

    assert other.admin.count_ready("q.dead") == 3000
    assert [view.message.id for view in other.admin.peek("q.dead", 2, "ready")] == ["n0000", "n0001"]


def test_tasks_that_are_parked_again_are_revived_by_the_next_scan(rabbit_vhost, open_broker):
    broker = open_broker(rabbit_vhost.url())
    broker.publish([Message("a", "t", "q", b"{}", b"[]")])
    for _ in range(3):
        (delivery,) = eventually(lambda: broker.take(["q"], 1, 0.1))
        broker.settle([Settlement(delivery.receipt, Bury("unknown", parked=True))])
        assert broker.admin.revive(parked_tasks=["t"]) == 1


def test_a_listed_dead_letter_keeps_its_own_expiry(rabbit_vhost, open_broker):
    broker = open_broker(rabbit_vhost.url(), queue_type="quorum", dead_expires_s=3600)
    broker.publish([Message("a", "t", "q", b"{}", b"[]")])
    (delivery,) = broker.take(["q"], 1, WAIT_S)
    broker.settle([Settlement(delivery.receipt, Bury("why"))])
    (original,) = rabbit_vhost.look("q.dead")
    admin = open_broker(rabbit_vhost.url(), dead_expires_s=0.001).admin
    eventually(lambda: admin.dead("q", 1))
    (copy,) = rabbit_vhost.take("q.dead")
    assert 3_000_000 < int(copy.properties["expiration"]) < int(original.properties["expiration"])


@pytest.mark.parametrize(("kind", "order"), [("classic", ["a", "b"]), ("quorum", ["b", "a"])])
def test_only_a_quorum_queue_is_reordered_by_a_peek(rabbit_vhost, open_broker, kind, order):
    rabbit_vhost.declare("q", x_queue_type=kind, x_max_length=10)
    for task_id in "ab":
        put(rabbit_vhost, "q", task_id)
    admin = open_broker(rabbit_vhost.url()).admin
    assert admin.peek_reorders("q") == (kind == "quorum")
    assert [view.message.id for view in admin.peek("q", 1)] == ["a"]
    assert ids_in(rabbit_vhost, "q") == order


@pytest.mark.proof
@pytest.mark.parametrize("app", ["policy"], indirect=True)
def test_keeping_the_delay_and_front_queues_deletes_no_task(app, vhost, open_broker):
    broker = open_broker(vhost.url())
    vhost.declare("celeriac.front.celery", **transit_queue("", 15, "celery").arguments)
    add_entry(Declarer(broker.publish_connection), "celeriac.front.celery")
    broker.publish_topology.delay_route("celery", 1)
    broker.publish([Message("delayed", "t", "celery", b"{}", b"[]", eta_at=time.time() + 15)])
    put(vhost, "celeriac.front.celery", "front")
    for _ in range(4):
        keep_alive(broker)
    arrivals: list[str] = []
    eventually(lambda: arrivals.extend(ids_in(vhost, "celery")) or len(arrivals) >= 3, 30)
    assert sorted(arrivals) == ["delayed", "front", "ready"]

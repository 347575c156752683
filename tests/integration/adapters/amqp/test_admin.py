"""Queue administration on a real server: dead letters, peeking and the state store."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac._core.model.message import Ack, Bury, Delivery, Message, Requeue, Settlement, Verdict
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.base.errors import StoreUnavailable
from celeriac.adapters.extra.filesystem.backend import FileBackend
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.cli import main
from celeriac.exceptions import BrokerMisconfigured, BrokerRejected, BrokerUnavailable
from support.servers.rabbit import Vhost
from support.servers.vhosts import declare_delays
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines, running

pytestmark = pytest.mark.slow

Open = Callable[..., AmqpBroker]
LIMITED_JOBS = """
from celeriac import Celeriac

app = Celeriac("jobs", broker={url!r}, broker_connection_timeout=30)


@app.task(rate_limit="1/s")
def mail():
    pass
"""


@pytest.fixture
def opened(rabbit_url: str, open_broker: Open) -> Open:
    """A factory of open brokers on one virtual host."""
    return partial(open_broker, rabbit_url)


def message(name: str, queue: str = "q") -> Message:
    return Message(name, f"task-of-{name}", queue, b"{}", b"[]")


def taken(broker: AmqpBroker, queue: str = "q") -> Delivery:
    deadline = time.monotonic() + WAIT_S
    while time.monotonic() < deadline:
        deliveries = broker.take([queue], 1, 0.5)
        if deliveries:
            broker.stop_consuming([queue])
            return deliveries[0]
    pytest.fail(f"nothing came of {queue!r}")


def ended(broker: AmqpBroker, verdict: Verdict, *names: str, queue: str = "q") -> None:
    """Publish, consume and settle each message in turn."""
    for name in names:
        broker.publish([message(name, queue)])
        broker.settle([Settlement(taken(broker, queue).receipt, verdict)])


def dead(broker: AmqpBroker, queue: str | None = "q") -> list[str]:
    return [letter.message.id for letter in broker.admin.dead(queue, 100)]


# ---------------------------------------------------------------- dead letters


def test_a_dead_letter_has_its_reason_queue_and_time_in_its_headers(opened: Open, rabbit_vhost: Vhost):
    before = time.time()
    ended(opened(), Bury("the wörker died"), "a")
    (seen,) = rabbit_vhost.look("q.dead")
    headers = seen.properties["headers"]
    assert (headers["x-celeriac-reason"], headers["x-celeriac-queue"]) == ("the wörker died", "q")
    assert before - 1 <= headers["x-celeriac-buried-at"] <= time.time() + 1
    assert seen.properties["delivery_mode"] == 2
    assert seen.body == b"[]"


def test_a_revived_celery_message_keeps_its_body_and_properties(opened: Open, rabbit_vhost: Vhost):
    headers = {"lang": "py", "task": "t", "id": "a", "retries": 0, "mine": {"deep": [1, 2.5, True]}}
    sent = {
        "headers": headers, "content_type": "application/json", "content_encoding": "utf-8", "delivery_mode": 2,
        "correlation_id": "a", "reply_to": "somebody", "priority": 3, "timestamp": 1_700_000_000, "type": "mine",
    }  # fmt: skip
    broker = opened()
    broker.publish([message("first")])
    broker.settle([Settlement(taken(broker).receipt, Ack())])
    rabbit_vhost.put("q", b"[[], {}, {}]", sent)
    broker.settle([Settlement(taken(broker).receipt, Bury("why"))])
    assert broker.admin.revive(["a"]) == 1
    (back,) = rabbit_vhost.look("q")
    assert back.body == b"[[], {}, {}]"
    own = back.properties.pop("app_id")
    assert own.startswith("celeriac/1 ")
    assert back.properties == sent


def test_dead_letters_that_the_server_or_celery_dead_lettered_are_shown_and_revived(opened: Open, rabbit_vhost: Vhost):
    rabbit_vhost.declare("q", x_dead_letter_exchange="", x_dead_letter_routing_key="q.dead", x_message_ttl=1)
    rabbit_vhost.declare("q.dead")
    rabbit_vhost.put("q", b"[[], {}, {}]", {"headers": {"task": "t", "id": "a"}, "correlation_id": "a"})
    broker = opened()
    deadline = time.monotonic() + WAIT_S
    while not (letters := broker.admin.dead("q", 10)) and time.monotonic() < deadline:
        time.sleep(0.01)
    (letter,) = letters
    assert (letter.message.id, letter.message.queue) == ("a", "q")
    assert letter.reason == "dead-lettered by the server (expired)"
    assert abs(letter.buried_at - time.time()) < 60
    assert broker.admin.drop(["a"]) == 1


def test_dead_letters_are_kept_as_long_as_is_configured(opened: Open):
    broker = opened(dead_expires_s=0.5)
    ended(broker, Bury("why"), "a")
    eventually(lambda: not dead(broker), what="its lifetime is over")
    lasting = opened(dead_expires_s=100 * 86400.0)
    ended(lasting, Bury("why"), "b")
    assert dead(lasting) == ["b"], "the server knows no such long lifetimes, so it is kept for good"


@pytest.mark.never_rerun
def test_reviving_a_dead_letter_declares_its_deleted_queue_again(opened: Open, rabbit_vhost: Vhost):
    broker = opened()
    ended(broker, Bury("why"), "a")
    rabbit_vhost.delete("q")
    assert broker.admin.revive(["a"]) + broker.admin.revive(["a"]) == 1
    assert [queued.properties["correlation_id"] for queued in rabbit_vhost.look("q")] == ["a"]


def test_an_unreadable_message_is_dead_lettered_with_its_body_unchanged(opened: Open, rabbit_vhost: Vhost):
    broker = opened()
    broker.publish([message("first")])
    broker.settle([Settlement(taken(broker).receipt, Ack())])
    rabbit_vhost.put("q", b"\xff\x00nonsense", {"headers": {"a": 1}})
    broker.settle([Settlement(taken(broker).receipt, Bury("message has no id"))])
    (letter,) = broker.admin.dead("q", 10)
    assert letter.message.body == b"\xff\x00nonsense"
    assert broker.admin.drop([letter.message.id]) == 1


def test_a_very_long_dead_letter_reason_is_truncated(opened: Open):
    broker = opened()
    ended(broker, Bury("ä" * 200_000), "a")
    (letter,) = broker.admin.dead("q", 10)
    assert len(letter.reason) > 1000
    assert set(letter.reason) == {"ä"}


def test_a_queue_with_a_name_of_maximum_length_has_dead_letters(opened: Open):
    broker, queue = opened(), "q" * 255
    ended(broker, Bury("why"), "a", queue=queue)
    assert dead(broker, queue) == ["a"]
    assert broker.admin.revive(["a"]) == 1
    assert taken(broker, queue).message.id == "a"


@pytest.mark.parametrize("kind", ["classic", pytest.param("quorum", marks=pytest.mark.proof)])
def test_many_dead_letters_are_listed_newest_first_and_revived_in_bulk(opened: Open, kind: str):
    broker = opened(queue_type=kind)
    names = [f"n{number:04}" for number in range(700)]
    broker.publish([message(name) for name in names])
    held: list[Delivery] = []
    while len(held) < len(names):
        held += broker.take(["q"], len(names) - len(held), 0.5)
    broker.stop_consuming(["q"])
    broker.settle([Settlement(delivery.receipt, Bury("why")) for delivery in held])
    newest = [letter.message.id for letter in broker.admin.dead("q", 5)]
    assert len(set(newest)) == 5
    assert broker.admin.revive(names[:300]) == 300
    assert broker.admin.drop(names) == 400
    assert [(depth.ready, depth.dead) for depth in broker.admin.depth(["q"])] == [(300, 0)]


# ---------------------------------------------------------------- peeking


def test_concurrent_listings_each_return_all_dead_letters(opened: Open):
    names = [f"n{number}" for number in range(40)]
    first = opened()
    ended(first, Bury("why"), *names)
    brokers = [first, opened(), opened()]
    for other in brokers[1:]:
        other.publish([message("known")])
    seen: list[int] = []

    def look(broker: AmqpBroker) -> None:
        seen.extend(len(broker.admin.dead("q", 100)) for _ in range(10))

    threads = [threading.Thread(target=look, args=(broker,)) for broker in brokers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    assert seen == [40] * 30


def test_admin_calls_on_a_missing_queue_do_not_create_it(opened: Open, rabbit_vhost: Vhost):
    broker = opened()
    assert [depth.ready for depth in broker.admin.depth(["no", "such"])] == [0, 0]
    assert not broker.admin.dead("no", 10)
    assert not broker.admin.peek("no", 10)
    assert broker.admin.purge("no") == 0
    assert broker.admin.revive(["a"]) == broker.admin.drop(["a"]) == 0
    assert not rabbit_vhost.names()


def test_a_worker_revives_messages_that_another_worker_parked_for_its_tasks(opened: Open):
    ignorant, knowing = opened(), opened()
    assert knowing.admin.revive(parked_tasks=["task-of-a"]) == 0
    ended(ignorant, Bury("unknown", parked=True), "a", "b")
    assert ignorant.admin.revive(parked_tasks=["task-of-nothing"]) == 0
    assert knowing.admin.revive(parked_tasks=["task-of-a", "other"]) == 1
    assert taken(knowing).message.id == "a"
    assert dead(ignorant) == ["b"]


def test_depth_lists_every_queue_that_the_app_configures(rabbit_vhost: Vhost):
    app = Celeriac(
        "tools", broker=rabbit_vhost.url(), backend="disabled", set_as_current=False,
        task_queues={"one": {}, "two": {}}, task_default_queue="one",
    )  # fmt: skip
    with app:
        app.send_task("t", queue="two")
        broker = app._celeriac.make_broker()
        assert isinstance(broker, AmqpBroker)
        broker.open()
        try:
            assert [(depth.queue, depth.ready) for depth in broker.admin.depth()] == [("one", 0), ("two", 1)]
        finally:
            broker.close()


# ---------------------------------------------------------------- the state store


class SwitchableStore(FileBackend):
    """A store that can be switched off."""

    is_away = False

    def _get_many(self, keys):
        if self.is_away:
            raise StoreUnavailable("the disk is gone")
        return super()._get_many(keys)


def test_no_message_is_delivered_while_the_state_store_with_the_cancellations_is_unavailable(
    opened: Open, tmp_path: Path
):
    state = SwitchableStore(tmp_path.as_uri(), {})
    broker = opened(state=state)
    broker.publish([message("a"), message("b")])
    broker.admin.cancel(["b"])
    state.is_away = True
    with pytest.raises(BrokerUnavailable, match=r"state_backend.*the disk is gone"):
        broker.take(["q"], 2, 0.0)
    state.is_away = False
    deliveries = [taken(broker) for _ in range(2)]
    assert [(delivery.message.id, delivery.cancelled) for delivery in deliveries] == [("a", False), ("b", True)]


def test_publishing_does_not_need_the_state_store(opened: Open, tmp_path: Path, rabbit_vhost: Vhost):
    broker = opened(state=SqliteBackend(f"sqlite:///{tmp_path}/no/such/folder/state.db", {}))
    broker.publish([message("a")])
    assert len(rabbit_vhost.look("q")) == 1


def test_a_pause_is_known_under_every_address_of_the_server(rabbit_vhost: Vhost, tmp_path: Path):
    url = rabbit_vhost.url()
    brokers = [
        AmqpBroker(address, {"state": SqliteBackend(f"sqlite:///{tmp_path}/state.db", {})})
        for address in (url, url.replace("127.0.0.1", "localhost"))
    ]
    try:
        for broker in brokers:
            broker.open()
        brokers[0].publish([message("a")])
        brokers[0].admin.pause("q", True)
        assert [depth.paused for depth in brokers[1].admin.depth(["q"])] == [True]
        assert not brokers[1].take(["q"], 1, 0.0)
        brokers[1].admin.pause("q", False)
        assert taken(brokers[0]).message.id == "a"
    finally:
        for broker in brokers:
            broker.close()


@pytest.mark.never_rerun
def test_a_redelivered_original_and_its_copy_are_delivered_only_once(opened: Open, tmp_path: Path):
    """The consumer dies after publishing the copy and before acknowledging the original."""

    def with_state() -> AmqpBroker:
        return opened(state=SqliteBackend(f"sqlite:///{tmp_path}/state.db", {}))

    dying, other = with_state(), with_state()
    dying.publish([message("a")])
    receipt = taken(dying).receipt

    class Dies(Exception):
        pass

    def die(*_: object) -> None:
        raise Dies

    dying._table.remove = die  # type: ignore[method-assign]
    with pytest.raises(Dies):
        dying.settle([Settlement(receipt, Requeue(crashed=True))])
    dying.consume_connection.close()
    first = taken(other)
    assert first.message.id == "a"
    assert not other.take(["q"], 1, 0.5), "the other one of the two was dropped"
    assert not other.settle([Settlement(first.receipt, Ack())]).stale

    def is_empty() -> bool:
        # A busy server is slow to requeue the dead consumer's delivery.
        assert not other.take(["q"], 1, 0.2)
        return [(depth.ready, depth.claimed) for depth in other.admin.depth(["q"])] == [(0, 0)]

    eventually(is_empty)


def test_a_purge_deletes_the_backlog_of_a_worker_with_a_full_pool(rabbit_vhost: Vhost, tmp_path: Path):
    rabbit_vhost.declare("celery", x_queue_type="quorum")
    with running(tmp_path, "-c", "1", url=rabbit_vhost.url()) as (app, _):
        queues = app.operations.queues
        for _ in range(21):
            app.send_task("process_jobs.wait_for_file", ("runs",))
        eventually(lambda: lines(tmp_path / "runs"))
        counts = []
        eventually(lambda: counts.append(queues.purge("celery")) or sum(counts) >= 19)
        (tmp_path / "runs.go").touch()
        app.send_task("process_jobs.raises", ("later", "ValueError"))
        eventually(lambda: lines(tmp_path / "later"))
        assert len(lines(tmp_path / "runs")) == 21 - sum(counts)


@pytest.mark.proof
@pytest.mark.delays
@pytest.mark.timeout(600)
def test_the_command_purge_fails_until_a_limited_backlog_has_left_the_delay_queues(
    rabbit_vhost: Vhost, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    declare_delays(rabbit_vhost)
    (tmp_path / "jobs.py").write_text(LIMITED_JOBS.format(url=rabbit_vhost.url()))
    with Celeriac(broker=rabbit_vhost.url(), set_as_current=False) as app:
        queues = app.operations.queues
        for _ in range(60):
            app.send_task("jobs.mail")
        worker = Worker(tmp_path, "-c", "1")
        try:
            eventually(lambda: queues.count_shared_delayed() > 10, 30)
        finally:
            worker.kill_all()
        assert main(["purge", "-f"], app=app) == 1
        assert "tasks that a purge cannot reach" in capsys.readouterr().err

        def is_purged() -> bool:
            time.sleep(2)
            return main(["purge", "-f"], app=app) == 0

        eventually(is_purged, 400)
        time.sleep(2)
        assert (queues.count_shared_delayed(), rabbit_vhost.look("celery")) == (0, [])


@pytest.mark.delays
@pytest.mark.parametrize(("countdown", "exit_code"), [(None, 0), (200, 1)])
def test_a_migration_fails_only_if_the_delay_queues_hold_tasks(
    rabbit_vhost: Vhost, tmp_path: Path, capsys: pytest.CaptureFixture[str], countdown: int | None, exit_code: int
):
    declare_delays(rabbit_vhost)
    with Celeriac(broker=rabbit_vhost.url(), set_as_current=False, broker_connection_timeout=30) as app:
        app.send_task("later", countdown=countdown)
        command = ["migrate", "-a", "-t", "1", rabbit_vhost.url(), f"sqlite:///{tmp_path}/new.db"]
        assert main(command, app=app) == exit_code
    assert ("which all queues share: 1 message" in capsys.readouterr().err) == bool(countdown)


@pytest.mark.delays
@pytest.mark.parametrize(("countdown", "exit_code"), [(None, 0), (200, 1), (3000, 1)])
def test_the_command_purge_fails_only_if_the_delay_queues_hold_tasks(
    rabbit_vhost: Vhost, capsys: pytest.CaptureFixture[str], countdown: int | None, exit_code: int
):
    declare_delays(rabbit_vhost)
    with Celeriac(broker=rabbit_vhost.url(), set_as_current=False, broker_connection_timeout=30) as app:
        app.send_task("ready")
        app.send_task("later", countdown=countdown)
        assert main(["purge", "-f"], app=app) == exit_code
    assert ("hold 1 task that a purge cannot reach" in capsys.readouterr().err) == bool(countdown)
    assert not rabbit_vhost.look("celery")


def test_the_command_purge_warns_of_durable_tasks(rabbit_vhost: Vhost, capsys: pytest.CaptureFixture[str]):
    with Celeriac(broker=rabbit_vhost.url(), set_as_current=False) as app:
        app.task(lambda: None, name="order", durable=True, shared=False)
        assert main(["purge"], app=app) != 0
    assert "runs no undo, even if it has been cancelled" in capsys.readouterr().err


def test_classic_delay_queues_get_a_notice():
    with Celeriac(broker="amqp://broker.invalid//", set_as_current=False) as app:
        app.conf.broker_native_delayed_delivery_queue_type = "classic"
        assert "while RabbitMQ is down are lost" in app._celeriac.make_broker().notices()[-1]


def test_a_broker_without_a_state_store_gives_a_notice_and_refuses_to_pause(opened: Open):
    broker = opened()
    assert not broker.facts.cancels
    (notice,) = broker.notices()
    assert "state_backend" in notice
    with pytest.raises(BrokerRejected, match="state_backend"):
        broker.admin.pause("q", True)


@pytest.mark.parametrize(
    ("settings", "keeps"),
    [
        ({"backend": "redis://localhost/1"}, True),
        ({"backend": "redis://localhost/1", "state_backend": "disabled"}, False),
        ({"backend": "rpc://"}, False),
        ({"backend": "disabled"}, False),
        ({"backend": "memory://"}, False),
        ({"backend": "rpc://", "state_backend": "redis://localhost/1"}, True),
    ],
)
def test_the_state_store_defaults_to_the_result_backend(settings: dict[str, str], keeps: bool):
    app = Celeriac("state", broker="amqp://localhost//", set_as_current=False, **settings)
    assert app._celeriac.make_broker().facts.cancels is keeps


@pytest.mark.parametrize("url", ["memory://", "rpc://", "nothing://such"])
def test_a_store_that_cannot_keep_state_is_refused(url: str):
    app = Celeriac("state", broker="amqp://localhost//", backend="disabled", set_as_current=False, state_backend=url)
    with pytest.raises(BrokerMisconfigured, match="state_backend"):
        app._celeriac.make_broker()


def test_a_dead_letter_shows_only_the_original_headers(opened: Open, rabbit_vhost: Vhost):
    broker = opened()
    broker.publish([message("first")])
    broker.settle([Settlement(taken(broker).receipt, Ack())])
    rabbit_vhost.put(
        "q", b"[[], {}, {}]", {"headers": {"task": "t", "id": "a", "x-other": "kept"}, "correlation_id": "a"}
    )
    broker.settle([Settlement(taken(broker).receipt, Bury("why"))])
    (letter,) = broker.admin.dead("q", 1)
    assert json.loads(letter.message.headers) == {"task": "t", "id": "a", "x-other": "kept"}

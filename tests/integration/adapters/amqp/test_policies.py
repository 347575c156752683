"""Celeriac's own queues under the policies and limits of a virtual host."""

from __future__ import annotations

import random
import re
import shlex
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac._core.model.errors import BrokerRejected, BrokerUnavailable
from celeriac._core.model.message import Bury, Message, Settlement
from celeriac.adapters.amqp import delays
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.consumer.keep_alive import SENTINEL, QueueKeepAlive
from celeriac.adapters.amqp.consumer.unacked import QueueFeed
from celeriac.adapters.amqp.dead_letters import PARKED
from support.paths import ROOT
from support.servers.rabbit import Vhost
from support.servers.vhosts import declare_delays
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

JOBS = """
import time
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import Reject

app = Celeriac("jobs", broker={url!r}, broker_transport_options={{"amqp_relay_s": 2}})
app.conf.update({settings!r})


@app.task(bind=True)
def note(self, name, not_before=0.0, retries=0, until=""):
    while until and not Path(until).exists():
        time.sleep(0.05)
    if self.request.retries < retries:
        raise self.retry(countdown=3)
    assert not any(header.startswith("x-") for header in self.request.headers or ())
    assert self.request.delivery_info["routing_key"] == "celery"
    with Path("noted").open("a") as file:
        file.write(f"{{name}}\\n" if time.time() >= not_before else "early\\n")


@app.task
def reject():
    raise Reject("no", requeue=False)
"""


class Shop:
    """A worker and a client."""

    def __init__(self, vhost: Vhost, folder: Path, **settings: object) -> None:
        settings["broker_connection_timeout"] = 30
        (folder / "jobs.py").write_text(JOBS.format(url=vhost.url(), settings=settings))
        self.worker = Worker(folder, "-c", "1")
        self.app = Celeriac("client", broker=vhost.url(), set_as_current=False)
        self.app.conf.update(settings)
        self.sent: list[str] = []

    def send(self, countdown: float = 0, **kwargs: object) -> None:
        self.sent.append(f"task-{len(self.sent):03}")
        self.app.send_task("jobs.note", [self.sent[-1], time.time() + countdown], kwargs, countdown=countdown or None)

    def assert_all_run(self) -> None:
        noted = self.worker.folder / "noted"
        eventually(lambda: len(lines(noted)) >= len(self.sent), 40)
        assert sorted(lines(noted)) == self.sent

    def await_log(self, text: str) -> None:
        eventually(lambda: text in self.worker.output(), 40, text)


@pytest.fixture
def start(vhost: Vhost, tmp_path: Path) -> Iterator[Callable[..., Shop]]:
    shops: list[Shop] = []

    def started(**settings: object) -> Shop:
        shops.append(Shop(vhost, tmp_path, **settings))
        shops[-1].worker.ready()
        return shops[-1]

    yield started
    for shop in shops:
        shop.app.close()
        shop.worker.kill_all()


def set_policy(vhost: Vhost, definition: dict[str, object], pattern: str = ".*") -> None:
    policy = {"pattern": pattern, "definition": definition, "apply-to": "queues"}
    vhost.server.http("PUT", f"policies/{vhost.quoted}/owner", policy)


def limit_queues(vhost: Vhost, count: int) -> None:
    vhost.server.http("PUT", f"vhost-limits/{vhost.quoted}/max-queues", {"value": count})


def await_expiry(vhost: Vhost) -> None:
    """Wait until the policy has deleted a queue that is younger than all the others."""
    vhost.declare("control", x_queue_type="quorum")
    eventually(lambda: "control" not in vhost.names(), 60)


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("kind", ["classic", "quorum"])
@pytest.mark.parametrize("state_backend", [None, "sqlite:///{}/state.db"], ids=["stateless", "with a state store"])
def test_nothing_is_lost_to_the_policy_expires_while_a_worker_runs(vhost, start, tmp_path, kind, state_backend):
    set_policy(vhost, {"expires": 14_000, "delivery-limit": 3} if kind == "quorum" else {"expires": 14_000})
    shop = start(task_default_queue_type=kind, state_backend=state_backend and state_backend.format(tmp_path))
    for countdown in (30, 31, 40):
        shop.send(countdown)
    shop.app.send_task("jobs.reject")
    shop.app.send_task("jobs.unknown")
    shop.await_log("the policy `expires` seems to apply")
    shop.send(until="go")
    for _ in range(12):
        shop.send()
    await_expiry(vhost)
    await_expiry(vhost)
    assert "celeriac.front.celery" in vhost.names()
    (tmp_path / "go").touch()

    shop.assert_all_run()
    assert shop.worker.stop() == 0
    assert kind == "classic" or "may have run before" not in shop.worker.output()
    assert [len(vhost.look(queue)) for queue in ("celery.dead", PARKED)] == [1, 1]


@pytest.mark.usefixtures("kept_queues")
def test_a_worker_uses_the_queues_that_have_no_consumer_and_reports_a_deleted_one(vhost, start):
    declare_delays(vhost)
    shop = start(task_default_queue_type="quorum")
    shop.send(countdown=3000)
    shop.app.send_task("jobs.reject")

    def was_used(queue: str, request: str = "get") -> bool:
        return queue in vhost.names() and vhost.queue(queue).get("message_stats", {}).get(request, 0) > 0

    eventually(lambda: was_used("celery_delayed_celeriac_11") and was_used("celery.dead"), 40)
    eventually(lambda: was_used(delays.due_queue("celery"), "get_empty"), 40)
    assert "`expires`" not in shop.worker.output()
    vhost.delete(SENTINEL)
    shop.await_log("the policy `expires` seems to apply")


class ServerLog:
    """What the server has logged about one virtual host."""

    def __init__(self, vhost: Vhost) -> None:
        self._vhost = vhost

    def count(self, pattern: str) -> int:
        logs = "".join(path.read_text() for path in self._vhost.server.folder.glob("log/*.log"))
        return len(re.findall(pattern, logs))

    def count_errors(self) -> int:
        return self.count(f"Channel error on connection .*vhost: '{self._vhost.name}'")

    def await_rounds(self, count: int) -> None:
        """Wait until the worker has begun and ended so many rounds, each of which has a connection."""
        began = f"keep-alive.*granted access to vhost '{self._vhost.name}'"
        before = self.count(began)
        eventually(lambda: self.count(began) > before + count, 90)


@pytest.mark.usefixtures("kept_queues")
def test_a_worker_of_ten_queues_causes_few_errors_on_the_server_and_none_that_recur(vhost, start):
    log = ServerLog(vhost)
    start(task_queues={f"idle-{number}": {} for number in range(10)})
    log.await_rounds(1)
    at_start = log.count_errors()
    assert 0 < at_start < 10

    log.await_rounds(1)
    assert log.count_errors() == at_start


def count_errors_after_a_marker(log: ServerLog, broker: AmqpBroker) -> int:
    """The log is written in the background, so cause one more error and wait for that."""
    marker = f"marker-{time.monotonic_ns()}"
    broker.admin.count_ready(marker)
    eventually(lambda: log.count(marker))
    return log.count_errors()


def test_repeated_counts_cause_no_errors_and_miss_no_dead_letters(vhost, open_broker):
    log = ServerLog(vhost)
    queues = ["by-hand", "idle", "q"]
    worker = open_broker(vhost.url())
    worker.admin.revive(parked_tasks=["t"])
    worker.publish_topology.declare_for_publishing(queues)
    worker.publish([Message("1", "t", "by-hand.dead", b"{}", b"[]")])  # creates a queue without an entry in the catalog
    monitor = open_broker(vhost.url())

    def count_dead() -> list[int]:
        return [depth.dead for depth in monitor.admin.depth(queues)]

    assert count_dead() == [1, 0, 0]
    before = count_errors_after_a_marker(log, worker)
    assert count_dead() == [1, 0, 0]
    assert count_errors_after_a_marker(log, worker) == before + 1

    worker.publish([Message("2", "t", "q", b"{}", b"[]")])
    (delivery,) = eventually(lambda: worker.take(["q"], 1, 0.5))
    worker.settle([Settlement(delivery.receipt, Bury("failed"))])
    assert count_dead() == [1, 0, 1]


def test_a_queue_is_used_once_another_process_has_declared_it_and_not_after_its_deletion(vhost, open_broker):
    log = ServerLog(vhost)
    worker = open_broker(vhost.url())
    worker.admin.revive(parked_tasks=["t"])
    worker.publish_topology.declare_for_publishing(["q"])
    keeper = QueueKeepAlive(worker.address, worker.publish_topology)

    def errors_of_round() -> int:
        before = count_errors_after_a_marker(log, worker)
        keeper.run_round([QueueFeed("q", deque())], lambda: False)
        return count_errors_after_a_marker(log, worker) - before - 1

    def declare_and_await_use() -> None:
        open_broker(vhost.url()).publish_topology.delay_route("q", 1)
        assert errors_of_round() == 0
        for queue in (delays.QUEUES[0], due_queue):
            eventually(lambda name=queue: vhost.queue(name).get("message_stats", {}).get("get_empty"))

    due_queue = delays.due_queue("q")
    for _ in range(2):  # the first round only waits
        errors_of_round()
    declare_and_await_use()

    vhost.delete(due_queue)
    assert errors_of_round() > 0
    assert errors_of_round() == 0
    declare_and_await_use()


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    "definition",
    [
        {"max-length": 1},
        pytest.param({"max-length": 1, "overflow": "reject-publish"}, marks=pytest.mark.proof),
        pytest.param({"max-length": 1, "overflow": "drop-head"}, marks=pytest.mark.proof),
        pytest.param({"message-ttl": 1000}, marks=pytest.mark.proof),
        pytest.param({"message-ttl": 600_000, "dead-letter-exchange": "amq.fanout"}, marks=pytest.mark.proof),
    ],
    ids=str,
)
def test_delayed_and_long_tasks_run_once_under_a_policy(vhost, start, tmp_path, definition):
    # Only the highest level in use is limited: the server needs minutes to repeat a move to a full one.
    set_policy(vhost, definition, r"^celery_delayed_celeriac_2$|^celeriac\.")
    declare_delays(vhost)
    shop = start()
    shop.send(retries=1)
    for _ in range(8):
        shop.send(countdown=6)
    shop.send(until="go")
    eventually(lambda: any(name.startswith("celeriac.hold.") for name in vhost.names()), 20)
    (tmp_path / "go").touch()

    shop.assert_all_run()


@pytest.mark.parametrize("kind", ["quorum", pytest.param("classic", marks=pytest.mark.proof)])
def test_delayed_and_held_tasks_arrive_under_a_policy_that_replaces_the_routing_key(vhost, start, tmp_path, kind):
    set_policy(vhost, {"dead-letter-exchange": "amq.direct", "dead-letter-routing-key": "dead"})
    settings = {"task_default_queue_type": kind, "broker_native_delayed_delivery_queue_type": kind}
    shop = start(**settings)
    shop.send(until="go")
    eventually(lambda: vhost.queue("celery").get("message_stats", {}).get("ack"), 20, "the task is in a hold queue")
    assert "celeriac.front.celery" in vhost.names()
    shop.worker.kill_all()
    (tmp_path / "go").touch()
    for countdown in (5.5, 3.5, 2.5, 1.5):
        shop.send(countdown)
    shop.send(retries=1)

    start(**settings)
    shop.assert_all_run()


@pytest.mark.proof
@pytest.mark.parametrize("kind", ["classic", "quorum"])
@pytest.mark.parametrize(
    ("queue", "definition", "kept"),
    [
        ("q.dead", {"message-ttl": 500}, "none"),
        (PARKED, {"message-ttl": 500}, "none"),
        ("q.dead", {"max-length": 2}, "newest"),
        (PARKED, {"max-length": 2}, "all"),
        ("q.dead", {"max-length": 2, "overflow": "reject-publish"}, "all"),
        ("q.dead", {"expires": 5000}, "none"),
        (PARKED, {"expires": 5000}, "none"),
    ],
    ids=str,
)
def test_what_a_policy_leaves_of_dead_letters_without_a_worker(vhost, open_broker, kind, queue, definition, kept):
    set_policy(vhost, definition, queue)
    broker = open_broker(vhost.url(), queue_type=kind)
    ids = list("abcdef")
    broker.publish([Message(task_id, "t", "q", b"{}", b"[]") for task_id in ids])
    for delivery in broker.take(["q"], len(ids), 10):
        with suppress(BrokerUnavailable):  # a refused message stays held
            broker.settle([Settlement(delivery.receipt, Bury("why", parked=queue == PARKED))])
    held = [one.message.id for one in broker.unacked()]
    if "expires" in definition:
        eventually(lambda: queue not in vhost.names(), 20)

    expected = {"none": [], "newest": ids[-2:], "all": ids}[kept]

    def remaining_ids():
        time.sleep(2 * definition.get("message-ttl", 0) / 1000)  # each listing of a quorum queue starts that time again
        return sorted([letter.message.id for letter in broker.admin.dead("q", 10)] + held)

    eventually(lambda: remaining_ids() == expected)
    assert bool(held) == (kept == "all")


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("definition", [{"expires": 14_000}, {"message-ttl": 500}, {"max-length": 1}], ids=str)
def test_a_held_task_of_a_killed_worker_runs_again_under_a_policy(vhost, start, tmp_path, definition):
    set_policy(vhost, definition, r"^celeriac\.|^control$")
    shop = start()
    shop.send(until="go")
    eventually(lambda: any(name.startswith("celeriac.hold.") for name in vhost.names()), 20)
    eventually(lambda: vhost.queue("celery").get("message_stats", {}).get("ack"), 20)
    if "expires" in definition:
        await_expiry(vhost)
    shop.worker.kill_all()
    (tmp_path / "go").touch()

    start()
    eventually(lambda: set(lines(tmp_path / "noted")) == set(shop.sent), 40)


@pytest.mark.proof
@pytest.mark.timeout(900)
def test_a_task_that_meets_a_full_delay_queue_arrives_within_minutes(vhost, open_broker):
    set_policy(vhost, {"max-length": 1}, "^celery_delayed_celeriac_2$")
    declare_delays(vhost)
    broker = open_broker(vhost.url())
    due_at = time.time() + 14  # through the levels of eight and of four seconds
    broker.publish([Message("a", "t", "q", b"{}", b"[]", eta_at=due_at)])
    time.sleep(6.5)
    broker.publish([Message(task_id, "t", "q", b"{}", b"[]", eta_at=due_at) for task_id in "bcd"])
    late_s: list[int] = []

    def have_arrived() -> bool:
        time.sleep(1)
        late_s.extend(round(time.time() - due_at) for _ in vhost.take("q"))
        return len(late_s) >= 4

    eventually(have_arrived, 240)
    print(f"seconds late: {late_s}")
    assert max(late_s) < 240


def test_a_task_that_a_full_delay_queue_refuses_goes_to_its_task_queue(vhost, open_broker):
    set_policy(vhost, {"max-length": 1}, "^celery_delayed_celeriac_")
    declare_delays(vhost)
    broker = open_broker(vhost.url())

    def has_overflowed() -> bool:
        broker.publish([Message("a", "t", "q", b"{}", b"[]", eta_at=time.time() + 600)])
        return bool(vhost.look("q"))

    eventually(has_overflowed, 30)


def test_a_full_parked_queue_neither_drops_nor_doubles_a_task(vhost: Vhost, open_broker: Callable[..., AmqpBroker]):
    set_policy(vhost, {"max-length": 2}, PARKED)
    broker = open_broker(vhost.url())
    broker.publish([Message(task_id, "t", "q", b"{}", b"[]") for task_id in "abc"])
    settlements = [Settlement(one.receipt, Bury("unknown", parked=True)) for one in broker.take(["q"], 3, 10)]

    with pytest.raises(BrokerUnavailable, match=f"{PARKED}.*queue is full"):
        broker.settle(settlements)
    assert len(vhost.take(PARKED)) == 2
    broker.settle(settlements)

    assert [letter.message.id for letter in broker.admin.dead("q", 10)] == ["c"]


@pytest.mark.parametrize(
    "settings",
    [
        {},
        pytest.param(
            {"task_default_queue_type": "quorum", "task_default_exchange_type": "topic"}, marks=pytest.mark.proof
        ),
    ],
    ids=["classic", "quorum on a topic exchange"],
)
def test_countdowns_and_ping_work_under_a_limit_on_queues(vhost, start, settings):
    limit_queues(vhost, len(delays.TIERS[0]) + 6)
    shop = start(**settings)
    shop.send(countdown=3)
    shop.send(retries=1)

    shop.assert_all_run()
    assert len(shop.app.control.ping(timeout=30, limit=1)) == 1
    assert not vhost.names() & set(delays.QUEUES)
    eventually(lambda: not any("scratch" in name for name in vhost.names()))


@pytest.mark.usefixtures("kept_queues")
def test_optional_queues_leave_room_for_ping(vhost, start):
    limit_queues(vhost, 5)
    shop = start()
    shop.send(until="never")
    shop.await_log("there is no hold queue for celery")
    shop.await_log("the policy `expires` cannot be noticed")

    def is_answered() -> bool:
        with suppress(BrokerRejected):  # a test for room takes it for a moment
            return bool(shop.app.control.ping(timeout=30, limit=1))
        return False

    eventually(is_answered)
    assert "celeriac.front.celery" not in vhost.names()


@pytest.mark.never_rerun
@pytest.mark.proof
def test_no_countdown_is_lost_when_workers_are_killed_while_they_keep_the_queues(vhost, start, tmp_path):
    declare_delays(vhost)
    settings = {"task_default_queue_type": "quorum", "state_backend": f"sqlite:///{tmp_path}/state.db"}
    first = start(**settings)
    due_at = time.time() + 75
    for number in range(20):
        first.send(countdown=75 + number / 2)

    def count_rounds() -> int:
        logs = "".join(path.read_text() for path in vhost.server.folder.glob("log/*.log"))
        return len(re.findall(f"keep-alive.*granted access to vhost '{vhost.name}'", logs))

    shop = first
    while time.time() < due_at - 25:
        rounds = count_rounds()
        eventually(lambda before=rounds: count_rounds() > before, 20)
        time.sleep(random.uniform(0, 0.3))
        shop.worker.kill_all()
        shop = start(**settings)

    time.sleep(max(0, due_at + 12 - time.time()))
    first.assert_all_run()


def test_a_worker_goes_on_without_room_for_any_further_queue(vhost, start, open_broker, tmp_path):
    shop = start()
    shop.app.send_task("jobs.unknown")
    admin = open_broker(vhost.url()).admin
    eventually(lambda: admin.dead(None, 10))
    limit_queues(vhost, 1)
    shop.send(until="go")
    shop.await_log("there is no hold queue for celery")
    (tmp_path / "go").touch()
    shop.app.send_task("jobs.reject")
    shop.send(countdown=2)

    shop.assert_all_run()
    shop.await_log("'celery.dead': queue limit")
    assert shop.worker.stop() == 0
    assert len(admin.dead(None, 10)) == 1
    eventually(lambda: len(vhost.look("celery")) == 1, what="the rejected task is back")


def test_the_exemption_in_the_guide_replaces_the_owners_policy(vhost):
    (command,) = re.findall(r"rabbitmqctl (set_policy .*)", (ROOT / "docs/stores/rabbitmq.md").read_text())
    vhost.server.ctl(*shlex.split(command.replace("-p shop", f"-p {vhost.name}")))
    set_policy(vhost, {"expires": 500})
    exempt = {delays.QUEUES[3]: "quorum", "celeriac.front.q": "quorum", "q.dead": "classic", PARKED: "classic"}
    exempt[delays.due_queue("q")] = "quorum"
    for queue, kind in exempt.items():
        vhost.declare(queue, x_queue_type=kind)

    await_expiry(vhost)

    assert vhost.names() == set(exempt)

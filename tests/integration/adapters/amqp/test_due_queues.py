"""A task queue that does not take its due tasks stops the delays of no other queue, and loses none of its own."""

from __future__ import annotations

import json
import shlex
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac import Celeriac, Queue
from celeriac._core.model.errors import BrokerUnavailable
from celeriac._core.model.message import Message
from celeriac._core.model.stores.entities import Entities
from celeriac.adapters.amqp import delays
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.amqp.dead_letters import PARKED
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.cli import main
from support.servers.rabbit import RabbitServer, Vhost
from support.servers.rabbit_cluster import cluster
from support.servers.vhosts import declare_delays, vhosts_of
from support.waiting import SCALE, eventually
from support.workers import Worker, lines

pytestmark = [pytest.mark.slow, pytest.mark.never_rerun]
Opener = Callable[..., AmqpBroker]

IDS = [f"task-{number:02}" for number in range(40)]
"""More than the 32 unconfirmed messages at which a queue stops forwarding."""
DELAY_S = 2
"""One level. All tasks of a test share it, so that those of the faulty queue are ahead of the others."""
_REPEAT_AFTER_MS = "application:set_env(rabbit, dead_letter_worker_publisher_confirm_timeout, {})."
JOBS = """
from celeriac import Celeriac

app = Celeriac("jobs", broker={url!r}, broker_connection_timeout=30)


@app.task(bind=True)
def note(self):
    if self.request.delivery_info["routing_key"] == "celery" and not self.request.retries:
        raise self.retry(countdown={delay_s} + 0.9)
    with open("noted", "a") as file:
        print(self.request.id, file=file)
"""


@pytest.fixture
def vhost(rabbit_of_stages: RabbitServer) -> Iterator[Vhost]:
    """A virtual host whose new queues repeat a refused message after two seconds, instead of three minutes."""
    with vhosts_of(rabbit_of_stages).lent(has_delays=True) as lent:
        declare_delays(lent)
        rabbit_of_stages.evaluate(_REPEAT_AFTER_MS.format(2000))
        try:
            yield lent
        finally:
            rabbit_of_stages.evaluate(_REPEAT_AFTER_MS.format(180_000))


def send(broker: AmqpBroker, queue: str, ids: list[str]) -> None:
    due_at = time.time() + DELAY_S + 0.9
    broker.publish([Message(task_id, "jobs.note", queue, b"{}", b"[[],{},{}]", eta_at=due_at) for task_id in ids])


def prepare(broker: AmqpBroker, *queues: str) -> None:
    """Declare what delays need. For a minute, the broker then sends them without noticing a change on the server."""
    for queue in queues:
        broker.publish_topology.delay_route(queue, DELAY_S)


def take(vhost: Vhost, queue: str, count: int, after_each: Callable[[], object] = tuple) -> list[str]:
    ids: list[str] = []

    def has_all() -> bool:
        ids.extend(message.properties["correlation_id"] for message in vhost.take(queue))
        after_each()
        return len(ids) >= count

    eventually(has_all, 30, f"{count} tasks arrive in {queue}")
    return sorted(ids)


def assert_another_queue_goes_on(vhost: Vhost, sender: AmqpBroker) -> None:
    send(sender, "other", ["other"])
    assert take(vhost, "other", 1) == ["other"]


def set_length(vhost: Vhost, queue: str, length: int) -> None:
    definition = {"max-length": length, "overflow": "reject-publish"}
    vhost.server.http("PUT", f"policies/{vhost.quoted}/length", {"pattern": f"^{queue}$", "definition": definition})


@pytest.mark.parametrize("kind", ["classic", pytest.param("quorum", marks=pytest.mark.proof)])
def test_the_tasks_of_a_full_queue_arrive_when_it_has_room(vhost: Vhost, open_broker: Opener, kind: str) -> None:
    sender = open_broker(vhost.url(), queue_type=kind)
    prepare(sender, "full", "other")
    set_length(vhost, "full", 30)
    accepted: list[str] = []

    def is_full() -> bool:
        try:
            sender.publish([Message("first", "t", "full", b"{}", b"[]")])
        except BrokerUnavailable:
            return True
        accepted.append("first")
        return False

    try:
        eventually(is_full)
        send(sender, "full", IDS)
        assert_another_queue_goes_on(vhost, sender)
        assert len(vhost.look("full")) == len(accepted)
        assert take(vhost, "full", len(accepted + IDS)) == accepted + IDS
    finally:
        vhost.server.http("DELETE", f"policies/{vhost.quoted}/length")


BOUNDED = {"x-max-length": 10, "x-overflow": "reject-publish"}


@pytest.mark.parametrize("kind", ["classic", pytest.param("quorum", marks=pytest.mark.proof)])
def test_refused_tasks_are_counted_and_an_idle_worker_warns_of_them(
    vhost: Vhost, tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    vhost.server.evaluate(_REPEAT_AFTER_MS.format(600_000))
    queues = {"bounded": {"queue_arguments": BOUNDED | {"x-queue-type": kind}}}
    settings = {"task_queues": queues, "task_default_queue": "bounded", "state_backend": f"sqlite:///{tmp_path}/s.db"}
    (tmp_path / "jobs.py").write_text(JOBS.format(url=vhost.url(), delay_s=0) + f"app.conf.update({settings!r})\n")

    def counts() -> tuple[int, int]:
        assert main(["queues", "--json", "--interval=0"], app=app) == 0
        (row,) = json.loads(capsys.readouterr().out)
        return row["ready"], row["delayed"]

    with Celeriac("jobs", broker=vhost.url(), set_as_current=False, broker_connection_timeout=30, **settings) as app:
        app.send_task("jobs.note", countdown=200)
        for task_id in IDS:
            app.send_task("jobs.note", task_id=task_id, countdown=DELAY_S + 0.9)
        eventually(lambda: sum(counts()) == len(IDS), 30)

        worker = Worker(tmp_path, "-c", "1")
        try:
            eventually(lambda: "queue bounded is empty, but" in worker.output(), 60)
            refused_count = len(IDS) - len(lines(tmp_path / "noted"))
            assert f"but {refused_count} of its delayed tasks are overdue" in worker.output()
            assert counts() == (0, refused_count)
            assert vhost.queue(delays.due_queue("bounded"))["messages"] == refused_count
        finally:
            worker.kill_all()


@pytest.mark.parametrize("ending", ["arrival", "purge"])
def test_a_task_is_no_longer_counted_once_it_has_left_its_bounded_queue(
    vhost: Vhost, open_broker: Opener, tmp_path: Path, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("celeriac.adapters.amqp.refused._OVERDUE_S", -1)
    entities = Entities([Queue("bounded", queue_arguments=BOUNDED), Queue("other")])
    broker = open_broker(vhost.url(), entities=entities, state=SqliteBackend(f"sqlite:///{tmp_path}/state.db", {}))
    for queue in ("bounded", "other"):
        prepare(broker, queue)
        send(broker, queue, IDS[:2])
    eventually(lambda: [depth.ready for depth in broker.admin.depth()] == [2, 2])
    eventually(lambda: broker.refused.count_overdue("bounded") == 2)
    assert [depth.delayed for depth in broker.admin.depth()] == [0, 0]

    for queue in ("bounded", "other"):
        if ending == "purge":
            assert broker.admin.purge(queue) == 2
        else:
            assert broker.take([queue], 2, 10)
    eventually(lambda: not any(depth.ready or depth.delayed for depth in broker.admin.depth()))


@pytest.mark.parametrize("deleted", [["gone"], ["gone", delays.due_queue("gone")]], ids=["alone", "with its due queue"])
def test_the_tasks_of_a_deleted_queue_are_parked_until_it_exists_again(
    vhost: Vhost, open_broker: Opener, deleted: list[str], caplog: pytest.LogCaptureFixture, monkeypatch
) -> None:
    monkeypatch.setattr("celeriac.adapters.amqp.admin._UNPARK_INTERVAL_S", 0.0)
    monkeypatch.setattr("celeriac.adapters.amqp.admin._UNPARK_PAUSE_FACTOR", 0)
    sender = open_broker(vhost.url())
    # The worker of another app, which knows neither the queue nor the task.
    worker = open_broker(vhost.url()).admin
    worker.revive(parked_tasks=["own"])
    prepare(sender, "gone", "other")
    for queue in deleted:
        vhost.delete(queue)

    send(sender, "gone", IDS)
    assert_another_queue_goes_on(vhost, sender)
    eventually(lambda: sorted(letter.message.id for letter in worker.dead("gone", 100)) == IDS)
    assert worker.revive(parked_tasks=["own"]) == worker.revive(parked_tasks=["jobs.note"]) == 0
    assert caplog.text.count("delayed tasks are due for queue gone, which does not exist") == 1
    assert "gone" not in vhost.names()

    vhost.declare("gone")
    assert take(vhost, "gone", len(IDS), lambda: worker.revive(parked_tasks=["own"])) == IDS
    assert not vhost.look(PARKED)


def test_tasks_arrive_without_their_due_queue(vhost: Vhost, open_broker: Opener) -> None:
    sender = open_broker(vhost.url())
    prepare(sender, "q")
    vhost.delete(delays.due_queue("q"))
    send(sender, "q", IDS)
    assert take(vhost, "q", len(IDS)) == IDS


def test_without_a_parked_queue_the_due_queue_keeps_the_tasks_of_a_deleted_queue(
    vhost: Vhost, open_broker: Opener
) -> None:
    """As in a virtual host that has only Celery's workers."""
    sender = open_broker(vhost.url())
    prepare(sender, "gone", "other")
    vhost.delete("gone")
    send(sender, "gone", IDS)
    assert_another_queue_goes_on(vhost, sender)

    prepare(open_broker(vhost.url()), "gone")
    assert take(vhost, "gone", len(IDS)) == IDS


def test_only_the_due_queue_of_a_temporary_queue_expires(vhost: Vhost, open_broker: Opener) -> None:
    entities = Entities([Queue("temporary", auto_delete=True), Queue("lasting")])
    prepare(open_broker(vhost.url(), entities=entities), "temporary", "lasting")
    assert vhost.queue(delays.due_queue("temporary"))["arguments"]["x-expires"] == 86_400_000
    assert "x-expires" not in vhost.queue(delays.due_queue("lasting"))["arguments"]


def test_a_user_who_may_not_declare_needs_an_existing_due_queue(
    vhost: Vhost, open_broker: Opener, caplog: pytest.LogCaptureFixture
) -> None:
    prepare(open_broker(vhost.url()), "prepared")
    vhost.declare("new")
    user = f"sender-{vhost.name}"
    vhost.server.make_user(user)
    try:
        vhost.server.allow(user, vhost.name, configure="^$")
        sender = open_broker(vhost.url(user=user))
        messages = [Message("id", "t", queue, b"{}", b"[]", eta_at=100.0) for queue in ("prepared", "new")]
        assert [route.delay_s for route in sender.publish_topology.routes(messages, now=0.0)] == [100.0, 0.0]
        assert "delayed tasks of queue new wait in a worker" in caplog.text
    finally:
        vhost.server.drop_user(user)


@pytest.mark.parametrize("kind", ["classic", pytest.param("quorum", marks=pytest.mark.proof)])
def test_a_worker_with_the_printed_permissions_names_a_deleted_queue_whose_tasks_can_be_retried(
    vhost: Vhost, open_broker: Opener, tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    user = f"worker-{vhost.name}"
    url = vhost.url(user=user)
    queues = f"app.conf.update(task_default_queue_type={kind!r}, task_routes={{'x': {{'queue': 'retired'}}}})\n"
    (tmp_path / "jobs.py").write_text(JOBS.format(url=url, delay_s=DELAY_S) + queues)
    app = Celeriac("jobs", broker=url, set_as_current=False, task_routes={"x": {"queue": "retired"}})
    vhost.server.make_user(user)
    with app:
        assert main(["schema"], app=app) == 0
        vhost.server.allow(user, vhost.name, *shlex.split(capsys.readouterr().out.splitlines()[-1])[-3:])
        worker = Worker(tmp_path, "-c", "1", "-Q", "celery")
        try:
            worker.ready()
            with closing(open_broker(url)) as sender:
                prepare(sender, "retired")
                vhost.delete("retired")
                send(sender, "retired", IDS)
            app.send_task("jobs.note", task_id="retried", countdown=DELAY_S + 0.9)
            eventually(lambda: lines(tmp_path / "noted") == ["retried"], 30)
            eventually(lambda: "delayed tasks are due for queue retired" in worker.output(), 60)
            assert main(["failures", "list", "--parked"], app=app) == 0
            assert "its queue was deleted" in capsys.readouterr().out
            assert main(["retry", *IDS], app=app) == 0
            assert take(vhost, "retired", len(IDS)) == IDS
        finally:
            worker.kill_all()
            vhost.server.drop_user(user)


@pytest.mark.proof
@pytest.mark.timeout(600)
def test_the_tasks_of_a_classic_queue_on_a_lost_node_arrive_when_it_returns(
    open_broker: Opener, tmp_path: Path
) -> None:
    with cluster(tmp_path) as (first, second, lost):
        vhost = first.make_vhost()
        declare_delays(vhost)
        # After the levels were created, which would otherwise get past a refused message sooner.
        for member in (first, second):
            member.evaluate(_REPEAT_AFTER_MS.format(round(2000 * SCALE)))
        with closing(open_broker(lost.url(vhost.name))) as owner:
            owner.publish_topology.declare_for_publishing(["absent"])
        sender = open_broker(vhost.url())
        worker = open_broker(vhost.url()).admin
        worker.revive(parked_tasks=["own"])
        prepare(sender, "absent", "other")
        assert vhost.queue("absent")["node"] == lost.node
        lost.kill()

        send(sender, "absent", IDS)
        assert_another_queue_goes_on(vhost, sender)

        lost.start()
        assert take(Vhost(lost, vhost.name), "absent", len(IDS), lambda: worker.revive(parked_tasks=["own"])) == IDS

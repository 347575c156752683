"""The processes of one broker share their state, whatever their node, URL and rights. Those of two brokers do not."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import product
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import redis

from celeriac import Celeriac
from celeriac._core.model.message import Bury, ErrorSummary, Message, Settlement
from celeriac._core.monitoring.scope_watch import watching_scope
from celeriac._settings.adapters import make_broker, make_state
from celeriac.adapters.amqp.broker import AmqpBroker
from celeriac.adapters.base import identity
from celeriac.adapters.base.state import StateStore
from celeriac.exceptions import TaskRevokedError
from celeriac.operations import FailureFilter
from celeriac.operations.migrate.handover import hand_over_state
from support.doctor import messages
from support.reruns import never_rerun
from support.servers.rabbit import PATIENT, Vhost
from support.servers.rabbit_cluster import cluster
from support.servers.rabbit_names import NamedNode
from support.waiting import SCALE, eventually
from support.workers import APPS, Site

pytestmark = pytest.mark.slow

WAIT_S = 30 * SCALE
JOBS = APPS / "rights_jobs.py"
CONFIGURE = {
    "all": ".*",
    "scratch": r"^(celery|celeriac\.scratch\..*)$",
    "celery": r"^(celery|amq\.default|celeryev.*|.*\.pidbox)$",
    "none": "^$",
    "blind": "^$",
}
"""By kind of user. "blind" cannot even ask for a marker."""
CAN_MARK = ("all", "scratch", "celery")


class Fleet:
    """The nodes and processes of one virtual host, with one state store."""

    def __init__(self, vhost: Vhost, state_url: str, stack: ExitStack) -> None:
        self.vhost = vhost
        self.state_url = state_url
        self.stack = stack

    def node(self, name: str, *, of_other_cluster: bool = False) -> NamedNode:
        vhosts = None
        if of_other_cluster:
            other = self.vhost.server.make_vhost()
            self.stack.callback(other.drop)
            vhosts = (self.vhost.name, other.name)
        return self.stack.enter_context(closing(NamedNode(self.vhost.server.port, name, vhosts)))

    def url(self, node: NamedNode, user: str = "") -> str:
        return self.vhost.url(port=node.port, user=user, **PATIENT)

    def user(self, rights: str) -> str:
        server = self.vhost.server
        name = f"{rights}-{uuid4().hex}"
        server.make_user(name)
        self.stack.callback(server.drop_user, name)
        server.allow(name, self.vhost.name, configure=CONFIGURE[rights], write="^$", read="^$")
        return name

    def process(self, node: NamedNode, user: str = "", **settings: Any) -> AmqpBroker:
        settings.setdefault("state_backend", self.state_url)
        with Celeriac(broker=self.url(node, user), set_as_current=False, **settings) as app:
            broker = self.stack.enter_context(closing(make_broker(app.conf)))
        broker.open()
        return broker

    def app(self, node: NamedNode, user: str = "", **settings: Any) -> Celeriac:
        settings.setdefault("backend", self.state_url)
        return self.stack.enter_context(Celeriac(broker=self.url(node, user), set_as_current=False, **settings))

    def check(self, node: NamedNode, user: str = "", **settings: Any) -> str:
        """Make the check of a worker's start, and return its warnings."""
        return " ".join(each.text for each in self.app(node, user, **settings).operations.health.of_state())

    def site(self, folder: Path, url: str) -> Site:
        folder.mkdir(exist_ok=True)
        return self.stack.enter_context(closing(Site(folder, JOBS, url, self.state_url)))

    def markers(self) -> list[str]:
        return [name for name in self.vhost.names("exchanges") if ".identity." in name]

    def delete_markers(self) -> None:
        for name in self.markers():
            self.vhost.server.http("DELETE", f"exchanges/{self.vhost.quoted}/{name}")


@pytest.fixture
def fleet(rabbit_vhost: Vhost, redis_url: str) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(rabbit_vhost, redis_url, stack)


@pytest.fixture
def prompt_rechecks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "RECHECK_S", 0.0)


def revoke(process: AmqpBroker) -> str:
    task_id = uuid4().hex
    process.state.cancel([task_id], 60)
    return task_id


def sees(process: AmqpBroker, task_id: str) -> bool:
    return bool(process.state.cancelled([task_id]))


def share_state(first: AmqpBroker, second: AmqpBroker) -> bool:
    directions = {sees(second, revoke(first)), sees(first, revoke(second))}
    assert len(directions) == 1
    return directions.pop()


def assert_state_reaches_each_node(
    folder: Path, urls: Sequence[str], state_url: str, between: Callable[[], None]
) -> None:
    with ExitStack() as stack:
        client, host, operator = (stack.enter_context(closing(Site(folder, JOBS, url, state_url))) for url in urls)
        for site in (client, operator):
            site.app.conf.broker_connection_timeout = WAIT_S
        operator.app.operations.queues.pause("paused")
        paused = client.send("charge", queue="paused")
        revoked = client.send("charge")
        revoked.revoke()
        broken = client.send("broken")
        between()
        host.start_worker("-c", "1", "-Q", "celery,paused")
        eventually(lambda: client.app.operations.failures.list().tasks, WAIT_S)
        host.release("repair")
        client.app.operations.failures.retry(FailureFilter())
        assert broken.get(WAIT_S) == "repaired"
        with never_rerun(), pytest.raises(TaskRevokedError):
            revoked.get(WAIT_S)
        assert not host.lines("charged")
        client.app.operations.queues.resume("paused")
        assert paused.get(WAIT_S) == 1


def test_revocations_pauses_and_failures_reach_nodes_with_other_names(fleet: Fleet, tmp_path: Path) -> None:
    urls = [fleet.url(fleet.node(name)) for name in "abc"]
    assert_state_reaches_each_node(tmp_path, urls, fleet.state_url, between=lambda: None)


@pytest.mark.proof
@pytest.mark.timeout(600)
def test_a_real_cluster_shares_state_also_without_the_node_that_added_the_marker(
    tmp_path: Path, redis_url: str
) -> None:
    with cluster(tmp_path) as members:
        urls = [member.url(**PATIENT) for member in members]
        assert_state_reaches_each_node(tmp_path, urls, redis_url, between=members[-1].kill)


@pytest.mark.proof_variants("name")
@pytest.mark.parametrize("in_common", ["url", "name", "nothing"])
def test_users_with_any_rights_share_state(fleet: Fleet, in_common: str, tmp_path: Path) -> None:
    users = {rights: fleet.user(rights) for rights in CONFIGURE}
    first_node = fleet.node("a")
    second_node = first_node if in_common == "url" else fleet.node("a")
    for first, second in product(CONFIGURE, repeat=2):
        if in_common == "nothing" and (first not in CAN_MARK or second == "blind"):
            continue  # the next test
        fleet.delete_markers()
        state_url = f"sqlite:///{tmp_path}/{first}-{second}.db"
        first_node.name = "a"
        first_node.checks_passive = first == "blind"
        with closing(fleet.process(first_node, users[first], state_backend=state_url)) as writer:
            task_id = revoke(writer)
            second_node.name = "a" if in_common == "name" else "b"
            second_node.checks_passive = second == "blind"
            with closing(fleet.process(second_node, users[second], state_backend=state_url)) as reader:
                assert sees(reader, task_id), (first, second)
                assert share_state(writer, reader), (first, second)


def test_a_url_whose_first_process_could_not_recognize_the_broker_is_reported(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    worker = fleet.process(fleet.node("a"))
    revoke(worker)
    strict_node = fleet.node("b")
    strict_node.checks_passive = True
    blind = fleet.user("blind")
    assert not sees(worker, revoke(fleet.process(strict_node, blind)))
    assert "grant the right for a marker" in caplog.text
    assert "grant the right for a marker" in fleet.check(strict_node, blind)
    strict_node.checks_passive = False
    assert f"also the marker of 'a/{fleet.vhost.name}'" in fleet.check(strict_node)


def test_processes_that_start_together_agree(fleet: Fleet) -> None:
    processes = [fleet.process(fleet.node(name)) for name in "aabbccdd"]
    with ThreadPoolExecutor(len(processes)) as threads:
        ids = list(threads.map(revoke, processes))
    assert all(process.state.cancelled(ids).keys() == set(ids) for process in processes)


@pytest.mark.parametrize("name", ["a", "b"])
def test_two_clusters_share_nothing_even_if_they_report_one_name(
    fleet: Fleet, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    other_node = fleet.node(name, of_other_cluster=True)
    other = fleet.process(other_node)
    assert not share_state(fleet.process(fleet.node("a")), other)
    assert ("has reported the same name" in caplog.text) == (name == "a")
    third_node = fleet.node("a")
    third_node.vhosts = other_node.vhosts
    assert share_state(other, fleet.process(third_node))


def store_everything(app: Celeriac) -> None:
    app.task(name="task", shared=False)(lambda: None)
    app.schedules.add("stored", "task", 3600)
    app.operations.queues.pause_task("task")
    app.operations.queues.pause("mail")
    with closing(make_broker(app.conf)) as broker:
        broker.open()
        broker.admin.cancel(["revoked"])
        message = Message("failed", "task", "celery", b"{}", b"[]")
        broker.settle([Settlement(None, Bury("failed", error=ErrorSummary("E", ""), failed=True, message=message))])


def state_of(app: Celeriac) -> list[bool]:
    with closing(make_broker(app.conf)) as broker:
        broker.open()
        found = [broker.state.paused(["mail"]), broker.state.cancelled(["revoked"]), broker.failures.find(["failed"])]
    entries = [info.name for info in app.schedules.list()]
    return [*map(bool, found), bool(app.operations.queues.paused_tasks()), "stored" in entries]


def test_all_state_survives_the_loss_of_the_marker_and_a_later_rename(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    node = fleet.node("a")
    store_everything(fleet.app(node))
    assert not caplog.text
    fleet.delete_markers()
    node.name = "b"
    assert all(state_of(fleet.app(node)))
    assert not fleet.check(node)
    assert all(state_of(fleet.app(fleet.node("c"))))
    assert caplog.text.count("recorded for its URL") == 1


def test_all_state_survives_a_switch_to_a_broker_that_was_tried_and_each_check_reports_it(fleet: Fleet) -> None:
    node = fleet.node("blue")
    store_everything(fleet.app(node))
    green = fleet.node("green", of_other_cluster=True)
    assert not any(state_of(fleet.app(green)))
    assert "has pauses and stored periodic tasks of the broker 'blue/" in fleet.check(green)
    node.name = green.name
    node.vhosts = green.vhosts
    assert all(state_of(fleet.app(node)))
    for _ in range(2):
        assert "also the marker of 'green/" in fleet.check(node)
        assert "also the marker of 'blue/" in fleet.check(green)
    renamed = fleet.node("green")
    renamed.vhosts = green.vhosts
    assert all(state_of(fleet.app(renamed)))
    namespace = f"blue/{fleet.vhost.name}"
    assert all(state_of(fleet.app(green, state_namespace=namespace)))
    assert not fleet.check(green, state_namespace=namespace)


def test_a_paused_queue_is_reported_after_a_change_of_the_broker_or_the_result_backend(
    fleet: Fleet, tmp_path: Path
) -> None:
    node = fleet.node("a")
    other = fleet.node("b", of_other_cluster=True)
    queues = fleet.app(node).operations.queues
    queues.pause("mail")
    assert "Set state_backend" in fleet.check(node, backend=f"sqlite:///{tmp_path}/results.db")
    assert "has pauses of the broker 'a/" in fleet.check(other)
    queues.resume("mail")
    assert not fleet.check(other)


@pytest.mark.parametrize("lasting", ["schedule", "pause"])
@pytest.mark.parametrize("backend", ["sqlite", "rpc"])
def test_another_result_backend_is_reported_only_to_an_app_with_the_same_default_queue(
    fleet: Fleet, tmp_path: Path, caplog: pytest.LogCaptureFixture, lasting: str, backend: str
) -> None:
    node = fleet.node("a")
    url = "rpc://" if backend == "rpc" else f"sqlite:///{tmp_path}/results.db"
    assert not fleet.check(node, backend=url)
    shop = fleet.app(node)
    if lasting == "schedule":
        shop.task(name="task", shared=False)(lambda: None)
        shop.schedules.add("stored", "task", 3600)
    else:
        shop.operations.queues.pause("mail")
    assert "Set state_backend" in fleet.check(node, backend=url)
    with watching_scope(fleet.app(node, backend=url)._celeriac):
        assert "Set state_backend" in caplog.text
    assert not fleet.check(node, backend=url, task_default_queue="billing")
    assert not fleet.check(node, backend=url, state_backend="disabled")


def test_all_state_follows_a_broker_that_is_migrated(fleet: Fleet) -> None:
    old = fleet.app(fleet.node("a"))
    store_everything(old)
    new = fleet.node("b", of_other_cluster=True)
    assert hand_over_state(old.conf, old.conf.broker_url, fleet.url(new), is_whole=False) is None
    further_node = fleet.node("c")
    further_node.vhosts = new.vhosts
    for node in (further_node, new):
        assert all(state_of(fleet.app(node)))
        assert not fleet.check(node)


@pytest.mark.usefixtures("prompt_rechecks")
def test_running_and_new_processes_agree_after_the_store_was_emptied(fleet: Fleet) -> None:
    worker = fleet.process(fleet.node("a"))
    revoke(worker)
    node = fleet.node("b")
    for _ in range(3):
        with redis.Redis.from_url(fleet.state_url) as store:
            store.flushdb()
        assert share_state(fleet.process(node), worker)
    assert len(fleet.markers()) == 2


def test_a_process_that_may_only_read_the_store_finds_the_state(fleet: Fleet) -> None:
    fleet.process(fleet.node("a")).state.pause("mail", True)
    store = fleet.stack.enter_context(redis.Redis.from_url(fleet.state_url))
    store.execute_command("ACL", "SETUSER", "viewer", "on", ">word", "~*", "+@all", "-@write")
    fleet.stack.callback(store.execute_command, "ACL", "DELUSER", "viewer")
    viewer = fleet.process(fleet.node("b"), state_backend=fleet.state_url.replace("//", "//viewer:word@"))
    assert viewer.state.paused(["mail"])


def test_a_sender_needs_neither_the_store_nor_a_marker(fleet: Fleet) -> None:
    sender = fleet.process(fleet.node("a"), state_backend="redis://127.0.0.1:1")
    sender.publish([Message("a", "t", "celery", b"{}", b"[]")])
    assert not fleet.markers()


def test_state_namespace_separates_equal_urls_and_applies_only_to_the_apps_own_broker(fleet: Fleet) -> None:
    node = fleet.node("a")
    clone = fleet.process(node, state_namespace="clone")
    assert share_state(clone, fleet.process(fleet.node("b"), state_namespace="clone"))
    assert not fleet.markers()
    assert not share_state(clone, fleet.process(node))
    with Celeriac(
        broker=fleet.url(node), backend=fleet.state_url, state_namespace="clone", set_as_current=False
    ) as app:
        for url, is_own in ((fleet.url(node, fleet.user("none")), True), (fleet.url(fleet.node("b")), False)):
            with closing(make_broker(app.conf, url=url)) as broker:
                assert share_state(clone, broker) == is_own


def test_doctor_names_the_revocations_and_failures_of_other_identities(fleet: Fleet, tmp_path: Path) -> None:
    node = fleet.node("a")
    store_everything(fleet.app(node, state_namespace="old"))
    revoke(fleet.process(fleet.node("neighbour", of_other_cluster=True)))
    report = json.loads(fleet.site(tmp_path, fleet.url(node)).cli("doctor", "--json", "-t", "0").stdout)
    neighbour, old = messages(report["findings"], "state").splitlines()
    assert neighbour.startswith("note: the state store has revocations under 'neighbour/")
    assert old.startswith("note: the state store has failures and pauses and revocations under 'old'")


def test_the_identity_moves_with_the_state_store(fleet: Fleet, tmp_path: Path) -> None:
    node = fleet.node("a")
    task_id = revoke(fleet.process(node))
    destination = f"sqlite:///{tmp_path}/new.db"
    done = fleet.site(tmp_path, fleet.url(node)).cli("migrate", fleet.state_url, destination)
    assert done.returncode == 0, done.stdout + done.stderr
    assert sees(fleet.process(fleet.node("b"), state_backend=destination), task_id)


@pytest.mark.parametrize("server", ["redis_url", pytest.param("postgres_url", marks=pytest.mark.proof)])
def test_brokers_that_store_keys_have_one_identity_under_each_host_name(
    server: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    def identity_of(url: str) -> str:
        with (
            Celeriac(broker=url, backend=f"sqlite:///{tmp_path}/state.db", set_as_current=False) as app,
            closing(make_broker(app.conf)) as broker,
            closing(StateStore(make_state(app.conf), broker, "broker")) as store,
        ):
            broker.open()
            return store.identity.name()

    url = request.getfixturevalue(server)
    assert "127.0.0.1" in url
    assert identity_of(url) == identity_of(url.replace("127.0.0.1", "127.1"))
    assert identity_of(url) != identity_of(f"sqlite:///{tmp_path}/other.db")

"""Declaring queues, exchanges, bindings and delay queues on a real server, and using existing ones."""

from __future__ import annotations

import os
import signal
import threading
import time
import warnings
from collections.abc import Callable, Iterator

import pytest

from celeriac import Binding, Broadcast, Exchange, Queue
from celeriac._core.model.message import Message
from celeriac._core.model.stores.entities import Entities
from celeriac.adapters.amqp.celery_delays import DELAY_S_MAX, level_declarations, queue_bindings, with_delay
from celeriac.adapters.amqp.client.publisher import AmqpPublisher, Outgoing
from celeriac.adapters.amqp.client.shared import SharedAmqpConnection
from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.amqp.declare import DeadLetterExchange, Declarer, KnownQueue
from celeriac.adapters.amqp.delays import DELIVERY, ENTRY, QUEUES, due_queue
from celeriac.adapters.amqp.messages.tasks import encode_message
from celeriac.adapters.amqp.topology import AmqpTopology, Route
from celeriac.exceptions import BrokerMisconfigured, BrokerRejected, CeleriacWarning
from support.servers.rabbit import PATIENT, Vhost
from support.waiting import SCALE, WAIT_S, eventually

pytestmark = pytest.mark.slow

TASKS = Exchange("tasks", "topic")
QUORUM = {"x-queue-type": "quorum"}


class Client:
    """A client that declares and publishes."""

    def __init__(self, url: str, entities: Entities | None = None) -> None:
        self.connection = SharedAmqpConnection(AmqpAddress.parse(url, PATIENT), "test")
        # Default to classic delay queues, which are quicker to create and to clean up.
        self.topology = AmqpTopology(self.connection, entities or Entities(delay_kind="classic"))
        self.publisher = AmqpPublisher(SharedAmqpConnection(AmqpAddress.parse(url, PATIENT), "test-send"))

    def send(self, *messages: Message) -> list[Route]:
        routes = self.topology.routes(messages, time.time())
        self.publisher.publish(
            [route.address(*encode_message(message)) for route, message in zip(routes, messages, strict=True)]
        )
        return routes

    def close(self) -> None:
        self.publisher.close()
        self.connection.close()


@pytest.fixture
def connect(rabbit_vhost: Vhost) -> Iterator[Callable[..., Client]]:
    clients: list[Client] = []

    def make(entities: Entities | None = None, url: str = "") -> Client:
        clients.append(Client(url or rabbit_vhost.url(), entities))
        return clients[-1]

    yield make
    for client in clients:
        client.close()


def delay_key(key: str, delay_s: float) -> str:
    return with_delay("0." * 28 + key, delay_s)


def message(queue: str, task_id: str = "id", **fields) -> Message:
    return Message(task_id, "task", queue, b"{}", b"[[],{},{}]", **fields)


def ids(vhost: Vhost, queue: str) -> list[str]:
    return [str(queued.properties["correlation_id"]) for queued in vhost.take(queue)]


def soon(vhost: Vhost, queue: str, count: int) -> list[str]:
    """Consume until `count` messages have arrived or `WAIT_S` has passed, and return their ids."""
    received_ids: list[str] = []
    deadline = time.monotonic() + WAIT_S
    while len(received_ids) < count and time.monotonic() < deadline:
        received_ids += ids(vhost, queue)
        time.sleep(0.02)
    return received_ids


# ---------------------------------------------------------------- declarations


def test_a_queue_is_declared_with_its_exchange_and_its_binding(connect: Callable[..., Client], rabbit_vhost: Vhost):
    assert connect().topology.declare_for_consuming("celery") == KnownQueue("celery", "classic")
    queue = rabbit_vhost.queue("celery")
    assert (queue["durable"], queue["auto_delete"], queue["exclusive"]) == (True, False, False)
    assert queue["arguments"] == rabbit_vhost.filled_in({})
    assert {(binding["source"], binding["routing_key"]) for binding in rabbit_vhost.bindings("celery")} == {
        ("", "celery"),
        ("celery", "celery"),
    }


@pytest.mark.never_rerun
def test_each_queue_is_declared_once_per_connection(connect: Callable[..., Client], rabbit_vhost: Vhost):
    client = connect()
    client.send(message("q"))
    rabbit_vhost.delete("q")
    assert client.topology.routes([message("q")], time.time()), "what is known is not asked for again"
    assert "q" not in rabbit_vhost.names()
    client.topology.forget(["q"])
    client.send(message("q"))
    assert ids(rabbit_vhost, "q") == ["id"]


@pytest.mark.never_rerun
def test_after_a_lost_connection_all_is_declared_again(connect: Callable[..., Client], rabbit_vhost: Vhost):
    client = connect()
    client.topology.declare_for_publishing(["q"])
    rabbit_vhost.delete("q")
    client.connection.close()
    client.connection.open()
    client.send(message("q"))
    assert ids(rabbit_vhost, "q") == ["id"]


def test_one_send_declares_the_queues_of_all_its_messages(connect: Callable[..., Client], rabbit_vhost: Vhost):
    names = [f"q{n}" for n in range(50)]
    client = connect()
    client.send(*[message(name, name) for name in names])
    assert rabbit_vhost.names() == set(names)
    assert [ids(rabbit_vhost, name) for name in names] == [[name] for name in names]


@pytest.mark.parametrize(
    ("theirs", "known"),
    [
        ({"x_max_priority": 7}, KnownQueue("q", "classic", 7)),
        ({"x_queue_type": "quorum"}, KnownQueue("q", "quorum")),
        (
            {"x_message_ttl": 60_000, "x_max_length": 5, "x_dead_letter_exchange": "dlx", "x_max_priority": 3},
            KnownQueue("q", "classic", 3, dead_letter_exchange=DeadLetterExchange("dlx")),
        ),
        (
            {"x_single_active_consumer": True, "x_overflow": "reject-publish"},
            KnownQueue("q", "classic", is_single_active=True),
        ),
        ({"durable": False, "auto_delete": True}, KnownQueue("q", "classic", needs_consumer=True)),
        # All workers may be busy for ten minutes, but not for a week.
        ({"x_expires": 600_000}, KnownQueue("q", "classic", needs_consumer=True)),
        ({"x_expires": 7 * 24 * 3_600_000}, KnownQueue("q", "classic")),
    ],
    ids=str,
)
def test_a_queue_that_exists_with_other_arguments_is_used_as_it_is(
    connect: Callable[..., Client], rabbit_vhost: Vhost, theirs, known
):
    rabbit_vhost.declare("q", **theirs)
    client = connect()
    assert client.topology.declare_for_consuming("q") == known
    client.topology.declare_for_publishing(["q", "other"])
    assert rabbit_vhost.names() == {"q", "other"}
    arguments = {name.replace("_", "-"): value for name, value in theirs.items() if name.startswith("x_")}
    assert rabbit_vhost.queue("q")["arguments"] == rabbit_vhost.filled_in(arguments)


def test_an_existing_classic_queue_is_used_although_a_quorum_queue_is_configured(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    rabbit_vhost.declare("q")
    configured_queue = Queue("q", queue_arguments=QUORUM, message_ttl=5, max_length=9)
    assert connect(Entities([configured_queue])).topology.declare_for_consuming("q") == KnownQueue("q", "classic")


def test_queue_types_are_detected_on_servers_that_fill_in_a_default_type(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    rabbit_vhost.declare("plain")
    rabbit_vhost.declare("typed", x_queue_type="classic", x_max_priority=4)
    rabbit_vhost.declare("quorum", x_queue_type="quorum")
    client = connect()
    client.connection.open()
    # Make the client treat this server as RabbitMQ 4, which fills in a default queue type.
    client.connection.server = {**client.connection.server, "version": "4.1.0"}
    client.topology.declare_for_publishing(["plain", "typed", "quorum", "new"])
    queues = [client.topology.known(name) for name in ("plain", "typed", "quorum", "new")]
    assert queues == [
        KnownQueue("plain", "classic"),
        KnownQueue("typed", "classic", 4),
        KnownQueue("quorum", "quorum"),
        KnownQueue("new", "classic"),
    ]
    assert rabbit_vhost.queue("new")["arguments"] == rabbit_vhost.filled_in({})


def test_an_exchange_of_another_type_leaves_its_queue_reachable(connect: Callable[..., Client], rabbit_vhost: Vhost):
    rabbit_vhost.server.http("PUT", f"exchanges/{rabbit_vhost.quoted}/q", {"type": "fanout", "durable": True})
    client = connect()
    client.send(message("q"))
    assert ids(rabbit_vhost, "q") == ["id"]


def test_a_user_without_configure_permission_uses_existing_queues(connect: Callable[..., Client], rabbit_vhost: Vhost):
    server = rabbit_vhost.server
    server.make_user("reader", "secret")
    try:
        server.allow("reader", rabbit_vhost.name, configure="^$")
        rabbit_vhost.declare("q")
        client = connect(url=rabbit_vhost.url(user="reader", password="secret"))
        client.send(message("q"))
        assert ids(rabbit_vhost, "q") == ["id"]
        with pytest.raises((BrokerMisconfigured, BrokerRejected), match="missing"):
            client.topology.declare_for_publishing(["missing"])
    finally:
        server.drop_user("reader")


def test_a_no_declare_queue_must_already_exist(connect: Callable[..., Client], rabbit_vhost: Vhost):
    client = connect(Entities([Queue("q", Exchange("", no_declare=True), no_declare=True)]))
    with pytest.raises(BrokerRejected, match="'q'"):
        client.topology.declare_for_publishing(["q"])
    rabbit_vhost.declare("q")
    client.send(message("q"))
    assert ids(rabbit_vhost, "q") == ["id"]


@pytest.mark.proof
def test_concurrent_clients_can_declare_the_same_topology(connect: Callable[..., Client], rabbit_vhost: Vhost):
    clients = [connect() for _ in range(6)]
    failed: list[BaseException] = []

    def start(client: Client) -> None:
        try:
            client.send(message("q", eta_at=time.time() + 1.5))
        except BaseException as exc:
            failed.append(exc)

    threads = [threading.Thread(target=start, args=(client,)) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(WAIT_S)
    assert not failed
    assert soon(rabbit_vhost, "q", 6) == ["id"] * 6


def test_a_forked_child_can_declare_while_its_parent_holds_the_topology_lock(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    client = connect()
    client.topology.declare_for_publishing(["a"])

    def fork() -> int:
        pid = os.fork()
        if not pid:
            try:
                client.topology.declare_for_publishing(["b"])
            finally:
                os._exit(0)
        return pid

    pid = client.topology._lock.run(fork)
    deadline = time.monotonic() + WAIT_S
    while os.waitpid(pid, os.WNOHANG) == (0, 0):
        if time.monotonic() > deadline:
            os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)
    client.topology.declare_for_publishing(["c"])
    assert rabbit_vhost.names() == {"a", "b", "c"}


# ---------------------------------------------------------------- routing


def test_a_topic_exchange_gives_each_queue_what_its_patterns_match(connect: Callable[..., Client], rabbit_vhost: Vhost):
    entities = Entities(
        [
            Queue("orders", TASKS, routing_key="orders.#"),
            Queue("new", TASKS, routing_key="*.*.new"),
            Queue("both", [Binding(TASKS, "orders.eu.*"), Binding(TASKS, "mail")]),
        ]
    )
    client = connect(entities)
    for queue in ("orders", "new", "both"):
        client.topology.declare_for_consuming(queue)
    for key in ("orders", "orders.eu.new", "mail"):
        client.send(message("label", key, exchange="tasks", routing_key=key))
    assert ids(rabbit_vhost, "orders") == ["orders", "orders.eu.new"]
    assert ids(rabbit_vhost, "new") == ["orders.eu.new"]
    assert ids(rabbit_vhost, "both") == ["orders.eu.new", "mail"]
    with pytest.raises(BrokerRejected):
        client.send(message("label", exchange="tasks", routing_key="nobody"))


def test_a_headers_exchange_gives_each_queue_what_its_arguments_match(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    exchange = Exchange("by-header", "headers")
    wanted = {"x-match": "all", "region": "eu"}
    client = connect(Entities([Queue("eu", exchange, binding_arguments=wanted)]))
    client.topology.declare_for_consuming("eu")
    client.send(Message("in", "task", "eu", b'{"region": "eu"}', b"[]", exchange="by-header"))
    with pytest.raises(BrokerRejected):
        client.send(Message("out", "task", "eu", b'{"region": "us"}', b"[]", exchange="by-header"))
    assert ids(rabbit_vhost, "eu") == ["in"]


def test_a_broadcast_reaches_every_worker(connect: Callable[..., Client], rabbit_vhost: Vhost):
    queues = [Broadcast("news"), Broadcast("news")]
    workers = [connect(Entities([queue])) for queue in queues]
    for worker, queue in zip(workers, queues, strict=True):
        assert worker.topology.declare_for_consuming(queue.name).needs_consumer
    client = connect(Entities([Broadcast("news")]))
    client.send(message("news", exchange="news"))
    assert [ids(rabbit_vhost, queue.name) for queue in queues] == [["id"], ["id"]]
    assert rabbit_vhost.names() == {queue.name for queue in queues}, "who only sends has no queue of its own"


@pytest.mark.never_rerun
def test_a_delayed_message_reaches_a_queue_that_was_deleted_and_declared_again(
    connect: Callable[..., Client], rabbit_vhost: Vhost, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("celeriac.adapters.amqp.topology._BOUND_S", 0.0)
    client = connect()
    client.topology.delay_route("q", 1)
    rabbit_vhost.delete("q")
    connect().topology.declare_for_consuming("q")
    client.send(message("q", eta_at=time.time() + 1.5))
    assert soon(rabbit_vhost, "q", 1) == ["id"]


def test_sending_to_an_undeclared_exchange_is_rejected(connect: Callable[..., Client]):
    with pytest.raises(BrokerRejected, match="nowhere"):
        connect().send(message("label", exchange="nowhere", routing_key="k"))


@pytest.mark.never_rerun
def test_a_priority_on_a_queue_without_priorities_warns_once(connect: Callable[..., Client]):
    client = connect(Entities([Queue("ranked", max_priority=10), Queue("plain")]))
    with pytest.warns(CeleriacWarning, match="'plain' has no priorities"):
        client.send(message("plain", priority=5))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        client.send(message("plain", priority=5), message("ranked", priority=5), message("plain", priority=0))


# ---------------------------------------------------------------- delays


@pytest.mark.parametrize("kind", ["quorum", "classic"])
def test_a_delayed_message_comes_to_its_queue_when_it_is_due_and_to_no_other(
    connect: Callable[..., Client], rabbit_vhost: Vhost, kind: str
):
    client = connect(Entities(delay_kind=kind))
    client.topology.declare_for_publishing(["eu.orders", "us.orders"])
    for queue in ("orders", "eu.orders", "celery"):
        client.topology.delay_route(queue, 1)
    # Long enough to look into the queue meanwhile.
    wait_s = round(2 * SCALE)
    due_at = time.time() + wait_s + 0.8
    (route,) = client.send(message("orders", eta_at=due_at))
    assert int(route.delay_s) == wait_s
    assert ids(rabbit_vhost, "orders") == []
    assert soon(rabbit_vhost, "orders", 1) == ["id"]
    # The server delays by whole seconds, and the worker waits for the remainder.
    assert time.time() > due_at - 1.1
    assert [ids(rabbit_vhost, name) for name in ("eu.orders", "us.orders", "celery")] == [[], [], []]


def test_a_delayed_message_arrives_with_its_body_and_the_routing_of_the_delay_queues(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    client = connect()
    sent = message("orders", eta_at=time.time() + 1.2)
    client.send(sent)
    deadline = time.monotonic() + WAIT_S
    messages = rabbit_vhost.take("orders")
    while not messages and time.monotonic() < deadline:
        time.sleep(0.02)
        messages = rabbit_vhost.take("orders")
    assert (messages[0].exchange, messages[0].routing_key) == (DELIVERY, "orders")
    assert messages[0].body == sent.body
    deaths = messages[0].properties["headers"]["x-death"]
    assert [death["queue"] for death in deaths] == [due_queue("orders"), QUEUES[0]]


@pytest.mark.parametrize("delay_s", [0.5, 0.999])
def test_a_delay_below_one_second_bypasses_the_delay_queues(
    connect: Callable[..., Client], rabbit_vhost: Vhost, delay_s: float
):
    (route,) = connect().send(message("q", eta_at=time.time() + delay_s))
    assert (route.exchange, route.routing_key, route.delay_s) == ("", "q", 0)
    assert ids(rabbit_vhost, "q") == ["id"]


@pytest.mark.delays
def test_a_countdown_that_has_just_begun_keeps_its_last_second(connect: Callable[..., Client], rabbit_vhost: Vhost):
    client = connect()
    now = time.time()
    for delay_s, first_level in ((127.9, 6), (127.99, 7)):
        (route,) = client.topology.routes([message("q", eta_at=now + delay_s)], now)
        client.publisher.publish([route.address(*encode_message(message("q")))])
        assert ids(rabbit_vhost, QUEUES[first_level]) == ["id"]


def test_a_delay_declares_only_the_levels_that_it_needs(connect: Callable[..., Client], rabbit_vhost: Vhost):
    client = connect()
    for delay_s, first_level, queue_count in ((255, 7, 8), (256, 8, 18), (2**18, 18, 28), (1e12, 27, 28)):
        route = client.topology.delay_route("q", delay_s)
        client.publisher.publish([route.address(*encode_message(message("q")))])
        assert ids(rabbit_vhost, QUEUES[first_level]) == ["id"]
        assert {name for name in rabbit_vhost.names() if "delayed" in name} == {*QUEUES[:queue_count], due_queue("q")}


def test_the_headers_of_an_earlier_delay_do_not_route_a_message(connect: Callable[..., Client], rabbit_vhost: Vhost):
    client = connect()
    earlier = client.topology.delay_route("other", 255).address(*encode_message(message("q")))
    client.publisher.publish([client.topology.delay_route("q", 2).address(earlier.properties, earlier.body)])
    eventually(lambda: rabbit_vhost.look("q"))
    (arrival,) = rabbit_vhost.take("q")
    assert [death["queue"] for death in arrival.properties["headers"]["x-death"]] == [due_queue("q"), QUEUES[1]]
    assert ids(rabbit_vhost, "other") == []


def test_a_delay_of_the_first_release_arrives_beside_a_new_one(connect: Callable[..., Client], rabbit_vhost: Vhost):
    client = connect()
    client.topology.declare_for_publishing(["q"])
    Declarer(client.connection).declare_all([*level_declarations("classic"), *queue_bindings("q")])
    client.publisher.publish([Outgoing("celery_delayed_0", delay_key("q", 1), *encode_message(message("q", "old")))])
    client.send(message("q", "new", eta_at=time.time() + 1.5))
    assert sorted(soon(rabbit_vhost, "q", 2)) == ["new", "old"]


def test_existing_delay_queues_of_another_type_are_used(connect: Callable[..., Client], rabbit_vhost: Vhost):
    connect(Entities(delay_kind="classic")).topology.delay_route("q", 1)
    connect(Entities(delay_kind="quorum")).send(message("q", eta_at=time.time() + 1.5))
    assert soon(rabbit_vhost, "q", 1) == ["id"]
    assert rabbit_vhost.queue(QUEUES[0])["type"] == "classic"


@pytest.mark.never_rerun
def test_deleted_delay_queues_and_exchanges_are_declared_again_after_an_error(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    client = connect()
    client.topology.delay_route("q", 1)
    rabbit_vhost.delete(QUEUES[0])
    rabbit_vhost.server.http("DELETE", f"exchanges/{rabbit_vhost.quoted}/{ENTRY}")
    with pytest.raises(BrokerRejected):
        client.send(message("q", eta_at=time.time() + 60.0))
    client.topology.forget(["q"])
    client.send(message("q", eta_at=time.time() + 1.5))
    assert soon(rabbit_vhost, "q", 1) == ["id"]


@pytest.mark.parametrize("name", ["a.*", "every.#", "long" * 60], ids=["star", "hash", "long"])
def test_queues_with_wildcard_or_long_names_receive_delayed_messages(
    connect: Callable[..., Client], rabbit_vhost: Vhost, name: str
):
    client = connect()
    client.topology.delay_route("a.b", 1)
    client.send(message(name, eta_at=time.time() + 1.2))
    assert soon(rabbit_vhost, name, 1) == ["id"]
    assert ids(rabbit_vhost, "a.b") == []


def test_a_delay_is_clamped_to_the_range_of_the_delay_queues():
    assert delay_key("q", 1e12) == delay_key("q", DELAY_S_MAX) == "1." * 28 + "q"
    assert delay_key("q", -1) == "0." * 28 + "q"


def test_a_worker_on_a_quorum_queue_receives_messages_delayed_by_celery_clients(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    orders = Queue("orders", TASKS, routing_key="orders.#", queue_arguments=QUORUM)
    client = connect(Entities([orders], delay_kind="classic"))
    client.topology.declare_for_consuming("orders")
    # Celery's routing key is the encoded delay, followed by the task's routing key.
    key = delay_key("orders.eu", 1)
    client.publisher.publish([Outgoing("celery_delayed_27", key, *encode_message(message("orders")))])
    assert soon(rabbit_vhost, "orders", 1) == ["id"]
    patterns = {(binding["source"], binding["routing_key"]) for binding in rabbit_vhost.bindings("orders")}
    assert ("tasks", "#.orders.#") in patterns


def test_a_delayed_message_for_an_exchange_is_routed_to_its_queues_at_once(
    connect: Callable[..., Client], rabbit_vhost: Vhost
):
    entities = Entities([Queue("orders", TASKS, routing_key="orders.#"), Queue("all", TASKS, routing_key="#")])
    client = connect(entities)
    for queue in ("orders", "all"):
        client.topology.declare_for_consuming(queue)
    client.send(message("orders", exchange="tasks", routing_key="orders.eu", eta_at=time.time() + 60))
    # Each worker that receives a copy delays it for its own queue.
    assert [ids(rabbit_vhost, queue) for queue in ("orders", "all")] == [["id"], ["id"]]

"""Kinds of queues and exchanges on RabbitMQ: priorities, quorum queues, dates that the server keeps, routing."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from interop.stage import OURS, RPC, THEIRS, Client, MixedFleet, eventually
from interop.worlds import ALONE, Servers, left, on
from support.reruns import never_rerun
from support.servers.rabbit import RabbitError, Vhost
from support.waiting import SCALE, limit_s

pytestmark = [pytest.mark.slow, pytest.mark.delays, on(RPC), pytest.mark.proof_repeats]

WAYS = [(OURS, THEIRS), (THEIRS, OURS), (OURS, OURS)]
all_ways = pytest.mark.parametrize(("sender", "runner"), WAYS, ids=str)
QUORUM = {"task_default_queue_type": "quorum", "task_default_exchange_type": "topic"}
"""With these Celery has the server keep its dates."""


def _vhost(stage: MixedFleet) -> Vhost:
    assert stage.place.vhost is not None
    return stage.place.vhost


def _counted(stage: MixedFleet) -> Counter[int]:
    return Counter(int(line.split()[0]) for line in stage.notes("counted"))


@pytest.mark.proof_variants("ours-theirs")
@all_ways
def test_higher_numbers_are_run_first_and_equals_in_the_order_they_were_sent(
    make_stage: Callable[..., MixedFleet], sender: str, runner: str
) -> None:
    stage = make_stage(task_queue_max_priority=10)
    client = stage.client(sender, "ordered")
    for number in (0, 3, 6, 9, 0, 3, 6, 9):
        client.send("noted", str(number), "order", priority=number)
    assert _vhost(stage).queue("ordered")["arguments"] == _vhost(stage).filled_in({"x-max-priority": 10})
    stage.start(runner, "-c", "1", "--prefetch-multiplier", "1", name="one", queues="ordered").ready()
    eventually(lambda: len(stage.notes("order")) == 8)
    with never_rerun():
        assert stage.notes("order") == sorted("99663300", reverse=True)


def test_a_queue_that_exists_with_other_arguments_is_used_as_it_is(make_stage: Callable[..., MixedFleet]) -> None:
    stage = make_stage()
    _vhost(stage).declare("odd", x_max_length=1000, x_message_ttl=600000)
    stage.start(OURS, "-c", "1", name="odd", queues="odd").ready()
    client = stage.client(OURS, "odd")
    assert client.call("add", 1, 2) == 3
    assert client.call("flaky", 2) == 2
    assert _vhost(stage).queue("odd")["arguments"] == _vhost(stage).filled_in(
        {"x-max-length": 1000, "x-message-ttl": 600000}
    )


@pytest.mark.proof
@pytest.mark.parametrize(("before", "after"), [({"task_queue_max_priority": 10}, {}), ({}, QUORUM)], ids=str)
def test_a_queue_that_celery_declared_otherwise_is_shared(
    make_stage: Callable[..., MixedFleet], before: dict[str, Any], after: dict[str, Any]
) -> None:
    stage = make_stage(**before)
    stage.start(THEIRS, "-c", "1", name="first", queues="tasks").ready()
    client = stage.client(THEIRS, "tasks")
    assert client.call("who") == THEIRS
    # Ours has other settings.
    stage.place.settings = after
    stage.start(OURS, "-c", "1", name="second", queues="tasks").ready()
    ids = [client.send("counted", number, 0.1) for number in range(20)]
    ids += [stage.client(OURS, "tasks").send("counted", number, 0.1) for number in range(20, 40)]
    eventually(lambda: len(stage.notes("counted")) == 40)
    assert {line.split()[1] for line in stage.notes("counted")} == {OURS, THEIRS}
    assert len(set(ids)) == 40


@pytest.fixture(scope="module")
def quorum(
    request: pytest.FixtureRequest, world: Servers, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[MixedFleet, Client, str]]:
    """A client and a worker on a quorum queue, and whose the worker is: for all tests that need no other."""
    sender, runner = request.param
    with ExitStack() as stack:
        place = world.place(tmp_path_factory.mktemp("quorum"), QUORUM, ALONE, has_delays=True)
        stage = MixedFleet(stack.enter_context(place))
        stack.callback(stage.close)
        stage.start(runner, "-c", "2", name="worker", queues="tasks").ready()
        yield stage, stage.client(sender, "tasks"), runner


on_quorum = pytest.mark.parametrize("quorum", WAYS, ids=str, indirect=True)


@pytest.mark.proof_variants(r"\('theirs'")
@on_quorum
def test_a_quorum_queue_is_declared_and_served(quorum: tuple[MixedFleet, Client, str]) -> None:
    stage, client, runner = quorum
    assert client.call("add", 1, 2) == 3
    assert _vhost(stage).queue("tasks")["arguments"]["x-queue-type"] == "quorum"
    if runner == OURS:
        # Of its own accord Celery does not bring a retry back to a queue whose dates the server keeps.
        assert client.call("flaky", 3) == 3
    assert client.play("chain")["value"] == 111
    for number in range(50):
        client.send("counted", number)
    eventually(lambda: len(stage.notes("counted")) == 50)


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize(("first", "then"), [(OURS, THEIRS), (THEIRS, OURS)])
def test_tasks_released_to_a_quorum_queue_run_once_on_the_other_side(
    make_stage: Callable[..., MixedFleet], first: str, then: str
) -> None:
    stage = make_stage(**QUORUM)
    giver = stage.start(first, "-c", "1", name="giver", queues="tasks").ready()
    client = stage.client(then, "tasks")
    # Of what is acknowledged late, Celery may leave the last unacknowledged, which then runs again.
    task = "counted" if first == OURS else "counted_early"
    for number in range(12):
        client.send(task, number, 0.0, "go")
    stage.end_amid(giver, "go")
    stage.start(then, "-c", "1", name="taker", queues="tasks").ready()
    eventually(lambda: len(_counted(stage)) == 12)
    eventually(lambda: not left(stage.place, "tasks"), 20, "nothing is left")
    assert _counted(stage) == Counter(range(12))
    assert {line.split()[1] for line in stage.notes("counted")} == {OURS, THEIRS}


@pytest.mark.proof_variants("rabbitmq-rpc-classic")
@pytest.mark.never_rerun
@pytest.mark.parametrize("kind", ["classic", "quorum"])
def test_tasks_of_our_killed_worker_are_run_by_celery(make_stage: Callable[..., MixedFleet], kind: str) -> None:
    stage = make_stage(**(QUORUM if kind == "quorum" else {}))
    victim = stage.start(OURS, "-c", "1", name="victim", queues="tasks").ready()
    client = stage.client(THEIRS, "tasks")
    ids = [client.send("counted", number, 0.2) for number in range(10)]
    eventually(lambda: stage.notes("counted"))
    victim.kill_all()
    stage.start(THEIRS, "-c", "1", name="heir", queues="tasks").ready()
    for number, task_id in enumerate(ids):
        assert client.play("result", task_id=task_id) == number
    again = sum(count - 1 for count in _counted(stage).values())
    assert again <= 1


@on_quorum
def test_an_eta_on_a_quorum_queue_is_honoured(quorum: tuple[MixedFleet, Client, str]) -> None:
    _, client, runner = quorum
    assert client.call("who") == runner
    assert -0.1 < client.play("eta", seconds=2.5) < limit_s(5 * SCALE)
    assert client.call("about", countdown=1.2)["retries"] == 0


@pytest.mark.never_rerun
@pytest.mark.proof
def test_etas_on_a_classic_queue_survive_our_killed_worker_and_run_on_celery(
    make_stage: Callable[..., MixedFleet],
) -> None:
    stage = make_stage()
    before = stage.start(OURS, "-c", "1", name="before", queues="tasks").ready()
    clients = [stage.client(side, "tasks") for side in (THEIRS, OURS)]
    countdown = 6 * SCALE
    due_at = time.time() + countdown
    ids = [client.send("when", countdown=countdown) for client in clients]
    # Once the server keeps them there is nothing in the queue, nor in the hands of a worker.
    eventually(lambda: _delayed(stage) == 2, 5, "the server keeps both")
    before.kill_all()
    stage.start(THEIRS, "-c", "1", name="after", queues="tasks").ready()
    for client, task_id in zip(clients, ids, strict=True):
        assert -0.1 < client.play("result", task_id=task_id) - due_at < limit_s(10 * SCALE)


def _delayed(stage: MixedFleet) -> int | None:
    """How many messages lie in the queues that keep dates; seen by looking, since counts come late."""
    vhost = _vhost(stage)
    try:
        return sum(len(vhost.look(name)) for name in vhost.names() if name.startswith("celery_delayed_"))
    except RabbitError:  # the server lists a quorum queue before it has started it
        return None


@pytest.mark.delays
@pytest.mark.proof_variants("theirs")
@pytest.mark.parametrize("sender", [OURS, THEIRS])
def test_a_distant_eta_waits_on_the_server_and_not_in_a_worker(
    make_stage: Callable[..., MixedFleet], sender: str
) -> None:
    stage = make_stage()
    stage.start(OURS, "-c", "1", name="worker", queues="tasks").ready()
    client = stage.client(sender, "tasks")
    for days in (1, 3000, 8000):
        client.send("add", 1, 1, countdown=days * 86400)
    eventually(lambda: _delayed(stage) == 3, 10, "the server keeps all three")


@pytest.mark.delays
def test_a_retry_with_a_countdown_is_kept_by_the_server(make_stage: Callable[..., MixedFleet]) -> None:
    stage = make_stage()
    stage.start(OURS, "-c", "1", name="worker", queues="tasks").ready()
    client = stage.client(THEIRS, "tasks")
    task_id = client.send("retries_late", 4 * SCALE)
    eventually(lambda: _delayed(stage) == 1, 10, "the retry is kept")
    assert client.play("result", task_id=task_id) == "at last"


@pytest.mark.parametrize(
    ("settings", "has_policy"),
    [
        ({}, False),
        pytest.param({}, True, marks=pytest.mark.proof),
        pytest.param(QUORUM, False, marks=pytest.mark.proof),
    ],
    ids=["classic", "classic under a policy", "quorum"],
)
def test_celery_retries_a_task_that_came_through_our_delay_queues(
    make_stage: Callable[..., MixedFleet], request: pytest.FixtureRequest, settings: dict[str, str], has_policy: bool
) -> None:
    """Celery sends the retry to the last exchange of the delay queues, with the headers unless the task replaces them."""
    stage = make_stage(**settings)
    vhost = _vhost(stage)
    if has_policy:
        path = f"policies/{vhost.quoted}/owner"
        definition = {"dead-letter-exchange": "amq.direct", "dead-letter-routing-key": "dead"}
        vhost.server.http("PUT", path, {"pattern": ".*", "definition": definition, "apply-to": "queues"})
        request.addfinalizer(lambda: vhost.server.http("DELETE", path))
    client = stage.client(OURS, "tasks")
    options = [{}, {"headers": {"own": 1}}]
    ids = [
        client.send("retries_late", 1, "", option, countdown=delay_s) for option in options for delay_s in (1.9, 2.9)
    ]
    stage.start(THEIRS, "-c", "1", name="worker", queues="tasks").ready()
    assert [client.play("result", task_id=task_id) for task_id in ids] == ["at last"] * len(ids)


ROUTED = [
    {"name": "europe", "exchange": ["regions", "topic"], "routing_key": "eu.#"},
    {"name": "all", "exchange": ["regions", "topic"], "routing_key": "#"},
    {
        "name": "red",
        "exchange": ["colours", "headers"],
        "routing_key": "",
        "binding_arguments": {"x-match": "all", "colour": "red"},
    },
    {"name": "plain", "exchange": ["plain", "direct"], "routing_key": "a.key"},
]
"""Queues on every kind of exchange."""


@pytest.mark.proof_variants("ours-theirs")
@all_ways
def test_routing_by_topic_headers_and_key_brings_a_task_where_it_belongs(
    make_stage: Callable[..., MixedFleet], sender: str, runner: str
) -> None:
    stage = make_stage(queues=ROUTED, task_default_queue="plain")
    stage.start(runner, "-c", "1", name="worker", queues="europe,all,red,plain").ready()
    client = stage.client(sender, "plain")
    client.send("noted", "paris", "topic", exchange="regions", routing_key="eu.fr.paris")
    client.send("noted", "tokyo", "topic", exchange="regions", routing_key="as.jp")
    eventually(lambda: len(stage.notes("topic")) == 3)
    with never_rerun():
        assert Counter(stage.notes("topic")) == {"paris": 2, "tokyo": 1}
    client.send("noted", "rose", "headers", exchange="colours", routing_key="", headers={"colour": "red"})
    assert client.call("add", 1, 2) == 3
    assert client.call("add", 1, 2, queue="plain") == 3
    eventually(lambda: stage.notes("headers") == ["rose"])


@pytest.mark.proof
@pytest.mark.parametrize("sender", [OURS, THEIRS])
def test_a_broadcast_is_run_by_every_worker_of_both(make_stage: Callable[..., MixedFleet], sender: str) -> None:
    stage = make_stage(queues=[{"name": "everyone"}, {"name": "plain", "exchange": ["plain", "direct"]}])
    for side in (OURS, OURS, THEIRS, THEIRS):
        number = len(stage.workers)
        stage.start(side, "-c", "1", name=f"{side}-{number}", queues="plain,everyone")
    for worker in stage.workers:
        worker.ready()
    client = stage.client(sender, "plain")
    client.send("counted", 1, queue="everyone")
    eventually(lambda: len(stage.notes("counted")) == 4)
    assert Counter(stage.notes("counted")) == {f"1 {OURS}": 2, f"1 {THEIRS}": 2}

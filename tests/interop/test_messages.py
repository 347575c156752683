"""Messages as they lie on Redis: older protocols (everywhere), other writers, broken ones, the order of priorities."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import redis

from interop.stage import BOTH, OURS, REDIS, RPC, THEIRS, Client, MixedFleet, Place, eventually
from interop.worlds import on
from support.mutations import examples, mutated, mutated_json
from support.reruns import never_rerun
from support.servers.redis import RedisServer
from support.waiting import limit_s

pytestmark = [pytest.mark.slow, on(REDIS), pytest.mark.proof_repeats]


@pytest.fixture
def server(interop_redis: RedisServer) -> Iterator[Any]:
    """The server as an outsider sees it."""
    with redis.Redis.from_url(interop_redis.url()) as made:
        yield made


@pytest.fixture(scope="module", params=[OURS, THEIRS])
def old_client(request: pytest.FixtureRequest, fleet: MixedFleet) -> Iterator[Client]:
    """A client of Celery that writes message protocol 1."""
    place = Place(fleet.folder, fleet.place.broker, fleet.place.backend, {"task_protocol": 1})
    client = Client(place, THEIRS, request.param)
    yield client
    client.close()


@on(REDIS, RPC)
def test_a_message_of_protocol_1_is_run(old_client: Client) -> None:
    assert old_client.call("echo", 1, kwargs={"two": "zwei"}) == {"args": [1], "kwargs": {"two": "zwei"}}


@pytest.mark.proof_variants("rabbitmq")  # it drops an expired message unless a consumer happens to wait
@on(REDIS, RPC)
def test_a_message_of_protocol_1_is_waited_for_retried_and_expires(old_client: Client) -> None:
    assert -0.1 < old_client.play("eta", seconds=1.2) < limit_s(10)
    assert old_client.call("flaky", 2) == 2
    assert old_client.play("ending", task="add", args=[1, 1], options={"expires": -5})["state"] == "REVOKED"


@on(REDIS, RPC)
def test_callbacks_and_errbacks_of_protocol_1_are_called(old_client: Client, fleet: MixedFleet) -> None:
    name = f"linked-1-{old_client.default_queue}"
    old_client.play("link", file=name)
    eventually(lambda: fleet.notes(name) == ["linked"])
    task_id = old_client.play("link_error", errback="failed_id")
    eventually(lambda: task_id in fleet.notes("failed_ids"))


@on(REDIS, BOTH)
def test_workflows_of_protocol_1_are_run(old_client: Client) -> None:
    assert old_client.play("group") == [[1, 2, 3, 4, 5], [2, 7]]
    assert old_client.play("chord") == 10


@pytest.mark.proof_variants("ours-theirs")
@pytest.mark.parametrize("runner", [OURS, THEIRS])
@pytest.mark.parametrize("sender", [OURS, THEIRS])
def test_lower_numbers_are_run_first_and_equals_in_the_order_they_were_sent(
    make_stage: Callable[..., MixedFleet], sender: str, runner: str
) -> None:
    stage = make_stage()
    queue = f"ordered-{sender}-{runner}"
    client = stage.client(sender, queue)
    for number in (9, 6, 3, 0, 9, 6, 3, 0):
        last = client.send("noted", str(number), "order", priority=number)
    stage.start(runner, "-c", "1", "--prefetch-multiplier", "1", name=queue, queues=queue).ready()
    eventually(lambda: len(stage.notes("order")) == 8)
    with never_rerun():
        assert stage.notes("order") == sorted("03690369")
    assert last


def _envelope(headers: dict[str, Any], body: Any, **others: Any) -> dict[str, Any]:
    return {
        "body": base64.b64encode(json.dumps(body).encode()).decode(),
        "content-encoding": "utf-8",
        "content-type": "application/json",
        "headers": headers,
        "properties": {
            "body_encoding": "base64",
            "delivery_info": {"exchange": "celery", "routing_key": OURS, "priority": 0},
            "delivery_mode": 2,
            "delivery_tag": "celery",
            **others,
        },
    }


@pytest.mark.never_rerun
def test_writers_that_give_all_messages_one_delivery_tag_lose_nothing_on_a_worker_of_ours(
    fleet: MixedFleet, server: Any
) -> None:
    # One tag for all is what some clients of other languages send.
    for number in range(50):
        envelope = _envelope({"lang": "js", "task": "jobs.noted", "id": f"tag-{number}"}, [[number, "one-tag"], {}, {}])
        server.lpush(OURS, json.dumps(envelope))
    eventually(lambda: len(fleet.notes("one-tag")) == 50)
    assert sorted(map(int, fleet.notes("one-tag"))) == list(range(50))


@pytest.mark.never_rerun
def test_a_worker_of_ours_survives_messages_it_cannot_read(make_stage: Callable[..., MixedFleet], stored: Any) -> None:
    stage = make_stage()
    worker = stage.start(OURS, "-c", "1", name="unreadable", queues="unreadable").ready()
    client = stage.client(OURS, "unreadable")
    headers, body = {"lang": "py", "task": "jobs.add", "id": "u-1"}, [[1, 2], {}, {}]
    valid = _envelope(headers, body)
    refused = [
        {**valid, "content-type": "application/x-unheard-of"},
        _envelope({**headers, "compression": "application/x-unheard-of"}, body),
        *(_envelope(headers, changed) for changed in examples(mutated(body), 8)),
    ]
    generated = examples(mutated_json(json.dumps(valid).encode()), 20)
    for raw in (*map(json.dumps, refused), *generated):
        stored.lpush("unreadable", raw)
        assert client.call("add", 1, 2) == 3, raw
    assert worker.process.poll() is None
    assert stored.llen("unreadable") == 0
    eventually(lambda: not [key for key in stored.hkeys("unacked") if b"unreadable" in key])


def test_a_worker_of_celery_reads_what_a_client_of_ours_writes_with_every_field(server: Any, fleet: MixedFleet) -> None:
    written = {}
    for sender in (OURS, THEIRS):
        client = fleet.client(sender, f"unread-{sender}")
        client.send("echo", 1, kwargs={"k": 2}, expires=1000, countdown=50, priority=3, headers={"own": "x"})
        [raw] = server.lrange(f"unread-{sender}\x06\x163", 0, -1)
        written[sender] = json.loads(raw)
    ours, theirs = written[OURS], written[THEIRS]
    assert set(ours["headers"]) == set(theirs["headers"])
    kinds = {
        side: {name: type(value).__name__ for name, value in one["headers"].items()} for side, one in written.items()
    }
    # Null: the worker knows it from the task, as when a task is sent by name.
    assert kinds[OURS].pop("ignore_result") == "NoneType"
    assert kinds[THEIRS].pop("ignore_result") == "bool"
    assert kinds[OURS] == kinds[THEIRS]
    assert set(ours["properties"]) >= set(theirs["properties"]) - {"expiration"}
    assert set(ours["properties"]["delivery_info"]) >= {"exchange", "routing_key"}
    assert base64.b64decode(ours["body"]) == base64.b64decode(theirs["body"])
    for sender in (OURS, THEIRS):
        names = server.smembers(f"_kombu.binding.unread-{sender}")
        assert {name.split(b"\x06\x16")[2].decode() for name in names} == {f"unread-{sender}"}

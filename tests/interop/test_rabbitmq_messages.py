"""Messages as they lie on RabbitMQ: what both write, other writers, broken ones; and results that are messages."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable
from typing import Any

import pytest

from interop.stage import BOTH, OURS, RPC, THEIRS, Client, MixedFleet, eventually
from interop.worlds import left, on
from support.mutations import examples, mutated, mutated_json
from support.reruns import never_rerun
from support.servers.rabbit import Message, Vhost

pytestmark = [pytest.mark.slow, on(RPC), pytest.mark.proof_repeats]

QUIET = ("--without-gossip", "--without-mingle", "--without-heartbeat")
"""A worker of Celery that starts sooner."""


def _vhost(stage: MixedFleet) -> Vhost:
    assert stage.place.vhost is not None
    return stage.place.vhost


def _one(vhost: Vhost, queue: str) -> Message:
    [message] = eventually(lambda: vhost.look(queue), what=f"a message lies in {queue}")
    return message


def _kinds(values: dict[str, Any]) -> dict[str, str]:
    return {name: type(value).__name__ for name, value in values.items()}


def test_a_message_of_ours_has_the_properties_headers_and_body_of_celery_s_own(fleet: MixedFleet) -> None:
    written = {}
    for sender in (OURS, THEIRS):
        client = fleet.client(sender, f"unread-{sender}")
        client.send("echo", 1, kwargs={"k": 2}, expires=1000, priority=3, headers={"own": "x"})
        written[sender] = _one(_vhost(fleet), f"unread-{sender}")
    ours, theirs = written[OURS], written[THEIRS]
    assert ours.body == theirs.body
    assert (ours.exchange, theirs.exchange) == ("", "")
    headers = {side: _kinds(one.properties["headers"]) for side, one in written.items()}
    # Null: the worker knows it from the task, as when a task is sent by name. What asks the server writes null oddly.
    assert headers[OURS].pop("ignore_result") != "bool"
    assert headers[THEIRS].pop("ignore_result") == "bool"
    assert headers[OURS] == headers[THEIRS]
    # The server would drop an expired one unseen, and who waits for it would wait for ever: our workers see to it.
    assert set(theirs.properties) - set(ours.properties) <= {"expiration"}
    for name in ("content_type", "content_encoding", "delivery_mode", "priority"):
        assert ours.properties[name] == theirs.properties[name], name
    assert ours.properties["correlation_id"] == ours.properties["headers"]["id"]
    for sender in (OURS, THEIRS):
        sources = {(each["source"], each["routing_key"]) for each in _vhost(fleet).bindings(f"unread-{sender}")}
        assert sources == {("", f"unread-{sender}"), (f"unread-{sender}", f"unread-{sender}")}


def _entities(vhost: Vhost) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for kind in ("exchanges", "queues"):
        for each in vhost.server.http("GET", f"{kind}/{vhost.quoted}"):
            facts = {name: each.get(name) for name in ("type", "durable", "auto_delete", "exclusive", "arguments")}
            name = each["name"]
            # A queue of commands is bound to its exchange, whatever is its name.
            if kind == "queues" and name.endswith(".celery.pidbox") and ".reply." not in name:
                name = "of commands"
            found[f"{kind} {name}"] = facts
    return found


@pytest.mark.proof  # CI tests each side alone
def test_a_worker_of_ours_declares_what_celery_s_own_declares(make_stage: Callable[..., MixedFleet]) -> None:
    declared = {}
    shared = {"queues tasks", "queues of commands", "exchanges celeryev", "exchanges celery.pidbox"}
    for side in (OURS, THEIRS):
        stage = make_stage()
        stage.start(side, "-c", "1", "-E", *(QUIET if side == THEIRS else ()), name="same", queues="tasks").ready()
        assert stage.client(side, "tasks").call("add", 1, 1) == 2
        assert stage.client(side, "tasks").play("inspect", command="ping", destination=["same@interop"])
        eventually(lambda stage=stage: shared <= set(_entities(_vhost(stage))), what="all is declared")
        declared[side] = _entities(_vhost(stage))
    ours, theirs = declared[OURS], declared[THEIRS]
    for name in shared | {name for name in theirs if name.startswith("exchanges ")}:
        assert ours.get(name) == theirs[name], name


@pytest.mark.proof_variants("ours")
@pytest.mark.parametrize("first", [OURS, THEIRS])
def test_each_side_can_use_the_queues_that_the_other_declared_first(
    make_stage: Callable[..., MixedFleet], first: str
) -> None:
    stage = make_stage()
    for side in (first, THEIRS if first == OURS else OURS):
        stage.start(side, "-c", "1", "-E", name=side, queues=f"shared,{side}").ready()
        for asker in (OURS, THEIRS):
            assert stage.client(asker, side).call("who") == side
            answers = stage.client(asker, side).play("inspect", command="ping", destination=[f"{side}@interop"])
            assert answers == {f"{side}@interop": {"ok": "pong"}}


@pytest.mark.parametrize("side", [OURS, THEIRS])
def test_messages_from_clients_in_other_languages_are_run(fleet: MixedFleet, side: str) -> None:
    vhost, name = _vhost(fleet), f"foreign-{side}"
    # Few headers, whole numbers of another width, no mode, no correlation: what clients of other languages send.
    for number in range(20):
        headers = {"lang": "js", "task": "jobs.noted", "id": f"{name}-{number}", "retries": 0, "own": [1, {"a": 2.5}]}
        properties = {"content_type": "application/json", "content_encoding": "utf-8", "headers": headers}
        assert vhost.put(side, json.dumps([[f"{number}", name], {}, {}]).encode(), properties)
    eventually(lambda: len(fleet.notes(name)) == 20)
    with never_rerun():
        assert sorted(map(int, fleet.notes(name))) == list(range(20))


_JSON = {"content_type": "application/json", "content_encoding": "utf-8"}


@pytest.mark.proof  # CI tests the other direction
@pytest.mark.never_rerun
def test_a_worker_of_ours_survives_messages_it_cannot_read(make_stage: Callable[..., MixedFleet]) -> None:
    stage = make_stage()
    worker = stage.start(OURS, "-c", "1", name="unreadable", queues="unreadable").ready()
    client, vhost = stage.client(OURS, "unreadable"), _vhost(stage)
    body = b"[[1, 2], {}, {}]"
    headers = {"task": "jobs.add", "id": "u-1", "lang": "py", "retries": 0, "eta": "2020-01-01T00:00:00+00:00"}
    valid = {**_JSON, "headers": headers}
    # The management API, which publishes these, takes no null in a table.
    changed_headers = mutated(headers).filter(lambda changed: "null" not in json.dumps(changed))
    messages = [
        (body, {**valid, "content_type": "application/x-unheard-of"}),
        (body, {**valid, "headers": {**headers, "compression": "application/x-unheard-of"}}),
        (body, {**valid, "headers": {**headers, "task": "jobs.unheard_of"}}),
        *((changed, valid) for changed in examples(mutated_json(body), 10)),
        *((body, {**valid, "headers": changed}) for changed in examples(changed_headers, 12)),
    ]
    for message in messages:
        assert vhost.put("unreadable", *message)
        assert client.call("add", 1, 2) == 3, message
    assert worker.process.poll() is None
    eventually(lambda: not left(stage.place, "unreadable"), 20, "nothing is left")


@pytest.mark.parametrize("runner", [OURS, THEIRS])
def test_a_client_of_ours_sees_each_state_that_comes_as_a_message(fleet: MixedFleet, runner: str) -> None:
    client = fleet.client(OURS, runner)
    task_id = client.send("progress", f"seen-{runner}")
    assert client.play("state_becomes", task_id=task_id, wanted="PROGRESS")["info"] == {"done": 3, "of": 7}
    fleet.open(f"seen-{runner}")
    assert client.play("state_becomes", task_id=task_id, wanted="SUCCESS")["info"] == "done"
    # It is kept by who asked for it.
    assert client.play("result", task_id=task_id) == "done"
    task_id = client.send("retries_late", 0.1, f"retried-{runner}")
    seen = client.play("state_becomes", task_id=task_id, wanted="RETRY")
    assert (seen["info"]["type"], seen["info"]["args"]) == ("KeyError", ["later"])
    fleet.open(f"retried-{runner}")
    assert client.play("state_becomes", task_id=task_id, wanted="SUCCESS")["info"] == "at last"


@pytest.mark.proof_variants("ours-theirs")
@pytest.mark.parametrize("runner", [OURS, THEIRS])
@pytest.mark.parametrize("asker", [OURS, THEIRS])
def test_a_result_for_a_closed_client_does_not_disturb_the_worker(
    make_stage: Callable[..., MixedFleet], asker: str, runner: str
) -> None:
    stage = make_stage()
    worker = stage.start(runner, "-c", "1", queues="tasks").ready()
    gone = stage.client(asker, "tasks")
    for _ in range(3):
        gone.send("counted", 0, 0.2)
    gone.close()
    other = Client(stage.place, asker, "tasks")
    try:
        assert other.call("add", 1, 2) == 3
    finally:
        other.close()
    with never_rerun():
        assert len(stage.notes("counted")) == 3
    assert worker.process.poll() is None


@pytest.mark.parametrize("runner", [OURS, THEIRS])
def test_a_result_is_written_to_the_reply_queue_as_celery_writes_it(fleet: MixedFleet, runner: str) -> None:
    vhost, name = _vhost(fleet), f"reply-{runner}"
    vhost.declare(name)
    headers = {"task": "jobs.add", "id": f"{name}-1", "lang": "py"}
    assert vhost.put(
        runner,
        b'[[1, 2], {}, {"callbacks": null}]',
        {**_JSON, "headers": headers, "reply_to": name, "correlation_id": f"{name}-1"},
    )
    answer = _one(vhost, name)
    record = json.loads(answer.body)
    assert {field: record[field] for field in ("task_id", "status", "result", "traceback", "children")} == {
        "task_id": f"{name}-1",
        "status": "SUCCESS",
        "result": 3,
        "traceback": None,
        "children": [],
    }
    about = {field: answer.properties[field] for field in ("correlation_id", "content_type", "delivery_mode")}
    assert about == {"correlation_id": f"{name}-1", "content_type": "application/json", "delivery_mode": 1}
    assert answer.properties["content_encoding"] == "utf-8"


@on(BOTH)
@pytest.mark.parametrize("runner", [OURS, THEIRS])
def test_no_reply_queue_is_made_where_results_are_stored(fleet: MixedFleet, runner: str) -> None:
    for sender in (OURS, THEIRS):
        assert fleet.client(sender, runner).call("add", 1, 1) == 2
    kept = {name for name in _vhost(fleet).names() if "pidbox" not in name and "celeryev" not in name}
    assert {name for name in kept if "-" in name and not name.startswith("celeriac.hold.")} == set()


def test_a_body_of_many_frames_comes_and_goes_whole(fleet: MixedFleet) -> None:
    # Above what one frame carries, on the wire both ways.
    sent = base64.b64encode(bytes(range(256)) * 1500).decode()
    for sender in (OURS, THEIRS):
        for runner in (OURS, THEIRS):
            assert fleet.client(sender, runner).call("same", sent) == sent

"""Events: what workers of both sides tell, and receivers of both sides hear."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest

from interop.stage import (
    OURS,
    PROGRAMS,
    REDIS,
    RPC,
    THEIRS,
    Client,
    MixedFleet,
    Process,
    app_of,
    eventually,
    package_of,
)
from interop.worlds import on

pytestmark = [pytest.mark.slow, on(REDIS, RPC), pytest.mark.proof_repeats]

OF_THE_RECEIVER = {"local_received", "latency"}


class Watcher(Process):
    """A receiver in a process of its own."""

    def __init__(self, stage: MixedFleet, side: str) -> None:
        super().__init__(stage.place, side, [str(PROGRAMS / "watch.py"), app_of(side)])

    def heard(self, **wanted: Any) -> list[dict[str, Any]]:
        """The events so far that have these values."""
        found = []
        for line in self.output().splitlines():
            with suppress(ValueError):
                event = json.loads(line)
                if all(event.get(name) == value for name, value in wanted.items()):
                    found.append(event)
        return found

    def of(self, uuid: str, *wanted: str) -> dict[str, dict[str, Any]]:
        """The first event of each type of a task, when these have come: a client's may come behind a worker's."""
        for kind in wanted:
            eventually(lambda kind=kind: self.heard(uuid=uuid, type=kind), what=f"{self.side} hears {kind}")
        return {event["type"]: event for event in reversed(self.heard(uuid=uuid))}


@pytest.fixture(scope="module", params=[OURS, THEIRS])
def watcher(request: pytest.FixtureRequest, fleet: MixedFleet) -> Iterator[Watcher]:
    """A receiver of either side that has heard something of both workers."""
    made = Watcher(fleet, request.param)
    try:
        for side in (OURS, THEIRS):
            eventually(
                lambda side=side: made.heard(type="worker-heartbeat", hostname=f"{side}@interop"),
                what=f"the receiver of {request.param} hears {side}",
            )
        yield made
    finally:
        made.kill()


def test_heartbeats_of_both_have_the_same_fields(watcher: Watcher) -> None:
    by_side = {}
    for side in (OURS, THEIRS):
        event = watcher.heard(type="worker-heartbeat", hostname=f"{side}@interop")[0]
        by_side[side] = {name: type(value).__name__ for name, value in event.items()}
    assert by_side[OURS] == by_side[THEIRS]
    ours = watcher.heard(type="worker-heartbeat", hostname="ours@interop")[0]
    assert ours["freq"] == 2.0
    assert len(ours["loadavg"]) == 3


FATES = {
    "task-succeeded": ("add", [2, 3], {}),
    "task-failed": ("fail", ["builtins", "ValueError", ["for the events"]], {}),
    "task-retried": ("flaky", [1], {}),
    # Not the option `expires`: with it, RabbitMQ drops the message unless a consumer can take it at that instant.
    "task-revoked": ("add", [1, 1], {"headers": {"expires": "2020-01-01T00:00:00+00:00"}}),
    "task-rejected": ("rejected", [], {}),
}


@pytest.mark.parametrize("fate", FATES)
def test_events_of_a_task_have_the_same_fields_on_both(watcher: Watcher, fleet: MixedFleet, fate: str) -> None:
    task, args, options = FATES[fate]
    fields = {}
    for side in (OURS, THEIRS):
        task_id = fleet.client(THEIRS, side).send(task, *args, **options)
        events = watcher.of(task_id, fate)
        # What has expired is not received at all by Celery's worker.
        compared = {fate} if fate == "task-revoked" else {"task-received", fate}
        fields[side] = {
            kind: {name: type(value).__name__ for name, value in events[kind].items() if name not in OF_THE_RECEIVER}
            for kind in compared
        }
        assert {event["hostname"] for kind, event in events.items() if kind != "task-sent"} == {f"{side}@interop"}
    assert fields[OURS] == fields[THEIRS]


def test_task_succeeded_has_the_result_and_runtime(watcher: Watcher, client: Client) -> None:
    task_id = client.send("add", 20, 22)
    events = watcher.of(task_id, "task-succeeded", "task-sent")
    assert {"task-sent", "task-received", "task-started", "task-succeeded"} <= set(events)
    assert events["task-received"]["name"] == "jobs.add"
    assert events["task-received"]["args"] == "(20, 22)"
    assert events["task-succeeded"]["result"] == "42"
    assert 0 <= events["task-succeeded"]["runtime"] < 10
    order = [events[kind]["clock"] for kind in ("task-received", "task-started", "task-succeeded")]
    assert order == sorted(order)


def test_task_failed_has_the_exception_and_traceback(watcher: Watcher, client: Client) -> None:
    task_id = client.send("fail", "builtins", "ValueError", ["for the events"])
    failed = watcher.of(task_id, "task-failed")["task-failed"]
    assert failed["exception"] == "ValueError('for the events')"
    assert "for the events" in failed["traceback"]


def test_the_client_sends_task_sent_with_the_calls_details(watcher: Watcher, client: Client) -> None:
    task_id = client.send("add", 1, 2)
    sent = watcher.of(task_id, "task-sent")["task-sent"]
    assert (sent["name"], sent["queue"], sent["routing_key"]) == (
        "jobs.add",
        client.default_queue,
        client.default_queue,
    )
    assert (sent["args"], sent["kwargs"], sent["retries"]) == ("(1, 2)", "{}", 0)


def test_workers_are_received_coming_and_going(watcher: Watcher, fleet: MixedFleet) -> None:
    for side in (OURS, THEIRS):
        name = f"guest-{side}-{watcher.side}"
        guest = fleet.start(side, "-c", "1", name=name, queues=name).ready()
        eventually(lambda name=name: watcher.heard(type="worker-online", hostname=f"{name}@interop"))
        assert guest.stop() == 0
        eventually(lambda name=name: watcher.heard(type="worker-offline", hostname=f"{name}@interop"))


@pytest.mark.proof_variants("rpc|theirs-ours")
@pytest.mark.parametrize("asker", [OURS, THEIRS])
def test_task_events_are_enabled_and_disabled_by_remote_control(
    watcher: Watcher, fleet: MixedFleet, asker: str
) -> None:
    for side in (OURS, THEIRS):
        name = f"quiet-{side}-{watcher.side}-{asker}"
        guest = fleet.start(side, "-c", "1", name=name, queues=name).ready()
        client, destination = fleet.client(THEIRS, name), [f"{name}@interop"]
        before = client.send("add", 1, 1)
        assert client.play("result", task_id=before) == 2
        teller = fleet.client(asker, side)
        assert teller.play("command", name="enable_events", destination=destination)
        on = client.send("add", 1, 1)
        watcher.of(on, "task-succeeded")
        assert teller.play("command", name="disable_events", destination=destination)
        off = client.send("add", 1, 1)
        assert client.play("result", task_id=off) == 2
        assert teller.play("command", name="enable_events", destination=destination)
        watcher.of(client.send("add", 1, 1), "task-succeeded")
        for task_id in (before, off):
            # Its end may be told by a worker that was turned on just after it had stored the result.
            assert "task-received" not in {event["type"] for event in watcher.heard(uuid=task_id)}
        guest.stop()


def test_the_command_line_of_ours_dumps_events_of_both(fleet: MixedFleet) -> None:
    dump = Process(fleet.place, OURS, ["-m", package_of(OURS), "-A", app_of(OURS), "events", "--dump"], OURS)
    try:
        for side in (OURS, THEIRS):
            eventually(lambda node=f"{side}@interop": node in dump.output(), what=f"the dump shows {side}")
            task_id = fleet.client(THEIRS, side).send("add", 1, 2)
            eventually(lambda task_id=task_id: task_id in dump.output(), what=f"the dump shows a task of {side}")
    finally:
        dump.kill()


@pytest.mark.proof_variants("rabbitmq")
def test_the_command_line_of_celery_dumps_events_of_ours(fleet: MixedFleet) -> None:
    dump = Process(fleet.place, THEIRS, ["-m", "celery", "-A", app_of(THEIRS), "events", "--dump"], THEIRS)
    try:
        eventually(lambda: "ours@interop" in dump.output(), what="the dump shows ours")
        task_id = fleet.client(OURS, OURS).send("add", 1, 2)
        eventually(lambda: task_id in dump.output(), what="the dump shows a task of ours")
    finally:
        dump.kill()

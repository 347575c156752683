"""Celery and Celeriac do the same on a topology: exchange types by queue types by queue arguments by who starts first.

Each side has a client, workers and a copy of the topology to itself. The same quick and slow tasks are sent to both.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import pytest

from interop.stage import OURS, RPC, THEIRS, MixedFleet, PlayError, eventually
from interop.worlds import on
from support.reruns import never_rerun

pytestmark = [pytest.mark.slow, pytest.mark.delays, on(RPC), pytest.mark.proof_repeats]

KEY = "order.paid"
BINDING_KEYS = {"direct": KEY, "topic": "order.#", "fanout": "", "headers": ""}
NAPS_S = (0.0,) * 8 + (0.2, 0.2, 0.0, 1.3, 0.2, 0.0, 0.2, 0.0)
"""The quick tasks make a worker reserve many. The slowest lasts until our worker has moved it to a hold queue."""
NUMBERS = range(len(NAPS_S))
QUICK = 8
SLOWEST = 11
LENGTH_MAX = 12
TO_DEAD = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "{side}-dead"}


class Feature(NamedTuple):
    """The arguments of a queue, and what makes them matter."""

    arguments: Mapping[str, Any] = {}
    endings: Mapping[int, str] = {}
    """How tasks end other than by returning, by their numbers."""
    workers: int = 1


FEATURES = {
    "plain": Feature(),
    "dead-lettering": Feature(TO_DEAD, endings={2: "reject", 4: "fail", SLOWEST: "reject"}),
    "retry-loop": Feature(
        {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "{side}-wait"},
        endings={2: "reject twice", SLOWEST: "reject twice"},
    ),
    "time-to-live": Feature({**TO_DEAD, "x-message-ttl": 5000}),
    "drop-head": Feature({**TO_DEAD, "x-max-length": LENGTH_MAX}),
    "reject-publish": Feature({"x-max-length": LENGTH_MAX, "x-overflow": "reject-publish"}),
    "priority": Feature({"x-max-priority": 5}),
    "single-consumer": Feature({"x-single-active-consumer": True}, workers=2),
}


class Row(NamedTuple):
    exchange_type: str
    queue_type: str
    feature: str
    first: str
    """Who starts first: ``sender`` or ``worker``."""

    @property
    def is_order_certain(self) -> bool:
        return self.feature != "retry-loop" and (self.feature, self.first) != ("priority", "worker")


SAMPLE = (Row("topic", "quorum", "dead-lettering", "sender"), Row("direct", "classic", "single-consumer", "worker"))
ROWS = [
    pytest.param(row, id="-".join(row), marks=() if row in SAMPLE else pytest.mark.proof)
    for row in itertools.starmap(
        Row, itertools.product(BINDING_KEYS, ("classic", "quorum"), FEATURES, ("sender", "worker"))
    )
    if (row.queue_type, row.feature) != ("quorum", "priority")  # the server refuses the argument
]


class Start(NamedTuple):
    """What a task saw when it started."""

    number: int
    rejections: int
    exchange: str
    routing_key: str


class Dead(NamedTuple):
    """A message that has come through the dead-letter exchange."""

    number: int
    reason: str
    queue: str
    times: int


class Seen(NamedTuple):
    """All that one side has done, with ``*`` for the side in names."""

    starts: list[Start]
    workers: int
    dead: list[Dead]
    refused: list[int]


class Side:
    """One package on its copy of a row's topology."""

    def __init__(self, stage: MixedFleet, name: str, row: Row) -> None:
        assert stage.place.vhost is not None
        self._stage = stage
        self._vhost = stage.place.vhost
        self._name = name
        self._row = row
        self._feature = FEATURES[row.feature]
        self._dead: list[Dead] = []
        self._refused: list[int] = []
        self._vhost.declare(f"{name}-dead")
        self._vhost.declare(
            f"{name}-wait", x_message_ttl=200, x_dead_letter_exchange="", x_dead_letter_routing_key=name
        )
        stage.place.settings = self._settings()
        self._client = stage.client(name, name)

    def _settings(self) -> dict[str, Any]:
        arguments = {
            name: value.format(side=self._name) if isinstance(value, str) else value
            for name, value in self._feature.arguments.items()
        }
        queue = {
            "name": self._name,
            "exchange": [f"{self._name}-shop", self._row.exchange_type],
            "routing_key": BINDING_KEYS[self._row.exchange_type],
            "queue_arguments": {**arguments, "x-queue-type": self._row.queue_type},
        }
        if self._row.exchange_type == "headers":
            queue["binding_arguments"] = {"x-match": "all", "kind": "order"}
        own = {"amqp_relay_s": 0.3} if self._name == OURS else {}
        return {"queues": [queue], "broker_transport_options": {"confirm_publish": True, **own}}

    def start_workers(self) -> None:
        self._stage.place.settings = self._settings()
        for number in range(self._feature.workers):
            options = ("-c", "1", "--without-mingle", "--without-gossip")
            self._stage.start(self._name, *options, name=f"{self._name}{number}", queues=self._name)

    def send(self, number: int) -> None:
        options: dict[str, Any] = {"queue": self._name, "routing_key": KEY, "headers": {"kind": "order"}}
        if self._row.exchange_type == "direct":
            options["exchange"] = f"{self._name}-shop"
        if self._row.feature == "priority":
            options["priority"] = number % 3
        ending = self._feature.endings.get(number, "return")
        try:
            self._client.send("step", number, NAPS_S[number], ending, task_id=f"{self._name}-{number}", **options)
        except PlayError as exc:
            if "MessageNacked" not in str(exc) and "queue is full" not in str(exc):
                raise
            self._refused.append(number)

    def is_through(self, numbers: Sequence[int]) -> bool:
        """Return whether each of these tasks has ended, was dead-lettered or was refused."""
        for message in self._vhost.take(f"{self._name}-dead"):
            number = int(message.properties["correlation_id"].partition("-")[2])
            for death in message.properties["headers"]["x-death"]:
                self._dead.append(Dead(number, death["reason"], self._neutral(death["queue"]), death["count"]))
        ended = map(int, self._stage.notes(f"{self._name}.ends"))
        return {*ended, *self._refused, *(dead.number for dead in self._dead)}.issuperset(numbers)

    def seen(self) -> Seen:
        noted = [json.loads(self._neutral(line)) for line in self._stage.notes(f"{self._name}.starts")]
        starts = [Start(*fields) for *fields, _ in noted]
        return Seen(
            starts=starts if self._row.is_order_certain else sorted(starts),
            workers=len({worker for *_, worker in noted}),
            dead=sorted(self._dead),
            refused=self._refused,
        )

    def _neutral(self, text: str) -> str:
        return text.replace(self._name, "*")


@pytest.mark.parametrize("row", ROWS)
def test_tasks_take_the_same_way_as_with_celery(make_stage: Callable[..., MixedFleet], row: Row) -> None:
    stage = make_stage()
    ours = Side(stage, OURS, row)
    theirs = Side(stage, THEIRS, row)

    def send(numbers: Sequence[int]) -> None:
        for side, number in itertools.product((ours, theirs), numbers):
            side.send(number)

    def wait_for(numbers: Sequence[int]) -> None:
        for side in (theirs, ours):
            eventually(lambda side=side: side.is_through(numbers), 40, f"tasks {numbers} are through")

    def start_workers() -> None:
        ours.start_workers()
        theirs.start_workers()
        for worker in stage.workers:
            worker.ready()

    if row.first == "worker":
        start_workers()
        send(NUMBERS[:QUICK])
        wait_for(NUMBERS[:QUICK])
        send(NUMBERS[QUICK:])
    elif row.feature == "time-to-live":
        send(NUMBERS[:QUICK])
        wait_for(NUMBERS[:QUICK])
        start_workers()
        send(NUMBERS[QUICK:])
    else:
        send(NUMBERS)
        start_workers()
    wait_for(NUMBERS)

    assert theirs.seen().starts, "the row shows nothing"
    assert ours.seen() == theirs.seen()


@pytest.mark.parametrize("queue_type", ["classic", pytest.param("quorum", marks=pytest.mark.proof)])
def test_our_only_worker_makes_room_for_its_follow_ups_in_a_full_queue(
    make_stage: Callable[..., MixedFleet], queue_type: str
) -> None:
    arguments = {"x-queue-type": queue_type, "x-max-length": 4, "x-overflow": "reject-publish"}
    stage = make_stage(queues=[{"name": "full", "exchange": ["full", "direct"], "queue_arguments": arguments}])
    callbacks = [{"task": "jobs.noted", "args": [number, "callbacks"], "immutable": True} for number in range(10)]
    stage.client(OURS, "full").send("who", link=callbacks)
    stage.start(OURS, "-c", "1", name="only", queues="full").ready()
    eventually(lambda: len(stage.notes("callbacks")) >= len(callbacks))
    with never_rerun():
        assert sorted(map(int, stage.notes("callbacks"))) == list(range(10))

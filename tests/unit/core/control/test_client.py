"""Asking over a bus: who waits for whom, and for how long. Nodes are threads on a memory broker."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from celeriac._core.control.client import ControlChannel, ControlReplies
from celeriac._core.control.client import request_replies as ask_by
from celeriac._core.control.client import send_request as tell_by
from celeriac._core.control.messages import CONTROL_TOPIC, Reply, Request, decode_request, encode_reply
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.times.logical_clock import LogicalClock
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.adapters.sqlite.bus import SqliteBus

_numbers = itertools.count()
LONG_S = 30.0
"""A wait that only a lost answer would use up."""

Answer = Callable[[Request], Any]


def ask(bus: SqliteBus, request: Request, timeout_s: float, **options: Any) -> ControlReplies:
    return ask_by(ControlChannel(bus, LogicalClock()), request, timeout_s, **options)


def tell(bus: SqliteBus, request: Request) -> int | None:
    return tell_by(ControlChannel(bus, LogicalClock()), request)


class Node(threading.Thread):
    """Answers each request with what `answer` returns; `None` is silence."""

    def __init__(self, bus: SqliteBus, name: str, answer: Answer) -> None:
        super().__init__(name=name, daemon=True)
        self.bus = bus
        self.answer = answer
        self.listener = bus.subscribe([CONTROL_TOPIC])
        self.heard: list[Request] = []
        self.start()

    def run(self) -> None:
        while words := self.listener.receive(LONG_S):
            for _, data in words:
                request = decode_request(data)
                self.heard.append(request)
                answer = self.answer(request)
                if answer is not None and request.reply_to:
                    self.bus.publish_topic(
                        request.reply_to, encode_reply(Reply(request.ticket, self.name, answer, 41), request.reply_to)
                    )

    def end(self) -> None:
        self.listener.close()
        self.join(10)


@pytest.fixture
def bus() -> Iterator[SqliteBus]:
    broker = MemoryBroker(f"memory://asking-{next(_numbers)}", {})
    broker.open()
    yield broker.bus
    broker.close()


@pytest.fixture
def node(bus: SqliteBus) -> Iterator[Callable[..., Node]]:
    made: list[Node] = []

    def make(name: str, answer: Answer = lambda _: "here") -> Node:
        made.append(Node(bus, name, answer))
        return made[-1]

    yield make
    for one in made:
        one.end()


def listeners(bus: SqliteBus) -> int:
    """How many listen, to whatever."""
    query = "select count(distinct subscriber) from subscription"
    return bus._handle.connection().read(lambda conn: int(conn.execute(query).fetchone()[0]))


def test_a_request_returns_as_soon_as_all_listeners_have_replied(bus: SqliteBus, node: Callable[..., Node]):
    node("a")
    node("b")
    began = time.monotonic()
    answers = ask(bus, Request("ping"), LONG_S)
    assert time.monotonic() - began < LONG_S / 2
    assert sorted(reply.node for reply in answers.replies) == ["a", "b"]
    assert answers.listeners == 2


def test_a_request_without_listeners_returns_at_once(bus: SqliteBus):
    began = time.monotonic()
    answers = ask(bus, Request("ping"), LONG_S)
    assert time.monotonic() - began < LONG_S / 2
    assert answers.replies == ()
    assert answers.listeners == 0


def test_a_node_that_is_silent_is_waited_for_no_longer_than_asked(bus: SqliteBus, node: Callable[..., Node]):
    node("a")
    node("b", lambda _: None)
    answers = ask(bus, Request("ping"), 0.3)
    assert [reply.node for reply in answers.replies] == ["a"]
    assert answers.listeners == 2


def test_a_request_returns_as_soon_as_its_destinations_have_replied(bus: SqliteBus, node: Callable[..., Node]):
    node("a")
    node("b", lambda _: None)
    began = time.monotonic()
    answers = ask(bus, Request("ping", destination=("a", "a")), LONG_S)
    assert time.monotonic() - began < LONG_S / 2
    assert [reply.node for reply in answers.replies] == ["a"]


def test_no_more_answers_come_than_the_limit(bus: SqliteBus, node: Callable[..., Node]):
    for name in "abc":
        node(name)
    told: list[Reply] = []
    answers = ask(bus, Request("ping"), LONG_S, limit=2, on_reply=told.append)
    assert len(answers.replies) == 2
    assert told[:2] == list(answers.replies)


def test_malformed_replies_and_those_for_other_requests_are_ignored(bus: SqliteBus, node: Callable[..., Node]):
    def answer(request: Request) -> str:
        bus.publish_topic(request.reply_to, b"\xff nonsense")
        bus.publish_topic(request.reply_to, encode_reply(Reply("another ticket", "stranger", 1), request.reply_to))
        return "mine"

    node("a", answer)
    replies = ask(bus, Request("ping"), LONG_S).replies
    assert [(reply.node, reply.answer) for reply in replies] == [("a", "mine")]


def test_a_request_leaves_no_subscription_even_after_an_error(bus: SqliteBus, node: Callable[..., Node]):
    node("a")

    def stop(_: Reply) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        ask(bus, Request("ping"), LONG_S, on_reply=stop)
    ask(bus, Request("ping"), LONG_S)
    with pytest.raises(EncodeError, match="object"):
        ask(bus, Request("ping", {"x": object()}), LONG_S)
    assert listeners(bus) == 1  # the node's own


def test_every_request_has_an_expiry_even_without_a_reply(bus: SqliteBus, node: Callable[..., Node]):
    one = node("a")
    assert tell(bus, Request("shutdown")) == 1
    ask(bus, Request("ping"), 5.0)
    told, asked = one.heard
    assert told.expires_at is not None
    assert told.reply_to == ""
    assert asked.expires_at is not None
    assert 4.0 < asked.expires_at - told.expires_at + 10.0 < 60.0


def test_the_logical_clock_advances_past_received_values(bus: SqliteBus, node: Callable[..., Node]):
    one = node("a")
    clock = LogicalClock(6)
    ask_by(ControlChannel(bus, clock), Request("ping"), LONG_S)
    assert one.heard[0].clock == 7
    assert clock.value == 42


def test_nodes_on_another_control_exchange_receive_nothing(bus: SqliteBus, node: Callable[..., Node]):
    one = node("a")
    answers = ask_by(ControlChannel(bus, LogicalClock(), "other"), Request("ping"), LONG_S)
    assert (answers.replies, answers.listeners, one.heard) == ((), 0, [])


def test_concurrent_requesters_each_get_their_own_replies(bus: SqliteBus, node: Callable[..., Node]):
    node("a", lambda request: request.arguments["n"])
    node("b", lambda request: request.arguments["n"])
    wrong: list[Any] = []

    def asker(number: int) -> None:
        for index in range(20):
            n = number * 100 + index
            replies = ask(bus, Request("ping", {"n": n}), LONG_S).replies
            if [reply.answer for reply in replies] != [n, n]:
                wrong.append((n, replies))

    threads = [threading.Thread(target=asker, args=(number,)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not wrong

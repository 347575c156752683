"""A replay reads a growing history once, and still tells all uses of a name apart."""

from dataclasses import dataclass
from datetime import datetime, timedelta, tzinfo

import pytest

from celeriac import Limit, durable
from celeriac.durable import JournalMismatch

TURNS = 40


@dataclass
class State:
    messages: list


@pytest.fixture
def reads():
    return []


@pytest.fixture
def message(reads):
    """Return a maker of messages that note in `reads` each time that they are encoded."""

    class Zone(tzinfo):
        def __init__(self, turn):
            self.turn = turn

        def utcoffset(self, _):
            reads.append(self.turn)
            return timedelta()

    return lambda turn: {"at": datetime(2027, 1, 1, tzinfo=Zone(turn))}


WAYS = {
    "argument": lambda history: durable.step("model", len, history),
    "keyword": lambda history: durable.step("model", lambda *, messages: None, messages=history),
    "closure": lambda history: durable.step("model", lambda: len(history)),
    "dict": lambda history: durable.step("model", bool, {"request": {"messages": history}}),
    "dataclass": lambda history: durable.step("model", bool, State(history)),
    "new ends": lambda history: durable.step("model", len, [{"role": "system"}, *history, {"role": "user"}]),
    "two steps": lambda history: (durable.step("model", len, history), durable.step("save", len, history)),
}


@pytest.mark.parametrize("way", [*WAYS, "call"])
def test_a_replay_does_not_read_a_message_for_each_step(app, sandbox, reads, message, way):
    model = app.task(name="model")(lambda messages: None)

    @app.task(durable=True)
    def agent():
        reads.clear()
        history = []
        for turn in range(TURNS):
            history.append(message(turn))
            durable.call("model", model.s(history)) if way == "call" else WAYS[way](history)
        durable.sleep("replay", 1)
        return reads.count(10)

    # It is read once more by each call while it is the last message.
    assert 1 <= agent.delay().get() <= 3


def _changed_in_place(shared, item):
    shared[50]["text"] = item
    return shared


LISTS = {
    "last": lambda shared, item: [*shared, item],
    "first": lambda shared, item: [item, *shared],
    "middle": lambda shared, item: [*shared, item, "end"],
    "in place": _changed_in_place,
    "in a dataclass": lambda shared, item: State([*shared, item, "end"]),
}


@pytest.mark.parametrize("difference", LISTS)
@pytest.mark.parametrize("replayed", ["ab", "ba"])
def test_uses_that_differ_after_100_kb_are_told_apart(app, sandbox, did, difference, replayed):
    runs = iter(["ab"])

    @app.task(durable=True)
    def crawl():
        shared = [{"text": "x" * 2000} for _ in range(60)]
        for item in next(runs, replayed):
            durable.step("save", lambda _: did("save", len(did)), LISTS[difference](shared, item))
        durable.sleep("replay", 1)

    result = crawl.delay()
    sandbox.advance(60)
    assert type(result.result) is (type(None) if replayed == "ab" else JournalMismatch)


def test_a_use_without_a_checksum_is_still_compared_with_the_others(app, sandbox, did):
    cycle = State([])
    cycle.messages.append(cycle)
    runs = iter([(cycle, "b")])

    @app.task(durable=True)
    def crawl():
        for item in next(runs, ("b", "c")):
            durable.step("save", lambda _: did("save", len(did)), item)
        durable.sleep("replay", 1)

    with pytest.raises(JournalMismatch):
        crawl.delay().get()


@pytest.mark.parametrize("by_keyword", [False, True])
def test_costs_that_change_places_do_not_stop_a_replay(app, sandbox, did, by_keyword):
    ask = durable.Step("ask", limits=[Limit("model", rate="1000/s", cost="tokens")])
    runs = iter([(10, 20)])

    def model(question, tokens):
        return did(question, len(did))

    @app.task(durable=True)
    def agent():
        for tokens in next(runs, (20, 30)):
            durable.step(ask, model, "more", tokens=tokens) if by_keyword else durable.step(ask, model, "more", tokens)
        durable.sleep("replay", 1)

    agent.delay().get()
    assert did == ["more", "more"]

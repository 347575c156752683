"""Which of equal calls runs. A mistake in one direction drops a call, and in the other repeats one."""

import pytest
from msgspec.structs import replace

from celeriac._core.model.calls.policy import Debounce, Uniqueness
from celeriac._core.model.marks.equal_calls import SendStamp
from celeriac._features.equal_calls.rules import (
    Burst,
    ComparedCall,
    KeyHistory,
    leaders_for,
    with_debounced,
    with_leader,
)

DEBOUNCE = Debounce(wait_s=10, max_s=25)
UNIQUE = Uniqueness(for_s=10)


def call_at(sent_at, **stamp):
    return ComparedCall(f"id{sent_at}", SendStamp(f"token{sent_at}", sent_at, **stamp))


@pytest.mark.parametrize(
    ("sent_at", "last_of_each_burst"),
    [
        ([100, 109], [109]),
        ([109, 100], [109]),
        ([100, 110], [100, 110]),
        ([110, 100], [110, 100]),
        ([100, 109, 118, 124, 125], [124, 125]),
        ([100, 200, 300, 101], [101, 200, 300]),
    ],
    ids=str,
)
def test_close_calls_form_a_burst_in_any_order_of_arrival(sent_at, last_of_each_burst):
    history = KeyHistory()
    for call in map(call_at, sent_at):
        history, burst = with_debounced(history, call, DEBOUNCE)
        assert call in (burst.last, *burst.fallbacks)
    assert [burst.last.stamp.sent_at for burst in history.bursts] == last_of_each_burst


@pytest.mark.parametrize(("arrived_at", "due_at"), [(None, 110), (100, 110), (500, 501)])
def test_an_overdue_call_waits_for_later_calls_in_the_same_backlog(arrived_at, due_at):
    assert Burst(100, call_at(100, arrived_at=arrived_at)).due_at(DEBOUNCE) == due_at


def test_a_start_replaces_only_lost_owners_and_an_earlier_start_of_the_same_call():
    lost, redelivered, other = map(call_at, (1, 2, 3))
    history = with_leader(KeyHistory((lost, redelivered, other)), redelivered, [lost], now=50)
    assert history.leaders == (other, replace(redelivered, started_at=50))


@pytest.mark.parametrize(
    ("sent_at", "fields", "is_duplicate"),
    [
        (109, {}, True),
        (91, {}, True),
        (110, {}, False),
        (90, {}, False),
        (101, {"periodic_entry": "nightly"}, False),
        (101, {"periodic_entry": "weekly"}, True),
        (101, {"root_id": "root", "nesting": 1}, False),
        (101, {"root_id": "root"}, True),
        (101, {"root_id": "other", "nesting": 1}, True),
    ],
    ids=str,
)
def test_a_call_in_the_period_is_a_duplicate_unless_it_is_the_next_tick_or_a_replacement(sent_at, fields, is_duplicate):
    leader = replace(call_at(100), periodic_entry="nightly", root_id="root")
    call = replace(call_at(sent_at), **fields)
    assert bool(leaders_for(KeyHistory((leader,)), call, UNIQUE)) == is_duplicate


@pytest.mark.parametrize(
    ("call", "is_superseded"),
    [
        pytest.param(call_at(99), True, id="earlier"),
        pytest.param(call_at(101), False, id="later"),
        pytest.param(call_at(99, arrived_at=111), True, id="slow to arrive"),
        pytest.param(call_at(99, is_transactional=True, arrived_at=110), True, id="committed by the start"),
        pytest.param(call_at(99, is_transactional=True, arrived_at=111), False, id="committed after the start"),
        pytest.param(call_at(99, logical_at=101), False, id="later, with a slow clock"),
    ],
)
def test_a_debounced_call_gives_way_only_to_a_later_one_that_saw_its_changes(call, is_superseded):
    leader = replace(call_at(100), started_at=110)
    assert bool(leaders_for(KeyHistory((leader,)), call, DEBOUNCE)) == is_superseded


def test_a_call_joins_no_burst_that_gives_way_to_a_run_from_before_its_commit():
    history = KeyHistory(leaders=(replace(call_at(120), started_at=130),), bursts=(Burst(101, call_at(101)),))
    call = call_at(100, is_transactional=True, arrived_at=131)
    assert with_debounced(history, call, DEBOUNCE)[1].last == call

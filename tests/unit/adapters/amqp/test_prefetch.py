from hypothesis import given
from hypothesis import strategies as st

from celeriac.adapters.amqp.consumer.prefetch import WINDOW_MAX, first_window, grown_window, may_subscribe

counts = st.integers(0, 100_000)


def test_the_first_prefetch_window_equals_the_demand():
    assert first_window(4, 1) == 4


def test_consumers_share_the_demand_and_each_gets_at_least_one():
    assert [first_window(4, 3), first_window(1, 9), first_window(0, 1)] == [2, 1, 1]


def test_a_quickly_exhausted_window_doubles_up_to_the_demand():
    window, seen = 4, []
    while window < 512:
        window = grown_window(window, window, window, 512 - window, is_quick=True)
        seen.append(window)
        if len(seen) > 10:
            break
    assert seen[-1] == 512
    assert len(seen) <= 8


def test_a_slowly_exhausted_window_is_reset_to_the_demand():
    assert grown_window(4, 4, 4, 1, is_quick=False) == 1


def test_the_window_is_unchanged_while_it_has_room_or_there_is_no_demand():
    assert grown_window(8, 7, 7, 100, is_quick=True) is None
    assert grown_window(8, 8, 8, 0, is_quick=True) is None


def test_subscribing_past_waiting_messages_is_slowed_and_bounded():
    assert may_subscribe(0, 0, is_quick=True)
    assert not may_subscribe(1, 0, is_quick=True)
    assert may_subscribe(511, 511, is_quick=False)
    assert not may_subscribe(512, 0, is_quick=False)
    assert not may_subscribe(0, 512, is_quick=False)


@given(counts, counts, counts, counts, st.booleans())
def test_a_new_window_holds_the_demand_and_is_never_unbounded(window, out, held, demand, is_quick):
    window = max(1, min(window, WINDOW_MAX))
    grown = grown_window(window, out, held, demand, is_quick)
    assert grown is None or min(demand, WINDOW_MAX) <= grown <= WINDOW_MAX
    assert grown is None or grown <= max(demand, held + demand)
    assert 1 <= first_window(demand, 1) <= WINDOW_MAX

"""The pending updates of a result watch."""

import pytest

from celeriac._core.model.message import Record
from celeriac._core.runtime.watch import WatchState


@pytest.mark.parametrize(
    ("offered", "reported"),
    [
        ("A B B SUCCESS C", "A B SUCCESS"),
        ("A B C D", "B C D"),
        ("A FAILURE STARTED SUCCESS", "A STARTED SUCCESS"),
    ],
)
def test_a_watch_keeps_the_latest_states_in_order_and_no_outcome_that_is_superseded(offered, reported):
    watch = WatchState(updates_max=3)
    watch.add(["a"])
    for state in offered.split():
        watch.offer(Record("a", state, b""))
    assert [record.state for record in watch.pop_updates()] == reported.split()

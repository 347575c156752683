"""`RecentDict`."""

from __future__ import annotations

from celeriac._core.runtime.recent import RecentDict


def test_the_key_that_was_set_longest_ago_is_dropped():
    recent = RecentDict[str, int](3)
    recent.update(a=1, b=1, c=1)
    recent.update(a=2, d=2)
    assert (list(recent), len(recent), "b" in recent, "a" in recent) == (["c", "a", "d"], 3, False, True)
    assert recent.among("abc") == {"a": 2, "c": 1}

"""`RecentSet`."""

from __future__ import annotations

from celeriac._core.runtime.recent import RecentSet


def test_the_member_that_was_added_longest_ago_is_dropped():
    recent = RecentSet[str](3)
    recent.update("abc")
    recent.update("ad")
    assert (list(recent), len(recent), "b" in recent, "a" in recent) == (["c", "a", "d"], 3, False, True)

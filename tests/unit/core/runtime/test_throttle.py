"""Limits on repeated log lines."""

from __future__ import annotations

from celeriac._core.runtime.throttle import LogOnce, LogThrottle


def test_events_beyond_the_limit_are_counted_per_window():
    throttle = LogThrottle(2, 10.0)
    assert [throttle.allow(1.0 + number) for number in range(5)] == [True, True, False, False, False]
    assert throttle.pop_suppressed(10.9) == 0
    assert throttle.pop_suppressed(11.0) == 3
    assert throttle.pop_suppressed(11.0) == 0
    assert [throttle.allow(12.0) for _ in range(3)] == [True, True, False]
    assert throttle.allow(30.0)
    assert throttle.pop_suppressed(30.0) == 1


def test_an_error_is_reported_again_only_when_it_changes_or_recurs():
    lines = []
    log_once = LogOnce(lambda action, text: lines.append(f"{action} {text}"))
    for action, text in [("send", "down"), ("read", "down"), ("send", "down"), ("send", "full")]:
        log_once(action, text)
    log_once.clear("send")
    log_once("send", "full")
    log_once("read", "down")
    assert lines == ["send down", "read down", "send full", "send full"]

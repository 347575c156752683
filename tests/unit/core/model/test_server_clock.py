import time

import pytest

from celeriac._core.model.times.server_clock import ServerClock


def test_the_offset_is_measured_again_only_after_a_minute_or_when_the_local_clock_is_set(monkeypatch):
    clocks = {"server": 1000.0, "wall": 1005.0, "monotonic": 0.0}
    monkeypatch.setattr(time, "time", lambda: clocks["wall"])
    monkeypatch.setattr(time, "monotonic", lambda: clocks["monotonic"])
    clock = ServerClock(lambda: clocks["server"])

    def offset_after(**changes):
        clocks.update(changes)
        clock.measure_if_due()
        return clock.offset_s

    assert offset_after() == -5
    assert offset_after(server=1057.0, wall=1064.0, monotonic=59.0) == -5
    assert offset_after(server=1059.0, wall=1066.0, monotonic=61.0) == -7
    assert offset_after(wall=1059.1) == 0


class DistantServer:
    """A server whose clock is `offset_s` ahead, and which takes the next of `delays_s` for each direction of a request."""

    def __init__(self, monkeypatch, offset_s, delays_s):
        self.now = 1000.0
        self.offset_s = offset_s
        self.delays_s = list(delays_s)
        monkeypatch.setattr(time, "time", lambda: self.now)
        monkeypatch.setattr(time, "monotonic", lambda: self.now)

    def read(self):
        delay_s = self.delays_s.pop(0)
        server_time = self.now + delay_s + self.offset_s
        self.now += 2 * delay_s
        return server_time


@pytest.mark.parametrize(
    ("offset_s", "delays_s", "measured_s"),
    [
        pytest.param(-30, [2, 0], -30, id="behind"),
        pytest.param(30, [2, 0.5, 0], 30, id="ahead"),
        pytest.param(30, [2, 0.5, 3, 3, 3], 29.5, id="always slow"),
        pytest.param(0, [2], 0, id="no difference"),
    ],
)
def test_a_slow_reading_is_repeated_if_it_shows_a_difference(monkeypatch, offset_s, delays_s, measured_s):
    server = DistantServer(monkeypatch, offset_s, delays_s)
    clock = ServerClock(server.read)
    clock.measure_if_due()
    assert clock.offset_s == measured_s
    assert not server.delays_s


def test_a_slow_reading_keeps_an_offset_that_it_does_not_contradict(monkeypatch):
    server = DistantServer(monkeypatch, 2, [0, 3])
    clock = ServerClock(server.read)
    clock.measure_if_due()
    server.now += 61
    clock.measure_if_due()
    assert clock.offset_s == 2
    assert not server.delays_s

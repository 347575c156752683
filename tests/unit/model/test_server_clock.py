import time

from celeriac.model.server_clock import ServerClock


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

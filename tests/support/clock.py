"""A clock that a test moves by hand."""


class ManualClock:
    """A clock that moves only through `advance` and `jump`."""

    def __init__(self, wall: float = 1_700_000_000.0, monotonic: float = 1000.0) -> None:
        self._wall = wall
        self._monotonic = monotonic

    def wall(self) -> float:
        """Return the time in POSIX seconds."""
        return self._wall

    def monotonic(self) -> float:
        """Return the monotonic time in seconds."""
        return self._monotonic

    def advance(self, seconds: float) -> None:
        """Move the wall clock and the monotonic clock forward."""
        self._wall += seconds
        self._monotonic += seconds

    def jump(self, seconds: float) -> None:
        """Move only the wall clock, as an operator or NTP would."""
        self._wall += seconds

"""The header with which a scheduler marks a run of a periodic task, and which workers act on."""

from __future__ import annotations

from msgspec import Struct

TICK_HEADER = "celeriac_tick"


class TickMark(Struct, frozen=True):
    """The value of `TICK_HEADER`."""

    id: str
    """The task id. A task that passes its headers on to other tasks does not mark those."""
    copy: str
    """A random value that differs between two sends of the same run."""
    keep_s: int
    """Seconds for which workers remember which copy they have started."""
    overlap_key: str = ""
    """The key in the state store that the run holds while it is running, or "" if runs may overlap."""

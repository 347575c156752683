"""Samples of the memory usage of a process, for the remote commands ``memsample`` and ``memdump``."""

from __future__ import annotations

from collections import deque

from celeriac._core.system.processes import resident_bytes

_SAMPLES_MAX = 1000
"""Number of recent memory samples to keep."""
_UNITS = ("B", "kB", "MB", "GB", "TB")
_BYTES_PER_UNIT = 1024


def format_size(size: float) -> str:
    """Format a number of bytes, for example as ``52.27MB``."""
    for unit in _UNITS[:-1]:
        if size < _BYTES_PER_UNIT:
            return f"{size:.2f}".rstrip("0").rstrip(".") + unit
        size /= _BYTES_PER_UNIT
    return f"{size:.2f}{_UNITS[-1]}"


class MemoryUse:
    """Memory usage samples, taken on request by remote control."""

    def __init__(self) -> None:
        self._samples: deque[int] = deque(maxlen=_SAMPLES_MAX)

    def sample(self) -> str:
        """Record the current resident set size and return it formatted."""
        size = resident_bytes()
        self._samples.append(size)
        return format_size(size)

    def dump(self, count: int) -> str:
        """Return a report of the last `count` samples, oldest first, followed by the current size."""
        kept = list(self._samples)[-count:] if count else []
        lines = [f"- rss (sample): {format_size(size)}." for size in kept]
        return "\n".join([*lines, f"- rss (end): {format_size(resident_bytes())}.", ""])

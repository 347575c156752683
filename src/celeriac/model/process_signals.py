"""Lookup of operating system signals by name or number."""

from __future__ import annotations

import signal


def signal_number(name: str | int) -> int:
    """Return the number of a signal that is given by name ("TERM", "SIGTERM") or number (15, "15").

    Raises:
        ValueError: This system has no such signal.
    """
    text = str(name).upper()
    for known in signal.valid_signals():
        # Real-time signals have a number only.
        known_name: str = getattr(known, "name", "")
        if text in {str(int(known)), known_name, known_name.removeprefix("SIG")} - {""}:
            return int(known)
    raise ValueError(f"{name!r} is not a signal of this system; give a name such as SIGTERM, or its number")

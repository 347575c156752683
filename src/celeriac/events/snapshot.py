"""Cameras, which take periodic snapshots of the cluster state, for example to store them in a database."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Any

from celeriac.events.state import State

log = logging.getLogger("celeriac.events")

CLEANUP_S = 3600.0
_UNITS = {"s": 1.0, "m": 60.0, "h": 3600.0}


class Polaroid:
    """Base class of cameras. It calls `on_shutter` with the state at a fixed interval.

    Args:
        state: The cluster state to take snapshots of.
        freq: Seconds between snapshots.
        maxrate: The maximum snapshot rate, as a number per second or a string such as ``10/m``.
        cleanup_freq: Seconds between calls of `on_cleanup`.
        clear_after: Call `State.clear` after each snapshot, which removes finished tasks.
    """

    clear_after = False

    def __init__(
        self,
        state: State,
        freq: float = 1.0,
        maxrate: float | str | None = None,
        cleanup_freq: float = CLEANUP_S,
        clear_after: bool | None = None,
        **_others: Any,
    ) -> None:
        self.state = state
        self.freq = freq
        self.cleanup_freq = cleanup_freq
        self.clear_after = self.clear_after if clear_after is None else clear_after
        self._between_s = _seconds_between(maxrate)
        self._taken_at = -float("inf")
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None

    def on_shutter(self, state: State) -> None:
        """Override this to process a snapshot. The state does not change during the call."""

    def on_cleanup(self) -> None:
        """Override this to delete old snapshots."""

    def install(self) -> None:
        """Start taking snapshots in a background thread."""
        self._thread = threading.Thread(target=self._run, name="camera", daemon=True)
        self._thread.start()

    def cancel(self) -> None:
        """Stop taking snapshots. Idempotent."""
        self._stopping.set()
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join()

    def shutter(self) -> None:
        """Take a snapshot now, unless that would exceed `maxrate`."""
        now = time.monotonic()
        if now - self._taken_at >= self._between_s:
            self._taken_at = now
            self.capture()

    def capture(self) -> Any:
        """Take a snapshot now."""
        return self.state.freeze_while(self.on_shutter, self.state, clear_after=self.clear_after)

    def cleanup(self) -> None:
        """Call `on_cleanup` now."""
        self.on_cleanup()

    def _run(self) -> None:
        cleanup_at = time.monotonic() + self.cleanup_freq
        while not self._stopping.wait(self.freq):
            self._try(self.shutter)
            if time.monotonic() >= cleanup_at:
                cleanup_at = time.monotonic() + self.cleanup_freq
                self._try(self.cleanup)

    @staticmethod
    def _try(action: Callable[[], None]) -> None:
        """Call `action` and log its exceptions, so that one failed snapshot does not stop the camera."""
        try:
            action()
        except Exception:
            log.exception("the event camera raised an exception; it keeps running", extra={"action": "camera_failed"})

    def __enter__(self) -> Polaroid:  # noqa: PYI034 - typing has Self from 3.11 only
        self.install()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.cancel()


def _seconds_between(maxrate: float | str | None) -> float:
    """Return the minimum number of seconds between snapshots, such as 6 for ``"10/m"``.

    Raises ValueError for an invalid rate.
    """
    if not maxrate:
        return 0.0
    count, _, unit = str(maxrate).partition("/")
    try:
        return _UNITS[unit or "s"] / float(count)
    except (KeyError, ValueError, ZeroDivisionError):
        raise ValueError(f"maxrate is {maxrate!r}; give a number per second, or a rate such as '10/m'") from None

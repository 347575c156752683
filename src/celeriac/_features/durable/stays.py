"""Short waits that stay in their run instead of suspending the task.

After each suspension, the next run replays the whole journal. A task that waits in a loop would therefore take time
that grows with the square of its length. Once a journal is long, a sleep or a `durable.call` that takes no longer than
a few replays waits in the process instead. Meanwhile it reads the journal from time to time, to notice a revocation or
the end of the call.
"""

from __future__ import annotations

import math
import time

from celeriac._core.model.runs.context import Run
from celeriac._core.runtime.event_loop import running_loop
from celeriac._features.durable.branches import may_be_under_asyncio_timeout
from celeriac._features.durable.drivers import Driver
from celeriac._features.durable.writer import JournalWriter

_ENTRIES_MIN = 50
_STAY_S_PER_ENTRY = 0.0004
"""Several times what the replay of an entry takes."""
_STAY_S_MAX = 1.0
_TURN_S = 3.0
"""No wait stays later than this after the first one of its run. The task may be polling for one that needs its slot."""
_SLOW_CALL_ENTRIES = 100
"""After a call has stayed in vain, as it does when no other slot is free, none stays for this many entries."""
_POLL_S_MAX = 0.05
_POLL_GROWTH = 1.5


class Stays:
    """Decides which waits of one run stay, and waits for them."""

    def __init__(self, run: Run, writer: JournalWriter) -> None:
        self.is_allowed = False
        """See `JobFrame.may_stay`."""
        self._run = run
        self._writer = writer
        self._turn_ends_at = math.inf

    def limit_s(self) -> float:
        """Return how long the caller's wait may stay, or 0."""
        entry_count = self._writer.step_count
        if not self.is_allowed or entry_count < _ENTRIES_MIN or self._needs_suspension():
            return 0.0
        return min(entry_count * _STAY_S_PER_ENTRY, _STAY_S_MAX)

    def call_limit_s(self) -> float:
        """Like `limit_s`, for a call."""
        slow_call_entries = self._writer.journal.slow_call_entries
        if slow_call_entries and 0 <= self._writer.step_count - slow_call_entries < _SLOW_CALL_ENTRIES:
            return 0.0
        return self.limit_s()

    def _needs_suspension(self) -> bool:
        run = self._run
        if run.context.is_stopping or time.monotonic() > self._turn_ends_at:
            return True
        if not self._writer.journal.has_timers:  # the first suspension lists the task and prolongs its journal
            return True
        if run.context.attempt > 1:  # a new message resets the crash count
            return True
        if running_loop() is None:
            return False
        # A suspension ends these, and the body must behave the same with a journal of any length.
        has_subtasks = run.subtasks is not None and bool(run.subtasks.pending())
        return has_subtasks or may_be_under_asyncio_timeout()

    async def wait(self, driver: Driver, duration_s: float, signals: int, first_poll_s: float = _POLL_S_MAX) -> None:
        """Wait for a time, but only while `Journal.signals` has this value and the worker is not stopping."""
        now = time.monotonic()
        self._turn_ends_at = min(self._turn_ends_at, now + _TURN_S)
        deadline = now + duration_s
        poll_s = first_poll_s
        while self._writer.journal.signals == signals and not self._run.context.is_stopping:
            left_s = max(0.0, deadline - time.monotonic())
            await driver.sleep(min(poll_s, left_s))
            if left_s <= poll_s:
                return
            await driver.do_io(self._writer.refresh)
            poll_s = min(poll_s * _POLL_GROWTH, _POLL_S_MAX)

"""A thread that calls functions at given times."""

from __future__ import annotations

import threading
from functools import partialmethod
from typing import Any

from kombu.asynchronous.timer import Entry, to_timestamp
from kombu.asynchronous.timer import Timer as Schedule


class Timer(threading.Thread):
    """A daemon thread that runs kombu's timer. It starts with the first entry."""

    Entry, Schedule = Entry, Schedule
    running = False

    def __init__(
        self, schedule: Any = None, on_error: Any = None, on_tick: Any = None, on_start: Any = None, **options: Any
    ) -> None:
        super().__init__(daemon=True)
        self.schedule = schedule or self.Schedule(on_error=on_error, max_interval=options.get("max_interval"))
        self.on_tick, self.on_start = on_tick, on_start
        self.mutex = threading.RLock()
        self.not_empty = threading.Condition(self.mutex)

    def _add(self, method: str, *args: Any, **kwargs: Any) -> Any:
        with self.not_empty:
            self.ensure_started()
            self.not_empty.notify()
            return getattr(self.schedule, method)(*args, **kwargs)

    call_at, call_after = partialmethod(_add, "call_at"), partialmethod(_add, "call_after")
    call_repeatedly = partialmethod(_add, "call_repeatedly")
    enter, enter_after = partialmethod(_add, "enter_at"), partialmethod(_add, "enter_after")

    def ensure_started(self) -> None:
        """Start the thread, once."""
        if self.ident is None:
            self.running = True
            if self.on_start:
                self.on_start(self)
            self.start()

    def run(self) -> None:
        """Call the entries as they become due."""
        self.running, steps = True, iter(self.schedule)
        while True:
            with self.not_empty:
                if not self.running:
                    return
                delay_s, entry = next(steps)
                if entry is None:
                    if self.on_tick and delay_s:
                        self.on_tick(delay_s)
                    self.not_empty.wait(delay_s)
                    continue
            self.schedule.apply_entry(entry)

    def stop(self) -> None:
        """Wait for the current call to end, and make no other."""
        with self.not_empty:
            self.running = False
            self.not_empty.notify()
        if self.is_alive() and self is not threading.current_thread():
            self.join()

    def cancel(self, tref: Any) -> None:
        """Cancel an entry."""
        tref.cancel()

    def clear(self) -> None:
        """Remove all entries."""
        self.schedule.clear()

    def empty(self) -> bool:
        """Return whether there are no entries."""
        return not len(self.schedule)

    @property
    def queue(self) -> list[Any]:
        """The entries, earliest first."""
        return self.schedule.queue

"""Detection of a coroutine task that blocks the event loop, and with it all other tasks of its child.

Timing every slice of a coroutine would slow all coroutines down, miss their subtasks, and say nothing about a call that
never returns. Instead, the control thread schedules a callback on the loop, the *probe*, and takes a sample a few times
a second. While the probe has not run, each sample counts against the task that occupies the loop at that moment.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from celeriac._core.model.runs.context import Run
from celeriac._core.wire.ipc import LoopBlockedFrame

SAMPLE_S = 0.25
_SAMPLES_PER_REPORT = 4


class LoopWatch:
    """The watch over one event loop.

    Args:
        call_on_loop: Schedules a callback on the loop, from another thread.
        find_run: Returns the run whose code the loop is executing, if any.
    """

    def __init__(self, call_on_loop: Callable[[Callable[[], None]], None], find_run: Callable[[], Run | None]) -> None:
        self._call_on_loop = call_on_loop
        self._find_run = find_run
        self._has_answered = True
        self._sample_at = 0.0
        self._samples: Counter[str] = Counter()

    def sample(self, now: float) -> LoopBlockedFrame | None:
        """Take a sample if one is due, and return a report for each second that a task has blocked the loop."""
        if now < self._sample_at:
            return None
        self._sample_at = now + SAMPLE_S

        if self._has_answered:
            self._has_answered = False
            self._samples.clear()
            self._call_on_loop(self._answer)
            return None

        run = self._find_run()
        if run is None:
            return None

        task = run.task.name
        self._samples[task] += 1
        if self._samples[task] % _SAMPLES_PER_REPORT:
            return None
        return LoopBlockedFrame(task, str(run.context.id), SAMPLE_S * _SAMPLES_PER_REPORT)

    def _answer(self) -> None:
        self._has_answered = True

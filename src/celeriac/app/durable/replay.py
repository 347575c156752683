"""The check that a replay takes the path of the earlier runs, which changed code may not do.

Calls match their entries by name, so a replay may skip entries. It may do new work only where the last run stopped.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from celeriac.app.durable.branches import Branches, Use
from celeriac.app.durable.writer import JournalWriter
from celeriac.core import durable as rules
from celeriac.core.durable import GUARD_PREFIX, OpenStep, Place, RecordedStep

_ADVICE = 'roll the code back, or keep the old path under `if not durable.changed("NAME"):`, and retry the task'
_NEW_CALL_ADVICE = (
    'roll the code back, or put the new path under `if durable.changed("NAME"):` and the old one under `else:`, and '
    "retry the task. If the code has not changed, it depends on a value that has to come from a step"
)


class Replay:
    """The entries of earlier runs that this run has yet to reach."""

    def __init__(self, writer: JournalWriter, branches: Branches) -> None:
        self._writer = writer
        self._branches = branches
        records = writer.stored.steps
        open_steps = writer.journal.open_steps
        self._positions = {key: position for position, key in enumerate(records)}
        self._wait_position = -1
        """The position of the last wait that the body has passed."""
        calls = {key: step for key, step in records.items() if step.kind != "done" and step.outcome != "abandoned"}
        self._last_keys: dict[Place, str] = {}
        """The key of the record that has to be reached before a new call, by the place of that call."""
        for key, step in calls.items():
            if step.place != "overlap":
                self._last_keys["body"] = key
            if step.place == "body":  # another branch may reach its records at any time
                self._last_keys["branch"] = key
        self._open_keys = [key for key, step in open_steps.items() if step.place == "body" and not _is_void(step)]
        self._cleanups = {key: step for key, step in calls.items() if step.is_cleanup and step.place != "overlap"}
        self._void_steps = {key: step for key, step in open_steps.items() if _is_void(step)}
        self._last_guards = _last_guards(records)
        self.is_concurrent = any(step.place != "body" for step in calls.values())
        """Whether the earlier runs had branches, which may reach their entries later in this run."""

    def key_ahead(self, place: Place = "body") -> str | None:
        """Return the key of an entry that a new call would come before, if there is one."""
        keys = (*self._open_keys, self._last_keys.get(place))
        return next((key for key in keys if key and not self._branches.has_used(key)), None)

    def skipped_cleanup(self, place: Place = "body") -> str | None:
        """Describe the recorded clean-up that has not been reached, if there is any."""
        for key, step in self._cleanups.items():
            is_in_sequence = "body" in (step.place, place)
            if is_in_sequence and not self._branches.has_used(key):
                return (
                    f"the replay has passed over the recorded clean-up {key!r}, which may have undone earlier steps; leave "
                    "the task failed, or retry it --from the first step that has to be done again. If the clean-up was "
                    f"removed from the code, {_ADVICE}"
                )
        return None

    def problem_of_work(self, place: Place = "body") -> str | None:
        """Return why no new work may be done here, or None."""
        problem = self.skipped_cleanup(place)
        if problem is None and (key := self.key_ahead(place)) is not None:
            return f"it is new, but this task had already got to {key!r}, so it has not run; {_NEW_CALL_ADVICE}"
        return problem

    def problem_of_record(self, use: Use) -> str | None:
        """Return why a call of the body must not take the record with its key, or None."""
        if use.occurrence > 1 and self._positions.get(use.key, self._wait_position) < self._wait_position:
            return f"its record is that of an earlier cycle, because a use of this name was removed or moved; {_ADVICE}"
        return None

    def note_call(self, key: str, *, is_wait: bool) -> None:
        """Note that the body has reached a call. If an earlier run stopped in it, no record lies ahead."""
        if is_wait:
            self._wait_position = self._positions.get(key, len(self._positions))
        if self._writer.open_step(key) is not None:
            self._last_keys = {}

    def end(self) -> None:
        """Note that the body does new work. What it has passed over must not run later, when that code is back."""
        writer = self._writer
        for key, step in self._void_steps.items():
            if not self._branches.has_used(key):
                writer.add(partial(rules.without_open_step, key=key, begun=step))
        for key, guard in self._last_guards.items():
            if not self._branches.has_used(key):
                writer.record(key, replace(guard, payload=writer.encode(key, False)))
        self._last_keys = {}
        self._void_steps = {}
        self._last_guards = {}
        self._cleanups = {}


def _is_void(step: OpenStep) -> bool:
    """Return whether a step has failed without any progress, so that a repair may take another path."""
    return step.is_reopened and step.raised is None and step.cursor is None and step.sent is None


def _last_guards(records: dict[str, RecordedStep]) -> dict[str, RecordedStep]:
    """Return the answers of `durable.changed` after which no call has ended."""
    guards = {}
    for key, step in reversed(records.items()):
        if step.kind != "done":
            break
        if key.startswith(GUARD_PREFIX):
            guards[key] = step
    return guards

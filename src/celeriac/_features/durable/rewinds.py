"""Lets the cancellation of a failed task raise `Cancelled` at a call whose error is already recorded for good.

A step fails, a ``finally`` block releases a lock in another step, and the error then fails the task. That second step
has made the error final, because a replay has to get to the same block. If the task is cancelled now, its refund under
``except Cancelled`` is as much owed as it would be without that block.

So the failing run notes a `Rewind` in the journal, and the run that reacts to the cancellation applies it. The failed
call is then open again, and raises `Cancelled`. The calls that the handlers had made are *set aside*: they no longer lie
on the path that a replay has to follow. If the clean-up makes a call with the key of one of them, it gets the earlier
outcome instead of repeating the work.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from celeriac._core.model.errors import BackendUnavailable
from celeriac._core.model.ids import new_id
from celeriac._core.model.runs.exception_groups import members_of
from celeriac._features.durable.journals.store import StoredJournal
from celeriac._features.durable.rules import Journal, OpenStep, RecordedStep, Rewind, SentCall, StepKind


class _Raised(NamedTuple):
    key: str
    handler_call_count: int
    """How many calls handlers had made when it was raised."""


class ErrorTrail:
    """The errors that calls have raised, and the calls of handlers, since the body's last call outside a handler."""

    def __init__(self) -> None:
        self._raised: dict[int, _Raised] = {}
        """By the `id` of the error, which the run keeps alive."""
        self._handler_keys: list[str] = []

    def note_handler_call(self, key: str) -> None:
        """Note that an ``except`` or ``finally`` block makes a call."""
        self._handler_keys.append(key)

    def note_error(self, error: BaseException, key: str) -> None:
        """Note that a call which a cancellation can reach raises an error."""
        self._raised[id(error)] = _Raised(key, len(self._handler_keys))

    def clear(self) -> None:
        """Note that the body has gone on, so that it has dealt with all errors so far."""
        self._raised.clear()
        self._handler_keys.clear()

    def rewind_for(self, error: BaseException, steps: Mapping[str, RecordedStep]) -> Rewind | None:
        """Return the rewind for a body that fails with `error`, or None if no recorded error has led to that."""
        causes = [*self._causes_of(error)]
        recorded = [cause for cause in causes if cause.key in steps]
        if not recorded:
            return None

        handler_keys = self._handler_keys[min(cause.handler_call_count for cause in recorded) :]
        return Rewind(
            reopened={cause.key: _reopened(steps[cause.key]) for cause in recorded if cause.key not in handler_keys},
            handler_keys=tuple(handler_keys),
            handler_steps={key: steps[key] for key in handler_keys if key in steps},
        )

    def _causes_of(self, error: BaseException) -> Iterator[_Raised]:
        """Yield the latest noted errors that have led to an error: itself, or else those in whose handlers it was raised.

        An earlier one is left alone. It is a timeout, in whose handler a cancellation reaches calls as it does elsewhere.
        """
        seen_ids: set[int] = set()
        pending = [error]
        while pending:
            error = pending.pop()
            if id(error) in seen_ids:
                continue

            seen_ids.add(id(error))
            if id(error) in self._raised:
                yield self._raised[id(error)]
            else:
                pending += members_of(error)
                pending += [cause for cause in (error.__cause__, error.__context__) if cause is not None]


def _reopened(step: RecordedStep) -> OpenStep:
    # The outcomes of a recorded call are gone. Its failed durable members count as pending, so it waits for their clean-up.
    sent = SentCall(new_id(), step.failed_durable_ids) if step.failed_durable_ids else None
    return OpenStep(
        step.kind, step.started_at, sent=sent, is_reopened=True, call_site=step.call_site, checksum=step.checksum
    )


def apply_rewind(stored: StoredJournal) -> None:
    """Apply the rewind of a locked journal whose pages are read, if that is due. Raises BackendUnavailable."""
    rewind = stored.journal.rewind
    if rewind is None or rewind.is_applied:
        return

    removed_keys = {*rewind.reopened, *rewind.handler_keys}
    kept_steps = {key: step for key, step in stored.steps.items() if key not in removed_keys}
    stored.change(partial(_rewound, kept_steps=kept_steps, token=stored.journal.token))
    stored.steps = kept_steps


def _rewound(journal: Journal, kept_steps: dict[str, RecordedStep], token: str) -> Journal | None:
    if journal.token != token:
        raise BackendUnavailable("another run has taken the task over")

    rewind = journal.rewind
    if rewind is None or rewind.is_applied:  # the reply to an earlier try was lost
        return None

    set_aside = {key: progress for key, progress in journal.open_steps.items() if key in rewind.handler_keys}
    open_steps = {key: progress for key, progress in journal.open_steps.items() if key not in set_aside}
    return replace(
        journal,
        steps=kept_steps,
        pages=(),
        pages_at=0.0,
        open_steps=open_steps | rewind.reopened,
        rewind=replace(rewind, handler_progress=set_aside, is_applied=True),
    )


def earlier_record(rewind: Rewind, key: str, kind: StepKind) -> RecordedStep | None:
    """Return the value that a handler has recorded for a call with this key."""
    step = rewind.handler_steps.get(key)
    return step if step is not None and step.kind == kind and step.outcome == "value" else None


def problem_of_clean_up(rewind: Rewind, checksum: int) -> str | None:
    """Return why a call without an `earlier_record` must not run, or None.

    A checksum does not tell two objects of one class apart, so it can neither prove nor rule out the same work.
    """
    for key, step in rewind.handler_steps.items():
        if checksum and step.checksum == checksum and step.outcome == "value":
            return (
                f"it looks like the step {key!r}, which an error handler has already run with the same function and "
                "arguments. If it is the same work, give it that name; otherwise pass an argument that tells them "
                "apart. Then retry the task"
            )
    return None

"""The journal of a durable task, and its transitions.

A transition may be applied twice, because the reply to a write may be lost. Three rules keep exactly one message of
a task alive, without a transaction between the broker and the journal:

- A message that has written a wait never runs the body again. If it is delivered again, it only repeats its follow-ups.
- Of the continuations of a wait, the first to claim the journal becomes its owner. The others are discarded.
- Of the runs of the owner, the last to claim the journal may write. The others stop at their next write.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Literal, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from celeriac.model.durable import TIMER_S_MAX
from celeriac.model.message import Message
from celeriac.model.states import REVOKED, SUCCESS

T = TypeVar("T")

NAME_CHARS_MAX = 200
STEPS_MAX = 10_000
EVENTS_MAX = 1000
JOURNAL_S = 30 * 86400.0
"""The lifetime of a journal from its last write."""
_PAGE_BYTES = 4096
_STEP_BYTES = 32
"""The approximate size of a step without its name and value."""
_SHOWN_STEPS_MAX = 50
"""The number of steps whose names and times a finished task keeps for display."""
_EARLY_S = 0.001
"""A deadline this close counts as reached, because brokers round the times of messages."""

StepKind = Literal["step", "loop", "sleep", "wait_for", "call"]
StepOutcome = Literal["value", "error", "timeout"]


class Payload(Struct, frozen=True, gc=False, array_like=True):
    """A value as the result serializer has encoded it."""

    content_type: str
    data: bytes
    is_handle: bool = False
    """Whether it is the tuple form of an `AsyncResult` or a `GroupResult`."""


class RecordedStep(Struct, frozen=True, gc=False, array_like=True):
    """A durable call that has ended. Times are POSIX seconds."""

    kind: StepKind
    started_at: float
    ended_at: float
    outcome: StepOutcome = "value"
    payload: Payload | None = None


class SentCall(Struct, frozen=True, gc=False, array_like=True):
    """The workflow that one attempt of a call has sent."""

    attempt: int
    task_ids: tuple[str, ...]
    is_resumed: bool = False
    """Whether its failed tasks have been retried. The caller then waits for it again instead of sending another."""


class OpenStep(Struct, frozen=True, gc=False, array_like=True):
    """A wait or a loop that has begun and not ended."""

    kind: StepKind
    started_at: float
    until_at: float | None = None
    cursor: Payload | None = None
    sent: SentCall | None = None


class Notification(Struct, frozen=True, gc=False, array_like=True):
    """An event, or the outcome of a call, that the task has not read."""

    at: float
    payload: Payload
    is_error: bool = False
    is_refused: bool = False
    """Whether the task has failed because the value does not fit. Another event may then replace it."""


class Wait(Struct, frozen=True):
    """The suspension of a task. Without a name, it continues at once."""

    ticket: str
    name: str
    messages: tuple[Message, ...]
    """The continuation, followed by the first tasks of a call."""


class Journal(Struct, frozen=True, omit_defaults=True):
    """All that is stored about one durable task, except for its pages."""

    owner: str | None = None
    """The copy id of the message that may run: empty for the sender's, and None before the first run."""
    token: str = ""
    """Identifies the run that may write."""
    nesting: int = 0
    """The number of tasks with this id that have replaced themselves."""
    steps: dict[str, RecordedStep] = {}
    pages: tuple[str, ...] = ()
    """The names of the immutable values that hold the earlier steps."""
    pages_at: float = 0.0
    """When the lifetime of the oldest page began."""
    open_steps: dict[str, OpenStep] = {}
    events: dict[str, Notification] = {}
    failed_calls: dict[str, int] = {}
    """How often each call has failed and is to be repeated."""
    resumable: dict[str, OpenStep] = {}
    """The calls that have failed and have not been repeated yet."""
    wait: Wait | None = None
    has_timers: bool = False
    end: str = ""
    """The state in which the task has ended, or empty."""
    ended_by: str = ""
    """The copy id of the message that has ended it. That of a timer which the broker has refused is not the owner's."""
    displaced: str | None = None
    """The copy id of a kept failure that the sender's message has resumed in its place, possibly without a lease."""
    result: Payload | None = None
    """The return value. It replaces the values of the steps."""


class Claimant(Struct, frozen=True):
    """A message that asks to run. The sender's message has neither a copy id nor a ticket."""

    copy: str
    ticket: str
    nesting: int


class Admission(Enum):
    """What becomes of a message."""

    RUN = auto()
    DISCARD = auto()
    """Another message carries the task on, or it has ended."""
    RESEND = auto()
    """It has suspended the task, but its follow-ups may not have been committed."""
    WAIT = auto()
    """It is a continuation of a wait that is not over."""
    LOST = auto()
    """It is a continuation without a journal."""


def admit(journal: Journal, message: Claimant, now: float) -> Admission:
    """Decide what becomes of a message."""
    if journal.owner is None:
        return Admission.LOST if message.copy else Admission.RUN
    if message.nesting != journal.nesting:
        return Admission.RUN if message.nesting > journal.nesting else Admission.DISCARD
    if message.copy == journal.owner:
        return Admission.RUN if journal.wait is None else Admission.RESEND
    if journal.wait is not None and message.ticket == journal.wait.ticket:
        return Admission.WAIT if delay_s(journal, journal.wait.name, now) else Admission.RUN
    is_sent_again = journal.end not in ("", SUCCESS) and message.copy in ("", journal.ended_by)
    return Admission.RUN if is_sent_again or message.copy == journal.displaced else Admission.DISCARD


def delay_s(journal: Journal, name: str, now: float) -> float:
    """Return the delay of the timer for the wait `name`: 0 if that is over."""
    begun = journal.open_steps.get(name)
    if begun is None or (begun.kind != "sleep" and name in journal.events):
        return 0.0
    left_s = TIMER_S_MAX if begun.until_at is None else begun.until_at - now
    return 0.0 if left_s <= _EARLY_S else min(left_s, TIMER_S_MAX)


def claimed(journal: Journal, message: Claimant, token: str) -> Journal:
    """Make a run the only one that may write."""
    if message.nesting > journal.nesting:
        journal = Journal(nesting=message.nesting, events=journal.events, has_timers=journal.has_timers)
    elif message.copy == journal.displaced or (journal.end and not message.copy and journal.ended_by):
        journal = replace(journal, displaced=None if message.copy else journal.ended_by)
    return replace(journal, owner=message.copy, token=token, wait=None, end=journal.end if journal.result else "")


def with_step(journal: Journal, name: str, step: RecordedStep) -> Journal:
    """Record a step. For a wait that has timed out, an event that has come meanwhile wins."""
    events = journal.events
    if step.kind in ("wait_for", "call") and name in events:
        if step.outcome == "timeout":
            step = replace(step, outcome="value", payload=events[name].payload)
        events = _without(events, name)
    return replace(
        journal,
        steps={**journal.steps, name: step},
        events=events,
        open_steps=_without(journal.open_steps, name),
        resumable=_without(journal.resumable, name),
    )


def with_open_step(journal: Journal, name: str, begun: OpenStep) -> Journal:
    """Record the deadline of a wait or the cursor of a loop."""
    return replace(journal, open_steps={**journal.open_steps, name: begun}, resumable=_without(journal.resumable, name))


def with_failed_call(journal: Journal, name: str, count: int) -> Journal:
    """Forget the error of a call, so that the next run repeats the call."""
    if journal.failed_calls.get(name) == count:
        return journal
    begun = journal.open_steps.get(name)
    return replace(
        journal,
        resumable=journal.resumable if begun is None else {**journal.resumable, name: begun},
        events=_without(journal.events, name),
        open_steps=_without(journal.open_steps, name),
        failed_calls={**journal.failed_calls, name: count},
    )


def with_resumed_call(journal: Journal, name: str, attempt: int) -> Journal | None:
    """Wait for a failed call again, because its tasks are retried. Return None if the task has gone on without them."""
    begun = journal.open_steps.get(name) or journal.resumable.get(name)
    event = journal.events.get(name)
    if begun is None or begun.sent is None or begun.sent.attempt != attempt or (event and not event.is_error):
        return None
    begun = replace(begun, sent=replace(begun.sent, is_resumed=True))
    return with_open_step(replace(journal, events=_without(journal.events, name)), name, begun)


def with_refused_event(journal: Journal, name: str) -> Journal:
    """Let another event replace one whose value does not fit."""
    return replace(journal, events={**journal.events, name: replace(journal.events[name], is_refused=True)})


def with_event(journal: Journal, name: str, event: Notification, attempt: int = 0) -> Journal:
    """Add an event, unless the task has one of that name or is over. `attempt` is that of the call that has failed.

    Raises:
        ValueError: The task has too many unread events.
    """
    known = journal.events.get(name)
    if journal.end in (SUCCESS, REVOKED) or name in journal.steps or (known is not None and not known.is_refused):
        return journal
    begun = journal.open_steps.get(name)
    if event.is_error and attempt != (
        begun.sent.attempt if begun and begun.sent else journal.failed_calls.get(name, 0)
    ):
        return journal
    if len(journal.events) >= EVENTS_MAX and known is None and begun is None:
        raise ValueError(f"it has {EVENTS_MAX:,} unread events already; send only events that it waits for")
    return replace(journal, events={**journal.events, name: event})


def suspended(journal: Journal, wait: Wait) -> Journal:
    """Record a suspension."""
    return replace(journal, wait=wait, has_timers=True)


def ended(journal: Journal, state: str, copy: str, result: Payload | None = None) -> Journal:
    """Record the end of the task. Its steps are kept unless there is a return value to replace them.

    A wait is kept too: a retry goes on with it, and a worker that has lost its lease must not invalidate the timer.
    """
    if journal.result is not None:  # a failure after the body, such as a next step that cannot be sent
        return journal
    journal = replace(journal, end=state, ended_by=copy)
    if result is None:
        return journal
    shown = {name: replace(step, payload=None) for name, step in [*journal.steps.items()][-_SHOWN_STEPS_MAX:]}
    return replace(
        journal, result=result, steps=shown, pages=(), open_steps={}, events={}, failed_calls={}, resumable={}
    )


def needs_page(journal: Journal) -> bool:
    """Return whether the steps in the journal itself are to move to a page."""
    sizes = (len(name) + len(step.payload.data if step.payload else b"") for name, step in journal.steps.items())
    return journal.result is None and sum(sizes) + _STEP_BYTES * len(journal.steps) > _PAGE_BYTES


def with_page(journal: Journal, page: str, now: float) -> Journal:
    """Replace the steps in the journal with the name of the page that holds them."""
    return replace(journal, steps={}, pages=(*journal.pages, page), pages_at=journal.pages_at or now)


def lifetime_s(journal: Journal, result_expires_s: float | None) -> float:
    """Return the lifetime of a journal. It must outlast its timers, which would otherwise report it as lost."""
    is_needed = journal.end != SUCCESS or journal.has_timers
    return JOURNAL_S if is_needed or not result_expires_s else min(result_expires_s, JOURNAL_S)


def check_name(name: object) -> None:
    """Raise ValueError unless `name` is a valid name of a step or an event."""
    if not isinstance(name, str) or not 0 < len(name) <= NAME_CHARS_MAX or not name.isprintable():
        raise ValueError(f"its name must be printable text of 1 to {NAME_CHARS_MAX} characters")


def _without(mapping: dict[str, T], name: str) -> dict[str, T]:
    return {key: value for key, value in mapping.items() if key != name} if name in mapping else mapping

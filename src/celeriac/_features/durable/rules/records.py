"""The journal of a durable task, and the records in it.

They are stored, so a field may only be appended, with a default.
"""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from celeriac._core.model.marks.durable import Caller, arguments_digest_in
from celeriac._core.model.message import ErrorSummary, MemberFailure, Message
from celeriac._core.model.states import FAILURE, REJECTED, REVOKED, SUCCESS

FAILED_STATES = (FAILURE, REJECTED)

StepKind = Literal["step", "loop", "sleep", "wait_for", "call", "note"]
"""The function that has made an entry, or ``note`` (see `NOTE_PREFIX`)."""
StepOutcome = Literal["value", "error", "timeout", "cancelled", "abandoned"]
"""A call is `cancelled` with its task. It is `abandoned` if the body itself has cancelled its coroutine."""
WaitKind = Literal["sleep", "wait_for", "call", "retry", "limit", "pause"]
"""``limit`` is a step's wait for its rate limit. ``pause`` waits for nothing, and only moves the task to a new run."""
CallSite = Literal["body", "branch", "overlap"]
"""Who has made a call: the body, or another thread or asyncio task. It is `overlap` if both were in a call."""
Revocation = Literal["", "cancel", "terminate"]


class Payload(Struct, frozen=True, gc=False, array_like=True):
    """A value as the result serializer has encoded it."""

    content_type: str
    data: bytes
    is_handle: bool = False
    """Whether it is the tuple form of an `AsyncResult` or a `GroupResult`."""
    had_arrays: bool = False
    """For a task's result, whether it had arrays, which a next step must not get as lists without asking for them."""


class RecordedStep(Struct, frozen=True, gc=False, array_like=True):
    """A durable call that has ended, or a note. Times are POSIX seconds."""

    kind: StepKind
    started_at: float
    ended_at: float
    outcome: StepOutcome = "value"
    payload: Payload | None = None
    after: str = ""
    """The key of the concurrent step that has ended just before this one. A replay keeps that order.

    In the note of a block that was left without an error, it is the key of the last call that was recorded by then.
    """
    event: str = ""
    """The name of the event that has ended a wait."""
    failed_members: tuple[int, ...] = ()
    """The members of a call with ``propagate=False`` whose values are error records."""
    call_site: CallSite = "body"
    is_in_handler: bool = False
    """Whether it has done work in the handler of an error, and so may have undone other steps by hand."""
    checksum: int = 0
    """A checksum of the step's function and arguments, by which a renamed or moved step is recognized, or 0."""
    failures: tuple[MemberFailure, ...] = ()
    """The first failed members of a call."""
    unsettled_ids: tuple[str, ...] = ()
    """The members of a call that may still have effects: those that had not ended, and durable ones that had failed."""
    unread_events: str = ""
    """What the timeout of a wait says about the unread events. A replay cannot ask the mailbox, which has changed."""
    undo_task: str = ""
    """In the note of a block, the name of the task that undoes it. `payload` has its signature until the block is left."""
    model_checksum: int = 0
    """Like `checksum`, but with the contents of the Pydantic models and Django rows among the arguments. 0 without any."""


class SentCall(Struct, frozen=True, gc=False, array_like=True):
    """The tasks that a call has sent."""

    id: str
    task_ids: tuple[str, ...]
    """The task id of each member's latest attempt."""
    attempts: dict[int, int] = {}
    """The latest attempt, from 0, of each member that was sent more than once."""
    is_group: bool = False
    checksums: tuple[int, ...] = ()
    """A checksum of each member's task and arguments, by which a retry finds it in a group that has another order."""
    options: Payload | None = None
    """The signature of each member without its arguments. It is kept only if their options differ."""


class LimitBucket(Struct, frozen=True, gc=False, array_like=True):
    """The bucket of one key of a rate limit."""

    limit: str
    interval_s: float
    digest: str


class OpenStep(Struct, frozen=True, omit_defaults=True):
    """A durable call that has begun, and is not finally recorded."""

    kind: StepKind
    started_at: float
    until_at: float | None = None
    timeout_s: float | None = None
    """The timeout of a call, if that is a duration. It starts again when the call's error is retried."""
    cursor: Payload | None = None
    item_count: int = 0
    """How often the cursor of a loop has moved."""
    sent: SentCall | None = None
    retries: int = 0
    retry_at: float | None = None
    """When its next attempt is due."""
    raised: RecordedStep | None = None
    """Its error or its timeout. That is recorded for good once the body goes on, and forgotten if it ends the run."""
    is_reopened: bool = False
    """Whether its error has ended a run, so that the retry of the task tries it again at once."""
    has_timed_out: bool = False
    """Whether that error was its timeout, which it then raises again."""
    call_site: CallSite = "body"
    is_in_handler: bool = False
    """See `RecordedStep`. A refund that has failed, as with a timeout, may have had its effect."""
    checksum: int = 0
    """That of its latest attempt; see `RecordedStep`."""
    stopping_since: float | None = None
    """When a call began to wait for members to stop: after an interrupting timeout, or before an undo."""
    is_begun: bool = False
    """Whether an attempt has begun and has not ended. Only a step in a block or in a branch has this *begin mark*."""
    buckets: tuple[LimitBucket, ...] = ()
    """The rate limits in whose queues it may be waiting. A cancellation takes it out of them without a replay."""
    model_checksum: int = 0
    """See `RecordedStep`."""

    @property
    def shows_work(self) -> bool:
        """Whether the call has made an attempt, as opposed to only having waited for one."""
        has_ended_attempt = self.raised is not None or self.is_reopened or bool(self.retries or self.item_count)
        return has_ended_attempt or self.is_begun or self.sent is not None


class Event(Struct, frozen=True, gc=False, array_like=True):
    """An event that the task has not read."""

    id: int
    """A digest of its name and its idempotency key."""
    name: str
    at: float
    payload: Payload
    refusal: str = ""
    """Why a wait has passed over its value. It stays, because later code may be able to read it, until it is corrected."""


class Wait(Struct, frozen=True, omit_defaults=True):
    """The suspension of a task."""

    ticket: str
    """A random id that the continuations of this wait carry, which tells them from those of other waits."""
    since_at: float
    signals: int
    """`Journal.signals` when the run last looked. The wait is over when that changes."""
    kind: WaitKind = "pause"
    key: str = ""
    """The entry that waits. Empty for a retry of the whole task, and for a pause, which ends at once."""
    until_at: float | None = None
    events: tuple[str, ...] = ()
    """The names of the events that end it."""
    messages: tuple[Message, ...] = ()
    """The continuation, followed by the members of a call."""
    handler_call: str = ""
    """The name of a call that the body has tried to make in an ``except`` or ``finally`` block, and has yet to finish."""
    event_types: dict[str, bytes] = {}
    """The encoded `EventType` of each of its events that has a type. Only the tools of operators decode it."""


class BodyEnd(Struct, frozen=True, omit_defaults=True):
    """How the body has ended for good. The later runs of the task skip it, and only call the undos that are owed."""

    state: str
    """The state in which the task ends after them.

    It is SUCCESS after a return, IGNORED after `Ignore`, REVOKED after a cancellation, and FAILURE if `durable.cancel`
    was given an error.
    """
    payload: Payload | None = None
    """The return value, or that error."""
    reason: str = ""
    """The text that `durable.cancel` was given, or the frames of the traceback of its error."""
    is_by_revocation: bool = False
    """Whether a revocation has ended the body, which had not come to an end by itself."""
    are_undos_done: bool = False

    @property
    def is_cancellation(self) -> bool:
        """Whether the task was revoked, or has given up with `durable.cancel`."""
        return self.state in (REVOKED, FAILURE)


REVOKED_BODY = BodyEnd(REVOKED, is_by_revocation=True)


class RecordedFailure(Struct, frozen=True, omit_defaults=True):
    """What the journal has of a task that has finally failed, so that it can be retried or cancelled."""

    ticket: str
    """A random id that `message` carries."""
    message: Message
    """The continuation that resumes the task. Of several copies, only the first runs."""
    at: float
    """When the task has failed, in POSIX seconds."""
    error: Payload | None = None
    """The error, for a second call with the task's id. It is None if the node has failed the task."""
    revocation: Revocation = ""
    """The revocation to which the failed run was already the reaction."""
    timed_out_key: str = ""
    """The entry whose timeout the body has not caught."""
    final_key: str = ""
    """The entry whose error has failed the task although it is recorded for good, so that a replay raises it again."""
    origin_id: str = ""
    """The id of the called task in which the error has begun, if the body has only passed it on."""
    has_debt: bool = False
    """Whether a cancellation would call an undo, of the task or of a member (`debts.py`)."""
    summary: ErrorSummary | None = None
    """What operators are shown of the error of a task with a debt. None if a review has recorded the debt."""


NO_TIME = 0.0
"""Clears a time of the journal. A field is left out of the stored form only if it is its default's own object."""


class Journal(Struct, frozen=True, omit_defaults=True):
    """All that is stored about one durable task, except for its pages and the outcomes of its calls."""

    task: str = ""
    """The task's name, or empty if only a sender of events that does not know it has written."""
    others: tuple[str, ...] = ()
    """The names of other tasks with the same id. Each has a journal of its own."""
    queue: str = ""
    started_at: float = 0.0
    locked_at: float = NO_TIME
    sent: str = ""
    """`Applicant.sent` of the call that has started or last resumed the task."""
    workflow: str = ""
    """`Applicant.workflow` of that call."""
    caller: Caller | None = None
    """`Applicant.caller` of the latest run."""
    revoked_with: tuple[str, ...] = ()
    """`Applicant.revoked_with` of the latest run."""
    current_message: str | None = None
    """The copy id of the message that may run: empty for the sender's, and None before the first run."""
    token: str = ""
    """Identifies the run that may write."""
    nesting: int = 0
    """The number of tasks with this id that have replaced themselves."""
    steps: dict[str, RecordedStep] = {}
    pages: tuple[str, ...] = ()
    """The names of the immutable values that hold the earlier steps."""
    pages_at: float = NO_TIME
    """When the lifetime of the oldest page began. It is 0 after a success, whose pages expire with the result."""
    open_steps: dict[str, OpenStep] = {}
    events: tuple[Event, ...] = ()
    """The mailbox, oldest first."""
    event_ids: tuple[int, ...] = ()
    """The ids of the latest events, read or not. With `result`, only those of the events that were never read."""
    signals: int = 0
    """A counter that grows with each revocation, and when all members of a call have ended. A change ends a wait."""
    revocation: Revocation = ""
    body_end: BodyEnd | None = None
    """Set once the body has ended for good, if the task is cancelled or has anything to undo."""
    last_replay: Literal["", "due", "begun"] = ""
    """Whether a cancellation replays the body once more, without any step, because it may have missed the edge of a block.

    That is due if the node has failed the task, as at a hard time limit, if a call has succeeded after the revocation, and
    if the body has last run without blocks that it may have now (`missing_notes.py`).
    """
    has_blocks: bool = False
    """Whether any block has a note. If not, nothing is owed, and nobody has to read the pages to find that out."""
    has_forgotten_steps: bool = False
    """Whether an operator has made the task forget steps. A step without an entry may then have had its effect."""
    has_forgotten_members: bool = False
    """Whether those steps include calls whose members have yet to be cancelled, if they owe undos."""
    may_be_in_step: bool = False
    """Whether a step without a mark (`OpenStep.is_begun`) may have been cut off before it was recorded.

    It is set when a running task is revoked or is taken over by another run, and cleared when a step has ended. The
    step may have had its effect, so the next run repeats it despite a revocation.
    """
    class_replays: int = 0
    """The runs since the last end of a step that were repeated, because the body loaded the class of an error late."""
    wait: Wait | None = None
    has_timers: bool = False
    """Whether the task was ever suspended. That adds it to the index, and may leave a timer in its queue."""
    has_stream: bool = False
    """Whether the task has an output stream, whose lifetime it has to look after."""
    other_streams: tuple[str, ...] = ()
    """The ids of the other tasks to whose streams it has written."""
    dropped_keys: tuple[str, ...] = ()
    """The entries that an operator has made it forget, until a run has withdrawn their output."""
    end: str = ""
    """The state in which the task has ended, or empty."""
    ended_at: float = NO_TIME
    """When it has ended without a result.

    It is by the real clock, like `Applicant.sent_at`: that of a sandbox stands still between a call and its failure.
    """
    ended_by: str = ""
    """The copy id of the message that has ended it without a result. A timer that the broker refused is not current."""
    failure: RecordedFailure | None = None
    """Set while the task is failed."""
    result: Payload | None = None
    """The return value. It is None even after a success if that could not be encoded."""
    format: int = 0
    """The number of the format in which it was last written (`journals/formats.py`). The first two have none."""
    predates_blocks: bool = False
    """Whether it has held steps of format 1. Ask `StoredJournal.predates_blocks`, which knows the pages too."""
    checks: int = 0
    """The value of `CHECKS` when the task began. A replacement inherits it."""
    has_had_debt: bool = False
    """Whether the task was ever added to the index of debts, from which its end has to remove it."""
    others_with_debt: tuple[str, ...] = ()
    """Those of `others` that have a debt. They are found only through this journal, which therefore lasts as long."""
    successor: Message | None = None
    """The call of the durable task by which this one has replaced itself, until that takes over the journal."""
    replaced_digest: str = ""
    """`arguments_digest` once a replacement has taken over the journal, and has put its own stamp into `sent`."""
    resumed_by: Message | None = None
    """The continuation of the run in progress, in which the tools of operators read the task's arguments.

    It is None in the run of a sender's message, and if the continuation is too large to be written with each step.
    """

    @property
    def arguments_digest(self) -> str:
        """The digest with which a second call is compared, or an empty string if the first had none."""
        return self.replaced_digest or arguments_digest_in(self.sent)

    @property
    def is_running(self) -> bool:
        """Whether a run has locked it, and has neither suspended nor ended the task. That run may be lost."""
        return self.current_message is not None and self.wait is None and not self.end

    @property
    def is_over(self) -> bool:
        """Whether the body will never run again. After a failure it may."""
        return self.end == SUCCESS or (self.end == REVOKED and bool(self.revocation)) or self.has_given_up

    @property
    def has_given_up(self) -> bool:
        """Whether the task has done its undos, and has failed with the error that it gave to `durable.cancel`."""
        return self.end == FAILURE and self.body_end is not None and self.body_end.are_undos_done

    @property
    def is_cancelled(self) -> bool:
        """Whether the task has ended as revoked, or is on its way there. After a return, only a termination does that."""
        is_too_late = self.revocation == "cancel" and self.body_end is not None and not self.body_end.is_cancellation
        return bool(self.revocation) and not is_too_late and (self.end in ("", REVOKED) or self.is_cancellation_due)

    @property
    def is_cancellation_due(self) -> bool:
        """Whether the task has failed, and a revocation has come that no run has reacted to."""
        return self.failure is not None and self.revocation != self.failure.revocation

    @property
    def has_failed_undo(self) -> bool:
        """Whether the task has failed while it reacted to its cancellation, which is when it calls its undos."""
        return self.failure is not None and bool(self.revocation) and not self.is_cancellation_due

    @property
    def awaits_own_retry(self) -> bool:
        """Whether the task has failed, and is resumed by its own retry instead of by its caller's or by a cancellation."""
        return self.failure is not None and not self.is_cancelled and (self.caller is None or self.has_failed_undo)

    @property
    def has_debt(self) -> bool:
        """Whether the task has failed and owes an undo."""
        return self.failure is not None and self.failure.has_debt

    @property
    def is_being_replaced(self) -> bool:
        """Whether the task has ended only for its successor to go on, which no revocation keeps from starting."""
        return self.successor is not None and not self.revocation

    @property
    def resuming_message(self) -> Message | None:
        """A message with the name and the arguments with which a task that has ended without a result would go on."""
        if self.failure is not None:
            return self.failure.message
        return self.successor if self.wait is None else self.wait.messages[0]

    @property
    def continuation(self) -> Message | None:
        """The message with the task's own arguments that will end its wait, or else `resumed_by`."""
        return self.resumed_by if self.wait is None else self.wait.messages[0]

    @property
    def is_unfinished(self) -> bool:
        """Whether the task has begun and not ended."""
        return self.current_message is not None and not self.end

    @property
    def goes_on(self) -> bool:
        """Whether the task is unfinished, or has failed and has yet to react to its cancellation."""
        return self.is_unfinished or self.is_cancellation_due

"""Which message of a durable task may run, and how it locks the journal.

No transaction covers both the broker and the journal, and a process may be killed between a write to one and a write to
the other. A task can therefore have several messages, each of which may be delivered more than once. The journal names
the one that may run as its current message. Four rules ensure that exactly one message carries the task on:

- If a task is sent several times with one id, the first message to lock the journal becomes current. The others are
  duplicates.
- A message that has written a wait never runs the body again. If it is delivered again, it only repeats the messages
  that were to be published with its acknowledgement.
- A wait may have several continuations: its timer and any number of wakeups. The first to lock the journal becomes
  current, and the others are discarded.
- The current message may be delivered again while an earlier run of it is still alive. Each run writes a lock token
  when it locks, and only the last to do so may write. The others stop at their next write.
"""

from __future__ import annotations

from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.marks.durable import TIMER_S_MAX, Caller
from celeriac._core.model.message import Message
from celeriac._core.model.states import IGNORED, SUCCESS
from celeriac._features.durable.rules.records import FAILED_STATES, NO_TIME, REVOKED_BODY, Journal, Revocation, Wait
from celeriac._features.durable.rules.undos import with_body_end

CHECKS = 1
"""Numbers the set of refusals and kinds of key that a task gets if it begins now. Raise it with a release that adds one."""
_EARLY_S = 0.001
"""A deadline this close counts as reached, because brokers round the times of messages."""
_RESUMED_BY_BYTES_MAX = 8192
"""The most headers and body in `Journal.resumed_by`. Each step writes the whole journal, so it pays for these bytes."""


class Applicant(Struct, frozen=True, kw_only=True):
    """A message that asks to run. The sender's message has neither a copy id nor a ticket."""

    task: str
    queue: str
    nesting: int
    copy: str = ""
    ticket: str = ""
    sent: str = ""
    """Identifies a sender's message, if the sender knew that the task is durable. See `SENT_PROPERTY`."""
    sent_at: float | None = None
    is_redelivered: bool = False
    workflow: str = ""
    """Identifies the steps that follow, or empty if there are none."""
    caller: Caller | None = None
    """The durable task that has sent it with `durable.call`."""
    revoked_with: tuple[str, ...] = ()
    """The ids of the other calls in whose name it runs (see `celeriac._core.model.marks.cancel_scope`)."""


class Admission(Enum):
    """What becomes of a message."""

    RUN = auto()
    DISCARD = auto()
    """It is a continuation, and another message carries the task on or has ended it."""
    DUPLICATE = auto()
    """It is a second call with the task's name and id."""
    FORWARD = auto()
    """It is the next attempt of a called task that has replaced itself, and is meant for the latest replacement."""
    RESEND = auto()
    """It has suspended the task, but its follow-ups may not have been committed."""
    WAIT = auto()
    """It is a continuation of a wait that is not over."""
    LOST = auto()
    """It is a continuation, or a further attempt of a called task, and its journal is missing."""


def is_journal_of(journal: Journal, message: Applicant) -> bool:
    """Return whether the first journal of an id is that of the message's task, or of a task that it replaces."""
    if journal.task in ("", message.task):
        return True
    was_replaced = journal.nesting > 0 or journal.end == IGNORED
    is_of_replacement = message.nesting > 0 or (message.caller is not None and message.caller.has_journal)
    return is_of_replacement and was_replaced and message.task not in journal.others


def admit(journal: Journal, message: Applicant, now: float) -> Admission:
    """Decide what becomes of a message."""
    if journal.current_message is None:
        has_begun = bool(message.copy) or (message.caller is not None and message.caller.has_journal)
        return Admission.LOST if has_begun else Admission.RUN

    # A replacement has the id of the task that it replaces, and a higher nesting.
    if message.nesting > journal.nesting:
        return Admission.RUN
    if message.nesting < journal.nesting:
        return _admit_to_replaced(journal, message)

    if _is_current_message(journal, message, now):
        is_suspended = journal.wait is not None and not journal.is_over
        return Admission.RESEND if is_suspended else Admission.RUN
    if not message.copy:
        return Admission.RUN if _resumes(journal, message) else Admission.DUPLICATE

    # What is left is a continuation that is not the current message, such as a timer or a wakeup.
    if journal.wait is not None and message.ticket == journal.wait.ticket and not journal.is_over:
        return Admission.WAIT if delay_s(journal, journal.wait, now) else Admission.RUN
    # It does not end the present wait. It runs only if it resumes the task, from the journal or as the kept failure.
    is_kept_failure = journal.end not in ("", SUCCESS) and message.copy == journal.ended_by
    return Admission.RUN if is_kept_failure or is_sent_from_journal(journal, message) else Admission.DISCARD


def _admit_to_replaced(journal: Journal, message: Applicant) -> Admission:
    """Decide about a message for a task whose journal a replacement has taken over.

    It is left over from before the replacement, unless a caller has sent it since. That caller waits for an outcome.
    """
    if message.copy or message.caller is None or _is_known_attempt(journal, message.caller):
        return Admission.DISCARD
    can_resume = _resumes(journal, message) and journal.resuming_message is not None
    return Admission.FORWARD if can_resume else Admission.DUPLICATE


def _is_known_attempt(journal: Journal, caller: Caller) -> bool:
    """Return whether the task has already run for this attempt of a member, or for a later one."""
    latest = journal.caller
    if latest is None or (latest.call_id, latest.member) != (caller.call_id, caller.member):
        return False
    return caller.attempt <= latest.attempt


def is_sent_from_journal(journal: Journal, message: Applicant) -> bool:
    """Return whether a message is a copy of the one that the journal of a failed task has for resuming it."""
    return journal.failure is not None and message.ticket == journal.failure.ticket


def _is_current_message(journal: Journal, message: Applicant, now: float) -> bool:
    """Return whether a message is the current one, delivered again.

    A continuation is known by its copy id. The sender's message has none, and is known by its stamp, `Applicant.sent`.
    Without a stamp it looks like a second call, and counts as current only if the broker has redelivered it, or if the
    first run locked the journal more than `TIMER_S_MAX` ago and has neither suspended nor ended the task.
    """
    if message.copy != journal.current_message:
        return False
    if message.copy:
        return True
    if message.sent != journal.sent:
        return False
    is_abandoned = may_be_current_message(journal, message) and now - journal.locked_at > TIMER_S_MAX
    return bool(message.sent) or message.is_redelivered or is_abandoned


def may_be_current_message(journal: Journal, message: Applicant) -> bool:
    """Return whether a duplicate cannot be told from the running message, and so must not be dropped yet.

    Without `Applicant.sent`, only the broker's count of deliveries tells them apart, which a failover may have lost.
    """
    is_in_first_run = journal.current_message == "" and journal.wait is None and not journal.end
    return is_in_first_run and not message.sent and not journal.sent


def _resumes(journal: Journal, message: Applicant) -> bool:
    """Return whether a second call with the task's id resumes the task, instead of being a duplicate.

    A task that has failed is resumed only by its caller's next attempt, or by an operator's retry, which is no second
    call. The same holds after `Task.replace` or `Ignore`. A task that has expired or was deleted is resumed by any call
    that was sent after that.
    """
    if not journal.end or journal.is_over:
        return False
    caller = message.caller
    if caller is not None and journal.caller is not None and caller.task_id == journal.caller.task_id:
        # A run that is repeated after a kill sends its replacement again, which is no further attempt.
        return not (message.nesting and _is_known_attempt(journal, caller))
    if journal.end in (*FAILED_STATES, IGNORED):
        return False
    return message.sent_at is None or message.sent_at >= journal.ended_at


def delay_s(journal: Journal, wait: Wait, now: float) -> float:
    """Return the delay of the timer for a wait: 0 if that is over."""
    if wait.kind == "pause" or journal.signals != wait.signals:
        return 0.0
    if any(event.name in wait.events and not event.refusal for event in journal.events):
        return 0.0
    if wait.until_at is None:
        return TIMER_S_MAX
    return 0.0 if is_due(wait.until_at, now) else min(wait.until_at - now, TIMER_S_MAX)


def is_due(at: float | None, now: float) -> bool:
    """Return whether a deadline has been reached. None stands for no deadline."""
    return at is not None and at - now <= _EARLY_S


def locked(journal: Journal, message: Applicant, token: str, now: float) -> Journal:
    """Make a run the only one that may write."""
    is_new = journal.current_message is None or message.nesting > journal.nesting
    if message.nesting > journal.nesting:
        # A replacement takes over the journal, and starts without the entries of the task that it replaces.
        journal = replace(
            journal,
            nesting=message.nesting,
            replaced_digest=journal.arguments_digest,
            steps={},
            pages=(),
            pages_at=NO_TIME,
            open_steps={},
            has_blocks=False,
            has_forgotten_steps=False,
            has_forgotten_members=False,
            body_end=None,
            result=None,
            predates_blocks=False,
        )

    takes_over_run = not is_new and journal.is_running
    if not journal.revocation:
        journal = replace(journal, may_be_in_step=journal.may_be_in_step or takes_over_run, last_replay="")
    elif not takes_over_run:
        journal = _reacting_to_revocation(journal)
    if journal.end:
        journal = _with_new_deadlines(journal, now)

    # `sent` and `workflow` describe the call that has started or resumed the task, so a continuation leaves them.
    is_call = is_new or not message.copy
    return replace(
        journal,
        task=journal.task or message.task,
        checks=CHECKS if journal.current_message is None else journal.checks,
        queue=message.queue,
        started_at=journal.started_at or now,
        locked_at=now,
        sent=message.sent if is_call else journal.sent,
        workflow=message.workflow if is_call else journal.workflow,
        caller=message.caller,
        revoked_with=message.revoked_with,
        current_message=message.copy,
        token=token,
        resumed_by=None if is_call else _continuation_to_keep(journal),
        wait=None,
        failure=None,
        successor=None,
        end=journal.end if journal.result else "",
    )


def _continuation_to_keep(journal: Journal) -> Message | None:
    """Return `Journal.resumed_by` for a run that follows a wait, a failure, or a run that was lost."""
    message = journal.continuation if journal.failure is None else journal.failure.message
    if message is None or len(message.headers) + len(message.body) > _RESUMED_BY_BYTES_MAX:
        return None
    return message


def _reacting_to_revocation(journal: Journal) -> Journal:
    """End the body of a revoked task that was waiting or had failed. Its notes are complete, so it needs no replay.

    The exception is `Journal.last_replay`. It is used up here, because that replay may crash its process too.
    """
    if journal.body_end is not None or journal.result is not None:
        return journal
    if journal.last_replay == "due":
        return replace(journal, last_replay="begun", may_be_in_step=False)
    return with_body_end(journal, REVOKED_BODY)


def _with_new_deadlines(journal: Journal, now: float) -> Journal:
    """Restart the timeouts of the calls that have failed a task. They have usually run out before it is repaired."""
    renewed = {
        key: replace(begun, until_at=now + begun.timeout_s)
        for key, begun in journal.open_steps.items()
        if begun.is_reopened and begun.timeout_s is not None
    }
    return replace(journal, open_steps=journal.open_steps | renewed)


def revoked(journal: Journal, revocation: Revocation) -> Journal | None:
    """Record a revocation, which ends a wait. Return None if that changes nothing."""
    if journal.is_over or journal.revocation in (revocation, "terminate"):
        return None
    return replace(journal, revocation=revocation, may_be_in_step=journal.is_running, signals=journal.signals + 1)


def without_backoff(journal: Journal, ticket: str, now: float) -> Journal | None:
    """End the wait with this ticket, which is for a retry. Return None if the task has left that wait.

    The retries of all branches become due. Otherwise the replay could get to a later one first, and be suspended there.
    """
    if journal.wait is None or journal.wait.ticket != ticket:
        return None
    due = {key: replace(begun, retry_at=now) for key, begun in journal.open_steps.items() if begun.retry_at is not None}
    return replace(journal, wait=replace(journal.wait, until_at=now), open_steps=journal.open_steps | due)

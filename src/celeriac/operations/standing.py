"""What an operator can do with a task or a workflow.

The row of a workflow and the timeline of its id are read from different sources, and both offer actions. So that they
agree, neither decides any. Each only says what it has found under the id, as a `Subject`. `StandingReader` reads the
journals, and derives the *standing* of the subject: the actions that are possible, and the tasks to which they go.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Literal

from msgspec import Struct

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.states import IGNORED, REVOKED, SUCCESS
from celeriac._features.durable.journals.store import StoredJournal
from celeriac._features.durable.rules.records import Wait
from celeriac.operations.failed.obstacles import Obstacle, find_obstacle
from celeriac.operations.state_words import DEAD, PARKED, RUNNING
from celeriac.operations.task_state import FAILED_STATES
from celeriac.operations.undos import begun_tasks, why_not_revoked
from celeriac.operations.workflows.calls import find_event_wait

Offer = Literal["retry_from_step", "send_event", "retry", "dismiss", "cancel", "delete"]


class Subject(Struct, frozen=True, kw_only=True):
    """What a view has found under an id."""

    id: str
    name: str
    """Chooses the journal if tasks of different names share the id."""
    state: str | None
    """As `state_of` gives it, or None if it is not known whether anything is under way."""
    is_canvas: bool
    """Whether the id is that of a whole canvas."""
    kept_ids: Sequence[str] = ()
    """The kept failures: its own, or else those of the steps of its canvas."""
    step_id: str = ""
    """The durable step that stands for its canvas, if there is one."""
    is_revoked: bool = False
    """Whether it was cancelled, which its state does not show until it has ended."""
    recipient_id: str | None = None
    """A task of it that is already known to wait for an event."""


class Standing(Struct, frozen=True, kw_only=True):
    """The actions that are possible on a subject, and the facts from which they follow."""

    offers: Sequence[Offer]
    is_resumable: bool
    """Whether a kept message or its journal can make it run again. A retry obstacle may still prevent that."""
    retry_from: Obstacle | None
    """The task and the step for ``retry_from_step``."""
    event_wait: tuple[str, Wait] | None
    """The task and the wait for ``send_event``, unless the subject has named a recipient."""
    has_given_up: bool
    refuses_cancellation: bool


class StandingReader:
    """Derives the standings of some subjects, whose journals it reads with one request."""

    def __init__(self, app: AppLike, subjects: Iterable[Subject]) -> None:
        ids = {each for subject in subjects for each in (subject.id, subject.step_id, _only_kept_id(subject)) if each}
        journals = []
        with suppress(CeleriacError):  # a user without rights to the state store still sees what the broker knows
            journals = begun_tasks(app, sorted(ids))

        self._app = app
        self._by_id = {stored.task_id: stored for stored in journals}
        self._by_task = {(stored.task_id, stored.journal.task): stored for stored in journals}

    def journal_of(self, subject: Subject) -> StoredJournal | None:
        """Return the journal of the step that stands for a canvas, or else that of the task with the subject's id."""
        return self._by_id.get(subject.step_id) or self._own_journal(subject)

    def read(self, subject: Subject, member_ids: Sequence[str] | None = None) -> Standing:
        """Return a standing. `member_ids` are the unfinished members of its present call, if they have been read."""
        own = self._own_journal(subject)
        deciding = self._deciding_journal(subject)
        is_kept = bool(subject.kept_ids) or subject.state in {DEAD, PARKED}

        # The obstacle of one failed step does not prevent a retry that may still help the others.
        is_resumable = _is_resumable(subject, own, is_kept=is_kept)
        failed = own or self._by_id.get(_only_kept_id(subject))
        obstacle = find_obstacle(failed) if is_resumable and failed is not None else None
        retry_from = _if_step_is_proposed(obstacle) if own is not None else None

        event_wait = None
        if deciding is not None and subject.recipient_id is None:
            event_wait = find_event_wait(self._app, deciding.task_id, deciding.journal, member_ids)

        has_given_up = own is not None and own.journal.has_given_up
        is_offered: dict[Offer, bool] = {
            "retry_from_step": retry_from is not None,
            "send_event": subject.recipient_id is not None or event_wait is not None,
            "retry": is_resumable and obstacle is None,
            "dismiss": _is_only_recorded(subject, own, is_kept=is_kept),
            "cancel": _has_work_left(subject, deciding),
            "delete": has_given_up and is_kept,
        }
        return Standing(
            offers=[offer for offer in is_offered if is_offered[offer]],
            is_resumable=is_resumable,
            retry_from=retry_from,
            event_wait=event_wait,
            has_given_up=has_given_up,
            refuses_cancellation=deciding is not None and bool(why_not_revoked(deciding.journal, terminate=False)),
        )

    def _own_journal(self, subject: Subject) -> StoredJournal | None:
        return self._by_task.get((subject.id, subject.name)) or self._by_id.get(subject.id)

    def _deciding_journal(self, subject: Subject) -> StoredJournal | None:
        """Return the journal that a cancellation or an event reaches. An earlier step that has ended decides nothing."""
        step = self._by_id.get(subject.step_id)
        if step is not None and step.journal.goes_on:
            return step

        own = self._own_journal(subject)
        is_open_or_failed = own is not None and (own.journal.goes_on or subject.state in FAILED_STATES)
        return own if is_open_or_failed else None


def _only_kept_id(subject: Subject) -> str:
    return subject.kept_ids[0] if len(subject.kept_ids) == 1 else ""


def _is_resumable(subject: Subject, own: StoredJournal | None, *, is_kept: bool) -> bool:
    if subject.state == REVOKED:  # only the failed undos of its steps are left to retry
        return is_kept and subject.id not in subject.kept_ids
    if is_kept or own is None:
        return is_kept

    # A journal can resume its task after the kept failure is gone. It shows a failure until the retry runs.
    has_failed = own.journal.awaits_own_retry and subject.state in FAILED_STATES
    return has_failed or own.journal.has_failed_undo


def _if_step_is_proposed(obstacle: Obstacle | None) -> Obstacle | None:
    return obstacle if obstacle is not None and obstacle.step and not obstacle.has_gone_on else None


def _is_only_recorded(subject: Subject, own: StoredJournal | None, *, is_kept: bool) -> bool:
    """Return whether a failed canvas is listed only because of its record in the history."""
    has_debt = own is not None and own.journal.has_debt
    return subject.is_canvas and subject.state in FAILED_STATES and not (is_kept or has_debt)


def _has_work_left(subject: Subject, deciding: StoredJournal | None) -> bool:
    """Return whether a cancellation would keep something from running, or from being retried."""
    if subject.is_revoked or subject.state in {None, SUCCESS, REVOKED, IGNORED}:
        return False

    # After a revocation or the end of its body, only the undos of a durable task are left.
    if deciding is not None:
        return deciding.journal.body_end is None and not deciding.journal.revocation

    # The kept message of a single task is deleted instead, and its run is terminated.
    if subject.kept_ids:
        return subject.is_canvas or subject.id not in subject.kept_ids
    if subject.state in FAILED_STATES:
        return False
    return subject.is_canvas or subject.state != RUNNING

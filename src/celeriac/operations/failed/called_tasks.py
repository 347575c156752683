"""The retry of failures that durable tasks have sent with `durable.call`.

Two parties can act on such a failure: an operator, and its *caller*, the durable task. The caller may send the task
again, take another path or undo its work, and the failure stays kept in each case. A filter therefore retries a called
task only while its call is *open*, which means that the caller would still use the outcome of that attempt.

A call also stays open if its error has failed the caller. The caller is then retried too, as is its own caller if that
has failed in turn. The outermost of these failures is the *root* of a *job*. A job is retried as a whole, whichever of
its failures is selected, because a caller that finds an error would send that member again from its first task. For
the same reason, a filter leaves out a job in which a called workflow has failed after its first task and cannot
resume.

A *letter* is the kept message of a failure, and a *filter* selects letters by their properties instead of their ids.
Here a *call* is one use of `durable.call`. It sends one or more *members*, each of which is a task or a whole workflow,
and each sending of a member is an *attempt*. The caller's *journal* records its calls.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress

from msgspec import Struct

from celeriac._client.blobs import make_blobs
from celeriac._core.model.errors import DecodeError, ImproperlyConfigured, JournalLost, SecurityError
from celeriac._core.model.ids import created_at, is_derived
from celeriac._core.model.marks.cancel_scope import scope_of
from celeriac._core.model.marks.durable import NOTIFY_TASK, Caller
from celeriac._core.model.message import DeadLetter, Message
from celeriac._core.model.stores.blobs import BLOB
from celeriac._core.monitoring.history.steps import successors_of
from celeriac._core.runtime.backoff import Backoff
from celeriac._core.wire.protocol2 import decode_head, decode_request
from celeriac._features.durable import rules
from celeriac._features.durable.journals.call_outcomes import MemberOutcome, read_outcomes, restore_error, resume_member
from celeriac._features.durable.journals.store import journals_of
from celeriac._features.durable.rules import Journal, SentCall
from celeriac._features.output.members import has_fanned_out
from celeriac.operations.connections import Connections
from celeriac.operations.failed.resume import preview_resume, workflow_goes_on
from celeriac.operations.failed.selection import LetterKey, find_letters, key_of
from celeriac.operations.messages import head_of
from celeriac.operations.workflows.failed_steps import failures_since

_RUN_WAIT_S = 2.0
"""The longest wait for a running caller to record what it does with an error. It needs one replay for that."""
_UUID_CHARS = 36


class Objection(Struct, frozen=True):
    """Why a filter does not retry a called task. An operator who names its id is only warned."""

    reason: str
    remedy: str


_CLOSED = Objection(
    "the durable task that called it no longer waits for it, and may have repeated, replaced or undone its work",
    "retry it by its id if the work is still owed, and otherwise delete it",
)
_UNREADABLE = Objection(
    "a durable task may have called it, and its message or that task's journal cannot be read here",
    "retry on the command line with the app's keys, or by its id",
)
_CALLER_NOT_KEPT = Objection(
    "the durable task that called it has failed and is not among the failures, so it does not go on",
    "send that task again with the same id, or retry this one by its id",
)
_CALLER_ACTIVE = Objection(
    "the durable task that called it is running, or has run since this action began",
    "repeat the action",
)
_NOT_RESUMABLE = Objection(
    "a called workflow of its job cannot resume, so the durable task that called it has to send all of it again",
    "retry that task by its id if the workflow may be repeated",
)


class RetryPlan(Struct, frozen=True):
    """What the retry of some selected letters involves."""

    jobs: list[list[DeadLetter]]
    """The letters of each job, with called tasks before their callers. Any other task is a job of one letter."""
    objections: dict[LetterKey, Objection]


class _Member(Struct, frozen=True):
    """A member of an open call, in its latest attempt."""

    caller_id: str
    sent: SentCall
    index: int

    @property
    def attempt_key(self) -> _AttemptKey:
        return self.sent.id, self.index, self.sent.attempts.get(self.index, 0)

    @property
    def task_ids(self) -> tuple[str, ...]:
        return self.sent.task_ids[self.index]


_AttemptKey = tuple[str, int, int]
"""The id of a call, the index of a member, and the number of its attempt."""


class CalledTasks:
    """The relations between letters and durable tasks, as one step of a retry reads them.

    Args:
        connections: The app's servers.
        until_at: The time of the newest letter that the action may change.
        find_refused: Returns the ids of those letters that cannot be retried at all.
    """

    def __init__(
        self, connections: Connections, until_at: float, find_refused: Callable[[Sequence[DeadLetter]], Collection[str]]
    ) -> None:
        self._connections = connections
        self._app = connections.app
        self._formats = connections.message_formats()
        self._until_at = until_at
        self._find_refused = find_refused

        self._callers: dict[LetterKey, Caller | None] = {}
        """The cache of `_caller_of`."""
        self._undecoded: set[LetterKey] = set()
        """The letters whose messages cannot be decoded here, so that their callers are unknown."""
        self._journals: dict[str, list[Journal]] = {}
        """The journals that have been read, by task id. Tasks with different names can share an id."""
        self._unreadable_ids: set[str] = set()
        """The tasks whose journals cannot be read here."""
        self._objections: dict[LetterKey, Objection | None] = {}
        self._failed_callers: dict[LetterKey, DeadLetter] = {}
        """For each called task, the letter of the caller that has failed with it."""
        self._failed_members: dict[str, list[DeadLetter]] = {}
        """For each task id, the letters that have failed its open calls and can resume."""
        self._errors: dict[tuple[str, int], MemberOutcome] = {}
        """The errors that have been read, by the id of the call and the index of the member."""
        self._repeating_ids: set[str] = set()
        """The tasks whose retry would send a workflow again, of which some tasks may have succeeded."""
        self._roots: dict[LetterKey, DeadLetter] = {}
        """For each letter that `plan` has put into a job, the root of that job."""

    def plan(self, letters: Sequence[DeadLetter], *, are_named: bool) -> RetryPlan:
        """Return the jobs of some selected letters. Those with an objection are left out, unless they `are_named`."""
        # First go up from each letter to its root. An objection to the root holds for every letter below it.
        self._read_callers(letters)
        roots = {key_of(letter): self._root_of(letter) for letter in letters}
        objections = {key: found for key, root in roots.items() if (found := self._objections[key_of(root)])}

        # Then go down from the other roots to their failed members. A job cannot resume if one of its tasks would have
        # to send a workflow again that may have done work.
        open_roots = {key_of(root): root for key, root in roots.items() if key not in objections}
        named_letters = letters if are_named else ()
        self._read_members([*open_roots.values(), *named_letters])
        resumable: set[LetterKey] = set()
        for job in map(self._job_of, open_roots.values()):
            if self._repeating_ids.isdisjoint(letter.message.id for letter in job):
                resumable.update(map(key_of, job))
        objections = dict.fromkeys(roots.keys() - resumable, _NOT_RESUMABLE) | objections

        # Each letter goes into one job. A named letter with an objection is retried without its callers.
        jobs = []
        for letter in letters:
            key = key_of(letter)
            is_left_out = key in objections and not are_named
            if is_left_out or key in self._roots:
                continue

            root = letter if key in objections else roots[key]
            job = [each for each in self._job_of(root) if key_of(each) not in self._roots]
            self._roots |= dict.fromkeys(map(key_of, job), root)
            jobs.append(job)
        return RetryPlan(jobs, objections)

    def leave_out_members(self, task_id: str) -> None:
        """Make `plan` leave out the tasks that this one has called."""
        self._failed_members[task_id] = []

    def earlier_attempts(self, letters: Sequence[DeadLetter]) -> list[DeadLetter]:
        """Return the failures that share their id with a later attempt of the same call, as those with `task_id` do."""
        by_id: defaultdict[str, list[DeadLetter]] = defaultdict(list)
        for letter in sorted(letters, key=key_of):
            by_id[letter.message.id].append(letter)

        earlier: list[DeadLetter] = []
        for *older, newest in by_id.values():
            if older and all(self._is_earlier_attempt(letter, newest) for letter in older):
                earlier += older
        return earlier

    def _is_earlier_attempt(self, letter: DeadLetter, newest: DeadLetter) -> bool:
        caller = self._caller_of(letter)
        newest_caller = self._caller_of(newest)
        if caller is None or newest_caller is None or not letter.failed:
            return False
        return caller.call_id == newest_caller.call_id and caller.attempt < newest_caller.attempt

    # From a called task to its callers

    def _read_callers(self, level: Sequence[DeadLetter]) -> None:
        """Find the objection to each letter or else its failed caller, and then those of these callers."""
        while level:
            self._read_journals(task_id for letter in level for task_id in self._possible_caller_ids(letter))
            failed: dict[LetterKey, Caller] = {}
            for letter in level:
                objection = self._objection_to(letter)
                self._objections[key_of(letter)] = objection
                caller = self._caller_of(letter)
                if objection is None and caller is not None and self._journal_of(caller).end:
                    failed[key_of(letter)] = caller

            kept = self._find(caller.task_id for caller in failed.values())
            newest = {(letter.message.id, letter.message.task): letter for letter in kept}
            following: dict[LetterKey, DeadLetter] = {}
            for key, caller in failed.items():
                found = newest.get((caller.task_id, caller.task))
                if found is None:
                    self._objections[key] = _CALLER_NOT_KEPT
                elif found.buried_at > self._until_at:
                    self._objections[key] = _CALLER_ACTIVE
                else:
                    self._failed_callers[key] = found
                    following[key_of(found)] = found
            level = [letter for key, letter in following.items() if key not in self._objections]

    def _objection_to(self, letter: DeadLetter) -> Objection | None:
        caller_ids = self._possible_caller_ids(letter)
        if not self._unreadable_ids.isdisjoint(caller_ids):
            return _UNREADABLE

        caller = self._caller_of(letter)
        if caller is None:
            journals = (journal for task_id in caller_ids for journal in self._journals[task_id])
            # The letter names no caller, or cannot be decoded. In the second case, a possible caller matters only if it
            # was ever suspended (`has_timers`), as a task that has waited for a call has been.
            return _UNREADABLE if any(journal.has_timers for journal in journals) else None

        journal = self._journal_of(caller)
        sent = rules.open_calls(journal, self._app._celeriac.times.wall()).get(caller.key)
        if sent is None or sent.attempts.get(caller.member, 0) != caller.attempt:
            return _CLOSED

        # The *owners* of a message are the calls whose revocation also ends it. A task that the caller has sent to
        # clean up does not have the caller as an owner, so it is still owed after the caller was revoked.
        is_cancelled = bool(journal.revocation) and caller.task_id in scope_of(letter.message).owners
        return _CLOSED if is_cancelled else None

    def _possible_caller_ids(self, letter: DeadLetter) -> list[str]:
        """Return the id of a letter's caller or, if only its headers can be read, the ids that it could be."""
        caller = self._caller_of(letter)
        if caller is not None:
            return [caller.task_id]
        if key_of(letter) not in self._undecoded:
            return []

        message = letter.message
        if owners := scope_of(message).owners:
            return [owner for owner in owners if owner != message.id]

        # A task that was sent to clean up has no owners. If its id is one of a workflow, its parent may be the caller.
        parent_id = head_of(message).parent_id
        return [parent_id] if parent_id and is_derived(message.id) else []

    def _root_of(self, letter: DeadLetter) -> DeadLetter:
        seen: set[LetterKey] = set()  # tasks with fixed ids can call each other
        while (key := key_of(letter)) in self._failed_callers and key not in seen:
            seen.add(key)
            letter = self._failed_callers[key]
        return letter

    # From a caller to the tasks that it has called

    def _read_members(self, level: Sequence[DeadLetter]) -> None:
        """Find the letters that have failed the open calls of these tasks, and then those of the found ones.

        A member is *unexplained* if it has an error, but no kept failures under its known ids that would resume it.
        Its failure may be that of a replacement, so those are searched. If it still cannot resume, its caller would
        send it again, and is added to `_repeating_ids` if that could repeat work.
        """
        while task_ids := {letter.message.id for letter in level} - self._failed_members.keys():
            self._read_journals(task_ids)
            self._failed_members |= {task_id: [] for task_id in task_ids}
            members = [member for task_id in task_ids for member in self._members_of(task_id)]

            kept = self._find(task_id for member in members for task_id in member.task_ids)
            resumable = self._resumable(kept)
            unexplained = self._with_errors([member for member in members if member.attempt_key not in resumable])
            if replacements := self._find_replacements(unexplained):
                resumable = self._resumable([*kept, *replacements])

            for member in unexplained:
                if member.attempt_key not in resumable and self._may_have_done_work(member):
                    self._repeating_ids.add(member.caller_id)
            for member in members:
                self._failed_members[member.caller_id] += resumable.get(member.attempt_key, ())
            level = [letter for task_id in task_ids for letter in self._failed_members[task_id]]

    def _members_of(self, task_id: str) -> Iterator[_Member]:
        for journal in self._journals[task_id]:
            for sent in rules.open_calls(journal, self._app._celeriac.times.wall()).values():
                yield from (_Member(task_id, sent, index) for index in range(len(sent.task_ids)))

    def _may_have_done_work(self, member: _Member) -> bool:
        """Return whether a task of a failed member may have succeeded, which sending the member again would repeat."""
        error = self._errors[member.sent.id, member.index]
        has_failed_at_first_task = len(member.task_ids) == 1 or error.failed_id == member.task_ids[0]
        if not has_failed_at_first_task or error.is_of_replacement:
            return True
        # The error that a deletion stores does not say whether the task had replaced itself, so that is looked up.
        return any(has_fanned_out(self._app, task_id) for task_id in member.task_ids)

    def _with_errors(self, members: Sequence[_Member]) -> list[_Member]:
        for sent in {member.sent.id: member.sent for member in members}.values():
            with suppress(JournalLost):  # the caller reports that when it runs
                for index, outcome in enumerate(read_outcomes(self._app, sent)):
                    if outcome is not None and outcome.is_error:
                        self._errors[sent.id, index] = outcome
        return [member for member in members if (member.sent.id, member.index) in self._errors]

    def _find_replacements(self, members: Sequence[_Member]) -> list[DeadLetter]:
        """Search for the failures of the tasks that have replaced these members. No journal has their ids."""
        if not members:
            return []

        owners = {task_id for member in members for task_id in (member.caller_id, *member.task_ids)}
        # The id of a call begins with a UUID, whose time limits how far back the failures are searched.
        sent_at = min(created_at(member.sent.id[:_UUID_CHARS]) or 0.0 for member in members)
        letters = failures_since(self._connections, sent_at or None)
        return [letter for letter in letters if not owners.isdisjoint(scope_of(letter.message).owners)]

    def _resumable(self, letters: Sequence[DeadLetter]) -> dict[_AttemptKey, list[DeadLetter]]:
        """Group called tasks by their member's attempt. Return the groups whose retry makes that member go on."""
        letters = [*{key_of(letter): letter for letter in letters}.values()]
        if not letters:
            return {}

        groups: defaultdict[_AttemptKey, list[DeadLetter]] = defaultdict(list)
        for letter in letters:
            if (caller := self._caller_of(letter)) is not None:
                groups[caller.call_id, caller.member, caller.attempt].append(letter)

        refused_ids = self._find_refused(letters)
        resumptions = {each.task_id: each for each in preview_resume(self._connections, letters)}
        return {
            attempt_key: group
            for attempt_key, group in groups.items()
            if not any(letter.message.id in refused_ids for letter in group)
            and workflow_goes_on([resumptions[letter.message.id] for letter in group])
        }

    def _job_of(self, root: DeadLetter) -> list[DeadLetter]:
        """Return a root and the failed members below it, the deepest first."""
        job: list[DeadLetter] = []
        seen: set[LetterKey] = set()
        level = [root]
        while level:
            job = level + job
            seen.update(map(key_of, level))
            members = (each for letter in level for each in self._failed_members[letter.message.id])
            level = [letter for letter in members if key_of(letter) not in seen]
        return job

    # Callers that have not ended

    def take_over(self, letters: Sequence[DeadLetter], renew: Callable[[], None]) -> dict[LetterKey, Objection]:
        """Keep unfinished callers from acting on the errors of planned letters. Return those for which it is too late.

        Such a caller may run at any time, and would then read the stored error of its member. That error is therefore
        deleted first, and the caller's journal is read afterwards. If the caller is still suspended at the call then,
        each later run finds no error and waits. Otherwise the error is restored, and the letter gets an objection.

        Args:
            letters: The letters that are about to be requeued.
            renew: Renews the retry's lock, which must be held.
        """
        roots = {key: self._roots[key] for key in map(key_of, letters) if key in self._roots}
        called = {key_of(root): root for root in roots.values() if self._caller_of(root) is not None}
        objections = self._objections_after_runs([*called.values()])

        # Another operator may have retried a root, and the error would then be that of a newer failure.
        open_keys = called.keys() - objections.keys()
        kept = [letter for letter in self._find(task_id for task_id, _ in open_keys) if key_of(letter) in open_keys]
        errors: dict[LetterKey, tuple[Caller, bytes]] = {}
        for first, *_ in self._resumable(kept).values():
            renew()
            caller = self._caller_of(first)
            if caller is not None and (error := resume_member(self._app, caller)):
                errors[key_of(first)] = caller, error

        objections |= self._objections_after_runs(kept)
        for key in errors.keys() & objections.keys():
            restore_error(self._app, *errors[key])
        return {key: objections[key_of(root)] for key, root in roots.items() if key_of(root) in objections}

    def _objections_after_runs(self, letters: Sequence[DeadLetter]) -> dict[LetterKey, Objection]:
        """Read the journals of the callers again, giving those that are running time to be suspended."""
        callers = {key_of(letter): caller for letter in letters if (caller := self._caller_of(letter))}
        running = [*callers.values()]
        backoff = Backoff(0.002, 0.05)
        ends_at = time.monotonic() + _RUN_WAIT_S
        while True:
            for caller in running:
                self._journals.pop(caller.task_id, None)
            self._read_journals(caller.task_id for caller in running)
            running = [caller for caller in running if self._journal_of(caller).is_running]
            if not running or time.monotonic() > ends_at:
                break
            time.sleep(backoff.next_delay())

        objections: dict[LetterKey, Objection] = {}
        for letter in letters:
            journal = self._journal_of(callers[key_of(letter)])
            if objection := self._objection_to(letter):
                objections[key_of(letter)] = objection
            elif journal.is_running or journal.end:
                objections[key_of(letter)] = _CALLER_ACTIVE
        return objections

    # Reading

    def _caller_of(self, letter: DeadLetter) -> Caller | None:
        """Return the caller that a letter names. A parked task has not failed, so no caller has acted on it."""
        key = key_of(letter)
        if key not in self._callers:
            try:
                self._callers[key] = None if letter.parked else self._decode_caller(letter.message)
            except (DecodeError, SecurityError, ImproperlyConfigured):
                self._callers[key] = None
                self._undecoded.add(key)
        return self._callers[key]

    def _decode_caller(self, message: Message) -> Caller | None:
        if message.task == NOTIFY_TASK or not decode_head(message, self._formats).linked:
            return None

        if message.content_type == BLOB:
            message = self._app.conf.derived(make_blobs).restore_message(message)
        return next(iter(successors_of(decode_request(message, self._formats)).callers), None)

    def _read_journals(self, task_ids: Iterable[str]) -> None:
        unread_ids = [*set(task_ids).difference(self._journals)]
        self._journals |= {task_id: [] for task_id in unread_ids}
        for stored in journals_of(self._app, unread_ids, self._unreadable_ids):
            self._journals[stored.task_id].append(stored.journal)

    def _journal_of(self, caller: Caller) -> Journal:
        """Return the journal in which a call is not finally recorded, or an empty one."""
        for journal in self._journals[caller.task_id]:
            step = journal.open_steps.get(caller.key)
            if step is not None and step.sent is not None and step.sent.id == caller.call_id:
                return journal
        return Journal()

    def _find(self, task_ids: Iterable[str]) -> list[DeadLetter]:
        """Return the failures and dead letters with these ids, the oldest first."""
        wanted = [*set(task_ids)]
        letters = find_letters(self._connections, wanted) if wanted else ()
        return [letter for letter in reversed(letters) if not letter.parked]

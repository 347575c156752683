"""Finding the breaches of the promises in a history. The numbers are those in the reliability reference."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from support.shop.history import FINAL_STATES, History, Operation

_UNIQUE_KINDS = ("unique_sync", "unstored_sync", "statement", "reminder")
_DURABLE_KINDS = ("order", "import", "approval", "deposit", "statement")
_REPORTED_MAX = 3


class Breach(NamedTuple):
    """A promise that was not kept."""

    promise: int
    text: str
    jobs: tuple[str, ...]


def find_breaches(history: History) -> list[Breach]:
    """Return the breaches in the history of a play that has come to rest."""
    breaches = [breach for name in history.jobs for breach in _JobChecker(history, name).breaches()]
    return sorted(set(breaches))


def report(seed: int, history: History) -> str:
    """Describe the breaches, the first few of them with their history. Return an empty text if there is none."""
    lines = []
    for count, breach in enumerate(find_breaches(history)):
        lines.append(f"seed {seed} breaks promise {breach.promise}: {breach.text}")
        if count < _REPORTED_MAX:
            lines.append(history.describe(breach.jobs))
    return "\n".join(lines)


def fail_on_breach(seed: int, history: History, folder: Path) -> None:
    """Fail the test if a play with real workers, which ran in `folder`, has broken a promise."""
    if text := report(seed, history):
        pytest.fail(f"{text}\nThe whole history and the logs are in {folder}", pytrace=False)


class _JobChecker:
    """Checks all promises for one job, or for one run of a periodic job."""

    def __init__(self, history: History, name: str) -> None:
        self._history = history
        self._name = name
        self._job = history.jobs[name]
        self._work = history.work(name)
        self._handlers = history.handlers(name)
        self._state = history.state(name)

    def breaches(self) -> Iterator[Breach]:
        yield from self._check_timeout()
        yield from self._check_handler_is_last()
        yield from self._check_final_state_is_last()
        yield from self._check_runs_are_apart()
        yield from self._check_final_state_stays()
        yield from self._check_place_is_kept()
        yield from self._check_repeats()
        yield from self._check_end()
        yield from self._check_schedule_goes_on()
        yield from self._check_schedule_is_kept()
        yield from self._check_retry_resumes()
        yield from self._check_cancellation()
        yield from self._check_cause_of_end()
        yield from self._check_clean_up()
        yield from self._check_debounced_run()
        yield from self._check_work_follows_commit()
        yield from self._check_revocation_follows_commit()

    def _breach(self, promise: int, text: str, *others: str) -> Breach:
        return Breach(promise, f"{self._name} {text}", (self._name, *others))

    def _of(self, *actions: str) -> list[Operation]:
        return self._history.of(self._name, *actions)

    def _is_retried_between(self, first: int, last: int) -> bool:
        return bool(self._history.between(self._name, "retry", first, last))

    def _sharers(self) -> list[str]:
        """Return this job, and those whose run and outcome it may share."""
        is_unique = self._job.kind in _UNIQUE_KINDS
        return [self._name, *(self._history.with_same_key(self._name) if is_unique else ())]

    # The limits of the promises. The shop has no expired results, no states of its own and no compatibility package.
    # Its clients do not die, and meet no failover in a transaction.

    def _has_plain_timeout(self) -> bool:
        return self._job.on_error == "fallback" and bool(self._of("timeout"))

    def _is_terminated(self) -> bool:
        """Deleting the message of a durable task terminates it. Only a filter without a task selects that of a job."""
        is_durable = self._job.kind in _DURABLE_KINDS
        is_deleted = any(not deletion.subject for deletion in self._of("delete"))
        return bool(self._of("terminate")) or (is_durable and is_deleted)

    def _is_deleted_workflow(self, seen: Operation) -> bool:
        """Return whether a state is the one that a deletion stores at once for a workflow without a durable caller."""
        is_deleted = any(deletion.began < seen.began for deletion in self._of("delete"))
        return is_deleted and seen.subject == "REVOKED" and self._job.kind not in _DURABLE_KINDS

    def _is_killed(self, work: Operation) -> bool:
        """Return whether the process of some work was killed or cut off before its outcome was certainly stored.

        A failover cuts every worker off from its server.
        """
        for kill in self._of("kill", "failover"):
            is_hit = kill.action == "failover" or work.processes[0] in kill.processes
            is_stored = work.outcome is not None and work.ended_at_s + self._history.lag_s < kill.began_at_s
            if is_hit and work.began < kill.ended and not is_stored:
                return True
        return False

    def _is_marked_repeat(self, work: Operation) -> bool:
        return work.is_marked and self._history.has_begun(self._name, "kill", "failover", before=work.began)

    def _is_revived_by_kill(self, work: Operation) -> bool:
        """Return whether work is the repeat of a part that had ended, or follows because that has ended otherwise."""
        for killed in filter(self._is_killed, self._work):
            repeats = [
                repeat
                for repeat in self._work
                if repeat.subject == killed.subject and repeat.is_marked and repeat.began > killed.ended
            ]

            # The retry of a failure and the repeat of its unacknowledged message are two runs, and either may be last.
            begun_repeats = [repeat for repeat in repeats if repeat.began <= work.began]
            is_retried_too = any(self._is_retried_between(killed.ended, repeat.ended) for repeat in begun_repeats)
            if killed.outcome == "refused" and is_retried_too:
                return True

            has_succeeded = any(repeat.outcome == "done" and repeat.ended < work.began for repeat in repeats)
            if (killed.outcome is not None and work in repeats) or (killed.outcome == "refused" and has_succeeded):
                # A single task that has ended its member of a call does not repeat. Without a durable caller it may,
                # if a failover has come between its result and its acknowledgement.
                is_cut_off = self._job.kind not in _DURABLE_KINDS and bool(self._of("failover"))
                return is_cut_off or self._job.shape.endswith(("chord", " group"))
        return False

    # 1. What happened in time counts.

    def _check_timeout(self) -> Iterator[Breach]:
        if not self._of("timeout"):
            return

        # The wait begins after its entry, so the true deadline is no earlier.
        deadline_s = self._of("wait")[0].began_at_s + self._job.timeout_s
        outcome_at_s = self._outcome_at_s()
        if outcome_at_s is not None and outcome_at_s < deadline_s:
            yield self._breach(1, f"timed out, although its answer came {deadline_s - outcome_at_s:.2f} s early")

    def _outcome_at_s(self) -> float | None:
        """Return the time by which the job's wait certainly had its answer, if it ever had one."""
        job = self._job
        if job.kind == "approval":
            return min((approval.ended_at_s for approval in self._of("approve")), default=None)

        is_refusal_final = job.retried_by == "operator" and not self._of("retry")
        outcomes = {"done", "refused"} if is_refusal_final else {"done"}
        last_tries = {work.subject: work for work in self._work}.values()
        ends_s = [work.ended_at_s for work in last_tries if work.outcome in outcomes and not self._is_killed(work)]
        return max(ends_s) + self._history.lag_s if len(ends_s) == len(job.parts) else None

    # 2. A call has ended when the work in its name has.

    def _check_handler_is_last(self) -> Iterator[Breach]:
        if not self._handlers:
            return

        handler = self._handlers[0]
        for work in self._work:
            if work.began > handler.began and self._is_retried_between(handler.began, work.began):
                yield self._breach(5, f"is retried at {work.subject} after its {handler.subject}")
            elif work.ended > handler.began and not (self._has_plain_timeout() or self._is_revived_by_kill(work)):
                yield self._breach(2, f"works on {work.subject} after its {handler.subject} has begun")

    def _check_final_state_is_last(self) -> Iterator[Breach]:
        if self._has_plain_timeout() or self._is_terminated():
            return

        for seen in self._of("see"):
            if self._is_deleted_workflow(seen):
                continue

            for work in self._of("work"):
                is_late = seen.subject in FINAL_STATES and work.ended > seen.began
                if not is_late or self._is_retried_between(seen.began, work.began):
                    continue
                if not self._is_revived_by_kill(work):
                    yield self._breach(2, f"works on {work.subject} after it was {seen.subject}")

    def _check_runs_are_apart(self) -> Iterator[Breach]:
        if self._job.kind not in {"sync", *_UNIQUE_KINDS} or not self._work or self._is_terminated():
            return

        for other in self._history.with_same_key(self._name):
            for start in self._history.work(other)[:1]:
                if self._is_in_progress_at(start.began):
                    yield self._breach(2, f"has not ended when {other} begins", other)

    def _is_in_progress_at(self, position: int) -> bool:
        earlier = [work for work in self._work if work.began < position]
        later = [work for work in self._work if work.ended > position]
        if not earlier or not later or self._is_revived_by_kill(later[0]):
            return False

        has_lost_place = later[0].is_marked and later[0].began > position and all(map(self._is_killed, earlier))
        if has_lost_place:
            return False

        # A run that has failed has ended, although an operator can revive it.
        refusals = [work for work in earlier if work.outcome == "refused"]
        return not any(self._is_retried_between(refusal.ended, later[0].began) for refusal in refusals)

    # 3. A final state changes only if somebody retries the call.

    def _check_final_state_stays(self) -> Iterator[Breach]:
        for earlier, later in pairwise(self._of("see")):
            if earlier.subject not in FINAL_STATES:
                continue

            is_repeated = any(self._is_revived_by_kill(work) and work.ended > earlier.began for work in self._work)
            may_change = is_repeated or self._is_retried_between(earlier.began, later.began)
            if earlier.subject == "SUCCESS" or not may_change:
                yield self._breach(3, f"was {earlier.subject}, and then {later.subject}")

    # 4. A durable task gives up its place only where it waits.

    def _check_place_is_kept(self) -> Iterator[Breach]:
        if self._job.kind != "deposit":
            return

        held_spans = [(work.began, work.ended) for work in self._work]
        for work, next_work in pairwise(self._work):
            is_rate_limited = next_work.subject in self._job.rate_limited_parts
            waits = work.subject == "announce" or work.outcome == "refused" or is_rate_limited
            # Between two steps, the history does not show which worker has the task.
            may_be_killed = any(
                self._history.between(self._name, fault, work.ended, next_work.began) for fault in ("kill", "failover")
            )
            if not (waits or may_be_killed):
                held_spans.append((work.ended, next_work.began))

        for other in self._history.with_same_key(self._name):
            starts = [work.began for work in self._history.work(other)]
            if any(first < start < last for start in starts for first, last in held_spans):
                yield self._breach(4, f"loses its place to {other}", other)

    # 5 and 7. Neither a retry of many failures nor anything else repeats work.

    def _check_repeats(self) -> Iterator[Breach]:
        last_tries: dict[str, Operation] = {}
        for work in self._of("work"):
            earlier = last_tries.get(work.subject)
            last_tries[work.subject] = work
            if earlier is None or earlier.outcome == "refused" or (work.is_marked and self._is_killed(earlier)):
                continue

            if not self._is_retried_between(0, work.began):
                yield self._breach(7, f"repeats {work.subject}")
            elif earlier.outcome == "done":
                yield self._breach(5, f"repeats {work.subject} after a retry")

    # 6. No call is lost.

    def _check_end(self) -> Iterator[Breach]:
        history = self._history
        for rest in self._of("rest"):
            state = history.state(self._name, before=rest.began)
            if state is not None and state not in FINAL_STATES:
                yield self._breach(6, f"stays {state}")

        is_done = any(map(self._has_done_all, self._sharers())) or "fallback" in history.parts_done(self._name)
        if self._state == "SUCCESS" and not is_done:
            yield self._breach(6, "has succeeded without doing its work")

    def _has_done_all(self, name: str, before: float = float("inf")) -> bool:
        own_parts = set(self._history.jobs[name].parts) - {"index"}  # an equal call may do that
        return own_parts <= self._history.parts_done(name, before)

    def _check_schedule_goes_on(self) -> Iterator[Breach]:
        if self._job.period_s is None or self._name != self._job.name:
            return

        runs = self._history.with_same_key(self._name)
        starts = [work.began for run in runs for work in self._history.work(run)[:1]]
        for calm in self._of("calm"):
            if self._is_scheduled_at(calm.began) and max(starts, default=0) < calm.began:
                yield self._breach(6, "never runs again", *runs[-1:])

    def _is_scheduled_at(self, position: int) -> bool:
        is_added = self._history.has_begun(self._name, "send", before=position)
        return is_added and not self._history.has_begun(self._name, "unschedule", before=position)

    def _check_schedule_is_kept(self) -> Iterator[Breach]:
        """A lost schedule loses calls, and one that comes back starts work that was called off."""
        for listing in self._of("list"):
            is_present = listing.subject == "present"
            if is_present == self._is_scheduled_at(listing.began):
                continue

            if self._of("transaction"):
                yield self._breach(12, f"is {listing.subject}, contrary to what was committed")
            elif is_present:
                yield self._breach(9, "is present after its removal")
            else:
                yield self._breach(6, "is absent, although nobody has removed it")

    # 8. A failure is kept, and its retry lets the job go on.

    def _check_retry_resumes(self) -> Iterator[Breach]:
        is_given_up = self._of("cancel", "terminate", "delete", "discard")
        if is_given_up or self._job.on_error == "undo" or not self._work:
            return

        for rest in self._of("rest"):
            has_failed = self._history.state(self._name, before=rest.began) == "FAILURE"
            if has_failed and not self._handlers and self._has_done_all(self._name, before=rest.began):
                yield self._breach(8, "stays FAILURE, although all its work is done")

        if self._state == "FAILURE" and self._of("repair"):
            yield self._breach(8, "stays FAILURE, although everything was retried after the repair")

    # 9. A revocation ends the work in the call's name, and nothing else.

    def _check_cancellation(self) -> Iterator[Breach]:
        for cancel in self._of("cancel", "terminate"):
            for work in self._work:
                is_late = work.began_at_s > cancel.ended_at_s + self._history.lag_s
                if is_late and not (self._is_marked_repeat(work) or self._is_retried_between(cancel.ended, work.began)):
                    yield self._breach(9, f"begins {work.subject} after its revocation")

    def _check_cause_of_end(self) -> Iterator[Breach]:
        history = self._history
        if self._of("cancel", "terminate", "delete") or self._job.kind == "save":  # a later save supersedes it
            return

        states = {seen.subject for seen in self._of("see")}
        if "REVOKED" in states:
            yield self._breach(9, "is REVOKED, although nobody has revoked it")

        is_refused = any(work.outcome == "refused" for name in self._sharers() for work in history.work(name))
        has_had_error = "FAILURE" in states or self._handlers
        if has_had_error and not (is_refused or self._of("timeout")):
            yield self._breach(6, "has failed without a cause")

    # 10. A durable task that has begun gets to clean up.

    def _check_clean_up(self) -> Iterator[Breach]:
        if self._job.on_error != "undo" or self._is_terminated():
            return

        is_owed = self._work and self._state in {"FAILURE", "REVOKED"}
        is_given_up = self._handlers and self._of("discard") and self._handlers[-1].outcome == "refused"
        if is_owed and not is_given_up and "undo" not in self._history.parts_done(self._name):
            yield self._breach(10, f"is {self._state} without its undo")
        if self._state == "SUCCESS" and self._handlers:
            yield self._breach(5, "has succeeded after its undo")

    # 11. A debounced call is followed by a run.

    def _check_debounced_run(self) -> Iterator[Breach]:
        history = self._history
        is_deleted = any(not deletion.subject for deletion in self._of("delete"))
        sends = [send for send in self._of("send") if send.outcome == "done"]
        if self._job.kind != "save" or is_deleted or not sends:
            return

        (send,) = sends
        names = [name for name, job in history.jobs.items() if job.tenant == self._job.tenant and "index" in job.parts]
        runs = [work for name in names for work in history.work(name) if work.subject == "index"]
        if not any(run.began > send.began for run in runs):
            yield self._breach(11, "is never indexed", *(name for name in names if name != self._name))

    # 12. What a client does in a transaction takes effect with the commit. The checks above demand that effect.

    def _check_work_follows_commit(self) -> Iterator[Breach]:
        history = self._history
        sender = self._name.partition("/")[0]  # a periodic run is sent by its schedule
        for work in self._of("work")[:1]:
            if not history.has_begun(sender, "send", before=work.began):
                yield Breach(12, f"{sender} runs, although no send is committed", (sender, self._name))

        for work in self._work[:1]:
            if self._job.kind == "approval" and not history.has_begun(self._name, "approve", before=work.began):
                yield self._breach(12, "goes on, although no approval is committed")

    def _check_revocation_follows_commit(self) -> Iterator[Breach]:
        is_revoked_in_transaction = any(each.subject in {"cancel", "terminate"} for each in self._of("transaction"))
        if not is_revoked_in_transaction or self._job.kind == "save":  # a later save supersedes it
            return

        effects = [seen for seen in self._of("see") if seen.subject == "REVOKED"]
        if not self._of("timeout") and not any(work.outcome == "refused" for work in self._work):
            effects += self._handlers

        for effect in effects:
            if not self._history.has_begun(self._name, "cancel", "terminate", "delete", before=effect.began):
                yield self._breach(12, f"comes to {effect.subject}, although no revocation is committed")

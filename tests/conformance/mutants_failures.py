"""Brokers with one planted fault each in how they keep failures."""

from msgspec.structs import replace

from celeriac._core.model.message import Bury, ErrorSummary
from conformance.mutants import Admin, Broker, caught_by


class ChangesVerdicts(Broker):
    def changes(self, verdict):
        raise NotImplementedError

    def settle(self, settlements, then_take=None):
        changed = [
            replace(one, verdict=replace(one.verdict, **self.changes(one.verdict)))
            if type(one.verdict) is Bury
            else one
            for one in settlements
        ]
        return super().settle(changed, then_take)


@caught_by(
    "test_failures_are_counted_and_listed_apart_from_dead_letters",
    "test_the_limits_delete_the_oldest_failures_and_no_dead_letter",
)
class TakesDeadLettersForFailures(ChangesVerdicts):
    def changes(self, verdict):
        return {"failed": True}


@caught_by(
    "test_dead_letters_are_grouped_by_task_exception_and_line",
    "test_errors_beyond_the_most_groups_share_one",
    "test_find_returns_every_dead_letter_of_a_task_id",
)
class ForgetsTheLine(ChangesVerdicts):
    def changes(self, verdict):
        return {"error": verdict.error and ErrorSummary(verdict.error.exception, verdict.error.text)}


@caught_by("test_a_message_that_was_acknowledged_early_is_kept_with_its_failure")
class KeepsOnlyWhatItHolds(ChangesVerdicts):
    def changes(self, verdict):
        return {"message": None}


@caught_by("test_a_cursor_continues_in_either_order_although_dead_letters_are_removed")
class LeavesDeadLettersOutOfPages(ChangesVerdicts):
    def changes(self, verdict):
        return {"parked": not verdict.failed}


@caught_by("test_a_task_that_has_failed_again_is_outside_an_earlier_selection")
class RevivesWhateverItsTime(Admin):
    def revive(self, ids=(), *, parked_tasks=(), until_at=None):
        return super().revive(ids, parked_tasks=parked_tasks)


@caught_by("test_a_cancelled_dead_letter_is_reported_before_it_is_revived")
class CancelsNoLetter(Admin):
    def cancel(self, ids, keep_s=86400.0):
        super().cancel([each for each in ids if not self.execute("select 1 from dead where task_id=?", each)], keep_s)

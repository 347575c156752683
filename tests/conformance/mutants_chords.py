"""Stores that count parts of chords and break one line of the contract each. See `mutants.py`."""

import time

from msgspec.structs import replace

from celeriac._core.model.workflows.chords import CompletedHeader
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.chords import SqliteChords
from conformance.mutants import caught_by


class Chords(SqliteChords):
    ADAPTER = MemoryBackend
    PART = "chords"

    def execute(self, statement, *values):
        return self._handle.connection().write(lambda conn: conn.execute(statement, values).fetchall())


class ChordsOnFile(Chords):
    ADAPTER = SqliteBackend


@caught_by("test_the_last_task_receives_all_results_in_header_order")
class KeepsTheOrderOfEnding(Chords):
    def add_result(self, part):
        return super().add_result(replace(part, index=0, task_id=f"{time.monotonic():020.9f}{part.task_id}"))


@caught_by("test_the_last_task_receives_all_results_in_header_order")
class OrdersIndexesAsText(Chords):
    def add_result(self, part):
        whole = super().add_result(part)
        return whole and CompletedHeader(tuple(sorted(whole.entries)), whole.saved)


@caught_by("test_a_result_added_twice_counts_once", "test_random_histories_agree_with_the_reference")
class CountsRepeatedResults(Chords):
    count = 0

    def add_result(self, part):
        self.count += 1
        return super().add_result(replace(part, task_id=f"{part.task_id}{self.count:05}"))


@caught_by("test_the_first_result_of_a_task_is_kept")
class KeepsTheLastResult(Chords):
    def add_result(self, part):
        self.execute("update chord_part set entry=? where task_id=?", part.entry, part.task_id)
        return super().add_result(part)


@caught_by(
    "test_only_the_completing_task_receives_the_results_again",
    "test_each_chord_completes_once_when_results_are_added_again_after_the_death_of_a_writer",
)
class GivesAllOnce(ChordsOnFile):
    def add_result(self, part):
        conn = self._handle.store.main
        taken = conn.read(
            lambda c: c.execute("select completed_by is not null from chord where id=?", (part.group_id,)).fetchone()
        )
        return None if taken and taken[0] else super().add_result(part)


@caught_by(
    "test_only_the_completing_task_receives_the_results_again",
    "test_only_one_of_many_threads_adding_the_same_results_completes_the_chord",
)
class GivesAllToWhoeverAsks(Chords):
    def add_result(self, part):
        self.execute(
            "update chord set completed_by=? where id=? and completed_by not null", part.task_id, part.group_id
        )
        return super().add_result(part)


@caught_by("test_a_chord_of_one_task_is_complete_at_once")
class WaitsForASecondResult(Chords):
    def register_chords(self, headers):
        super().register_chords([replace(header, size=max(2, header.size)) for header in headers])


@caught_by("test_results_without_an_index_come_last")
class TakesNoIndexForTheFirst(Chords):
    def add_result(self, part):
        return super().add_result(replace(part, index=part.index or 0))


@caught_by("test_chords_are_kept_apart_whatever_their_ids")
class ForgetsOddCharacters(Chords):
    def register_chords(self, headers):
        super().register_chords(
            [replace(one, group_id=one.group_id.encode("ascii", "ignore").decode()) for one in headers]
        )

    def add_result(self, part):
        return super().add_result(replace(part, group_id=part.group_id.encode("ascii", "ignore").decode()))


@caught_by("test_registering_a_chord_again_changes_nothing", "test_random_histories_agree_with_the_reference")
class ResetsWhenRegistered(Chords):
    def register_chords(self, headers):
        for header in headers:
            self.execute("update chord set id=null where id=?", header.group_id)
        super().register_chords(headers)


@caught_by("test_results_that_come_before_the_size_is_known_are_counted")
class DropsWhatComesEarly(Chords):
    def add_result(self, part):
        return super().add_result(part) if self.execute("select 1 from chord where id=?", part.group_id) else None


@caught_by("test_a_repeated_result_completes_a_chord_whose_results_all_came_before_its_size")
class CompletesOnlyWithANewResult(Chords):
    def add_result(self, part):
        query = "select 1 from chord join chord_part on chord=key where id=? and task_id=?"
        is_repeated = self.execute(query, part.group_id, part.task_id)
        return None if is_repeated else super().add_result(part)


@caught_by("test_a_chord_waits_for_each_added_task_once")
class AddsAHeaderTaskTwice(Chords):
    def add_header_task(self, group_id, task_id, expires_s):
        super().add_header_task(group_id, f"{task_id}{time.monotonic()}", expires_s)


@caught_by("test_a_chord_waits_for_each_added_task_once")
class AddsNoHeaderTask(Chords):
    def add_header_task(self, group_id, task_id, expires_s):
        pass


@caught_by("test_a_chord_is_forgotten_after_its_lifetime_and_its_id_is_free")
class CountsForEver(Chords):
    def register_chords(self, headers):
        super().register_chords([replace(header, expires_s=None) for header in headers])

    def add_result(self, part):
        return super().add_result(replace(part, expires_s=None))


@caught_by("test_each_result_renews_the_lifetime_of_its_chord_and_none_shortens_it")
class KeepsTheFirstLifetimeOfAChord(Chords):
    def add_result(self, part):
        return super().add_result(replace(part, expires_s=None))


@caught_by("test_each_result_renews_the_lifetime_of_its_chord_and_none_shortens_it")
class TakesTheLifetimeOfTheLastResult(Chords):
    def add_result(self, part):
        self.execute("update chord set expires_at=null where id=? and expires_at>?", part.group_id, time.time())
        return super().add_result(part)


@caught_by("test_the_results_of_a_completed_chord_expire_and_no_repeated_result_completes_it_again")
class KeepsResultsAsLongAsTheChord(Chords):
    def add_result(self, part):
        return super().add_result(replace(part, expires_s=3600.0))


@caught_by("test_two_objects_of_one_store_count_together_and_two_stores_do_not")
class CountsByItself(MemoryBackend):
    PART = "chords"

    def __init__(self, url, options):
        super().__init__(f"memory://own-{id(self)}", options)


@caught_by("test_a_count_survives_closing_and_opening_if_the_store_is_durable")
class ForgetsCountsWhenClosed(SqliteBackend):
    PART = "chords"

    def close(self):
        if self._handle.is_open:
            self._store.main.write(lambda conn: conn.execute("delete from chord_part"))
        super().close()


@caught_by("test_after_close_counting_works_or_raises_our_own_error")
class RaisesForeignErrorsOfChords(Chords):
    def add_header_task(self, group_id, task_id, expires_s):
        if not self._handle.is_open:
            raise ValueError("closed")
        super().add_header_task(group_id, task_id, expires_s)


@caught_by("test_only_one_of_many_processes_adding_the_same_results_completes_the_chord")
class KnowsOnlyItsOwnCompletion(ChordsOnFile):
    """Completes a chord once more if it was another process that completed it."""

    def __init__(self, handle):
        super().__init__(handle)
        self._completed = set()

    def add_result(self, part):
        if part.group_id not in self._completed:
            take_over = "update chord set completed_by=? where id=? and completed_by is not null"
            self.execute(take_over, part.task_id, part.group_id)
        whole = super().add_result(part)
        if whole is not None:
            self._completed.add(part.group_id)
        return whole


@caught_by("test_noting_many_chords_is_one_round_trip")
class RegistersOneByOne(Chords):
    def register_chords(self, headers):
        for header in headers:
            super().register_chords([header])


@caught_by("test_adding_a_result_costs_one_round_trip_and_completing_at_most_two")
class ReadsBeforeItCounts(Chords):
    def add_result(self, part):
        self.add_header_task("other", part.task_id, 60.0)
        return super().add_result(part)


@caught_by("test_an_open_chord_waits_again_for_a_withdrawn_failure_but_keeps_a_success")
class WithdrawsInADryRun(Chords):
    def withdraw_failures(self, group_id, tasks, dry_run=False):
        return super().withdraw_failures(group_id, tasks)


@caught_by(
    "test_a_success_replaces_a_failure_that_was_not_withdrawn",
    "test_an_added_task_is_waited_for_once_after_its_failure_is_withdrawn",
)
class TakesAFailureAsFinal(Chords):
    def add_result(self, part):
        return super().add_result(replace(part, is_failure=False))


@caught_by(
    "test_a_chord_is_kept_only_if_one_of_its_failures_is",
    "test_a_failed_chord_displaces_the_oldest_that_are_still_failed",
)
class KeepsEveryFailedChord(Chords):
    def add_result(self, part):
        return super().add_result(replace(part, keep_s=86400.0, limits=None))


@caught_by("test_a_batch_replaces_failures_and_leaves_out_the_result_that_completes_the_chord")
class CompletesAChordInABatch(ChordsOnFile):
    def add_results(self, parts):
        for part in parts:
            self.add_result(part)
        return []

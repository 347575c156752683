"""More backends that break one line of the contract each."""

import os
import time

from msgspec.structs import replace

from celeriac._core.model.errors import BackendRejected, CeleriacError
from celeriac._core.model.ids import random_id
from celeriac._core.model.states import SUCCESS
from celeriac.adapters.base.listener import MailboxWatch
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.sqlite.backend import SqliteBackend
from conformance.mutants import Waits, caught_by


class Backend(MemoryBackend):
    """White-box: the mutants below reach into the store."""

    def states(self, ids):
        return {record.id: record.state for record in self.read(ids) if record is not None}


class OnFile(SqliteBackend):
    """Shared between processes."""


def writing(name, test, change):
    """A backend that changes each batch before it writes it."""

    def write(self, records):
        super(planted, self).write(change(self, records))

    planted = type(name, (Backend,), {"write": write, "__module__": __name__})
    globals()[name] = planted
    caught_by(test)(planted)


def waiting(name, *tests):
    """A backend that waits in the way of the decorated function."""

    def plant(wait):
        planted = type(name, (Waits,), {"wait": wait, "__module__": __name__})
        globals()[name] = caught_by(*tests)(planted)
        return wait

    return plant


# ---------------------------------------------------------------- writing and reading

writing(
    "ForgetsContentTypes",
    "test_a_record_is_read_as_it_was_written",
    lambda self, batch: [replace(record, content_type="application/json") for record in batch],
)
writing(
    "KeepsTheFirstInABatch",
    "test_the_last_record_of_an_id_in_a_batch_wins",
    lambda self, batch: list({record.id: record for record in reversed(batch)}.values()),
)
writing(
    "DropsABatchWithARefusedOne",
    "test_a_write_ignored_after_a_success_does_not_affect_the_rest_of_its_batch",
    lambda self, batch: [] if SUCCESS in self.states([record.id for record in batch]).values() else batch,
)
writing(
    "StumblesOverNoRecords",
    "test_writing_reading_and_forgetting_nothing_do_nothing",
    lambda self, batch: [batch[0], *batch[1:]],
)


@caught_by("test_states_that_users_invent_are_kept")
class KnowsOnlyItsOwnStates(Backend):
    def write(self, records):
        if any(record.state not in {"STARTED", "RETRY", "FAILURE", "SUCCESS", "REVOKED"} for record in records):
            raise BackendRejected("state is unknown")
        super().write(records)


@caught_by("test_after_forgetting_even_a_success_is_written_anew", "test_an_expired_success_can_be_written_anew")
class RemembersSuccessForEver(Backend):
    done = frozenset()

    def write(self, records):
        super().write([record for record in records if record.id not in self.done])
        self.done |= {record.id for record in records if record.state == SUCCESS}


@caught_by("test_many_records_are_read_at_once_in_order")
class ReadsAThousandAtMost(Backend):
    def read(self, ids):
        return [*super().read(ids[:1000]), *([None] * len(ids[1000:]))]


@caught_by("test_of_many_successes_that_race_exactly_one_stays")
class OverwritesSuccessWhenThreadsMeet(Backend):
    def write(self, records):
        fresh = SUCCESS not in self.states([record.id for record in records]).values()
        time.sleep(0.002)
        if fresh:
            self.forget([record.id for record in records])
        super().write(records)


@caught_by("test_records_are_there_after_closing_and_opening_if_the_backend_is_durable")
class ForgetsRecordsWhenClosed(OnFile):
    def close(self):
        if self._handle.is_open:
            self._store.main.write(lambda conn: conn.execute("delete from result").rowcount)
        super().close()


# ---------------------------------------------------------------- waiting


@waiting("WaitsEvenForWhatIsThere", "test_a_wait_for_a_record_that_is_there_returns_it_at_once")
def _(self, ids, wait_s, final=False):
    time.sleep(min(wait_s, 1.0))
    return Waits.wait(self, ids, 0.0, final)


@waiting("GivesUpWaitingAtOnce", "test_a_wait_without_a_result_returns_empty_after_its_timeout")
def _(self, ids, wait_s, final=False):
    return Waits.wait(self, ids, 0.0, final)


@waiting("FindsNothingInNoTime", "test_a_wait_with_a_zero_timeout_reads_once")
def _(self, ids, wait_s, final=False):
    return Waits.wait(self, ids, wait_s, final) if wait_s > 0 else []


@waiting("WaitsForEndsAlways", "test_an_intermediate_state_wakes_a_waiter")
def _(self, ids, wait_s, final=False):
    return Waits.wait(self, ids, wait_s, final=True)


@waiting(
    "WakesForAnyState",
    "test_a_final_wait_returns_only_records_in_a_final_state",
    "test_a_final_wait_ignores_intermediate_states",
)
def _(self, ids, wait_s, final=False):
    return Waits.wait(self, ids, wait_s)


@waiting("WaitsForAll", "test_a_waiter_is_woken_by_the_first_of_many")
def _(self, ids, wait_s, final=False):
    deadline = time.monotonic() + wait_s
    while len(found := Waits.wait(self, ids, 0.0)) < len(ids) and time.monotonic() < deadline:
        time.sleep(0.005)
    return found


@caught_by(
    "test_a_waiter_that_comes_back_for_a_forgotten_record_waits",
    "test_a_failure_forgotten_between_two_waits_is_not_reported",
)
class RemembersWhatItTold(Waits):
    def __init__(self, handle):
        super().__init__(handle)
        self.told = {}

    def wait(self, ids, wait_s, final=False):
        if known := [self.told[one] for one in ids if one in self.told]:
            return known
        found = super().wait(ids, wait_s, final)
        self.told.update({record.id: record for record in found})
        return found


@caught_by("test_several_waiters_of_one_record_are_all_woken")
class TellsOneWaiter(Waits):
    def __init__(self, handle):
        super().__init__(handle)
        self.told = set()

    def wait(self, ids, wait_s, final=False):
        found = [record for record in super().wait(ids, wait_s, final) if record.id not in self.told]
        self.told |= {record.id for record in found}
        if not found:
            time.sleep(min(wait_s, 1.0))
        return found


@caught_by("test_the_address_is_text_and_stays_the_same")
class MovesAllTheTime(Waits):
    @property
    def address(self):
        return random_id()


# ---------------------------------------------------------------- standing waits


def watching(*tests):
    """A backend whose watches are of the decorated class."""

    def plant(watch):
        def make(self):
            return watch(self._handle.store.mailbox)

        name = f"Has{watch.__name__}"
        globals()[name] = caught_by(*tests)(type(name, (Waits,), {"watch": make, "__module__": __name__}))
        return watch

    return plant


class Watch(MailboxWatch):
    """A watch to be broken."""


@watching("test_a_closed_watch_ends_its_wait_and_closing_again_does_no_harm")
class AWatchThatCloseDoesNotEnd(Watch):
    def close(self):
        pass


@watching("test_a_watch_can_be_woken_before_and_while_it_waits")
class AWatchThatCannotBeWoken(Watch):
    def wake(self):
        pass

    def wait(self, wait_s):
        return super().wait(min(wait_s, 1.0))


@watching("test_a_watch_of_many_ids_reports_all_of_them")
class AWatchForAThousand(Watch):
    def add(self, ids):
        super().add(ids[:1000])


@watching("test_a_watch_without_a_change_returns_empty_after_its_timeout")
class AWatchThatGivesUp(Watch):
    def wait(self, wait_s):
        return super().wait(0.0)


@watching("test_a_watch_does_not_report_discarded_ids")
class AWatchThatDiscardsNothing(Watch):
    def discard(self, ids):
        pass


@watching("test_a_watch_reports_no_record_twice")
class AWatchThatRepeatsItself(Watch):
    def wait(self, wait_s):
        found = super().wait(wait_s)
        self.discard([record.id for record in found])
        self.add([record.id for record in found])
        return found


@watching("test_a_watch_reports_records_that_are_already_stored")
class AWatchOfChangesOnly(Watch):
    def add(self, ids):
        super().add(ids)
        with self._mailbox.lock:
            self._wanted.pop_updates()

    def wait(self, wait_s):
        return super().wait(min(wait_s, 1.0))


@watching("test_a_watch_is_woken_by_each_change_in_turn")
class AWatchOfFirstStates(Watch):
    def wait(self, wait_s):
        found = super().wait(wait_s)
        self.discard([record.id for record in found])
        return found


@watching("test_a_watch_receives_a_large_record_intact")
class AWatchThatCuts(Watch):
    def wait(self, wait_s):
        return [replace(record, payload=record.payload[:65536]) for record in super().wait(wait_s)]


@watching("test_several_watches_and_waits_are_all_woken")
class AWatchAlone(Watch):
    def wait(self, wait_s):
        if self._mailbox._watches[0] is not self._wanted:
            time.sleep(min(wait_s, 1.0))
            return []
        return super().wait(wait_s)


@watching("test_watches_leave_neither_descriptors_nor_threads_behind")
class AWatchThatLeaks(Watch):
    def __init__(self, mailbox):
        super().__init__(mailbox)
        self.leaked = os.dup(0)


# ---------------------------------------------------------------- life


@caught_by("test_facts_are_known_before_opening_and_name_the_store")
class LearnsItsFactsWhenOpened(Backend):
    def open(self):
        super().open()
        self.facts = replace(self.facts, name="opened")


@caught_by("test_opening_and_closing_twice_do_nothing_more_and_open_works_again")
class OpensOnlyOnce(Backend):
    closed = False

    def open(self):
        if not self.closed:
            super().open()

    def close(self):
        self.closed = True
        super().close()


@caught_by("test_two_fresh_stores_share_nothing_and_two_objects_of_one_store_do")
class HasOneStoreForAll(Backend):
    def __init__(self, url, options):
        super().__init__(f"memory://all-{os.getpid()}", options)


@caught_by("test_closing_releases_descriptors_and_threads")
class LeaksADescriptor(Backend):
    def open(self):
        self.leaked = os.dup(0)
        super().open()


@caught_by("test_an_address_that_cannot_work_is_refused_with_our_own_error")
class RaisesForeignErrorsForBadPlaces(OnFile):
    def __init__(self, url, options):
        try:
            super().__init__(url, options)
        except CeleriacError as exc:
            raise OSError from exc

    def open(self):
        try:
            super().open()
        except CeleriacError as exc:
            raise OSError from exc


# ---------------------------------------------------------------- who is told


@caught_by(
    "test_an_unaddressed_record_wakes_a_waiter_unless_only_addressees_are_notified",
    "test_a_record_for_another_address_wakes_a_waiter_unless_only_addressees_are_notified",
    "test_an_unaddressed_record_wakes_a_watch_unless_only_addressees_are_notified",
)
class SaysThatOnlyAddresseesAreTold(Backend):
    def __init__(self, url, options):
        super().__init__(url, options)
        self.facts = replace(self.facts, addressed=True)


@caught_by("test_other_processes_reach_the_same_records_if_and_only_if_the_backend_is_shared")
class SaysThatOthersReadNothing(OnFile):
    def __init__(self, url, options):
        super().__init__(url, options)
        self.facts = replace(self.facts, addressed=True)


class _OfAddressees(Backend):
    """Keeps what names it, and nothing else: as a backend of replies does."""

    def __init__(self, url, options):
        super().__init__(url, options)
        self.facts = replace(self.facts, addressed=True)

    def keeps(self, record):
        return record.reply_to == self.waits.address

    def write(self, records):
        super().write([record for record in records if self.keeps(record)])


@caught_by("test_a_record_for_another_address_wakes_a_waiter_unless_only_addressees_are_notified")
class KeepsWhatIsAddressedToOthers(_OfAddressees):
    def keeps(self, record):
        return bool(record.reply_to)


@caught_by("test_reading_many_ids_is_one_round_trip_whether_they_are_there_or_not")
class OfAddresseesLooksTwice(_OfAddressees):
    def read(self, ids):
        super().read(ids)
        return super().read(ids)


@caught_by("test_a_result_over_the_limit_is_rejected_and_recorded_as_a_failure")
class DeclaresALimitThatItDoesNotEnforce(Backend):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.facts = replace(self.facts, value_bytes_max=1000)

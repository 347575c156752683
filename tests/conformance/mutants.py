"""Adapters that break one line of the contract each, on purpose. `CAUGHT_BY` names the tests that must fail.

They stand in a module of their own, so that clients in other processes can import them.
"""

import os
import time

from msgspec.structs import replace

from celeriac._core.model.message import Receipt, Requeue, Settlement, SettleResult
from celeriac._core.model.ports import SlotTableFile
from celeriac._core.system.files import anonymous_file
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.adapters.sqlite.admin import SqliteAdmin
from celeriac.adapters.sqlite.backend import SqliteBackend, SqliteWaits
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.bus import SqliteBus
from celeriac.adapters.sqlite.wakeups import SqliteWakeups

MUTANTS = []


def caught_by(*tests):
    """Register a faulty adapter or part. A part is replaced by an adapter that has it."""

    def register(mutant):
        if hasattr(mutant, "ADAPTER"):
            mutant = adapter_with(mutant)
        mutant.CAUGHT_BY = tests
        MUTANTS.append(mutant)
        return mutant

    return register


def adapter_with(part):
    """Return a subclass of `part.ADAPTER` whose attribute `part.PART` is an instance of `part`."""

    def init(self, url, options):
        part.ADAPTER.__init__(self, url, options)
        setattr(self, part.PART, part(self._handle))

    return type(part.__name__, (part.ADAPTER,), {"__init__": init, "__module__": part.__module__, "PART": part.PART})


class Broker(MemoryBroker):
    """The base of faulty brokers, which may reach into the store."""

    def with_facts(self, **changes):
        self.facts = replace(self.facts, **changes)

    def execute(self, statement, *values):
        return self._store.main.write(lambda conn: conn.execute(statement, values).fetchall())


class Admin(SqliteAdmin):
    ADAPTER = MemoryBroker
    PART = "admin"

    def execute(self, statement, *values):
        return self._handle.connection().write(lambda conn: conn.execute(statement, values).fetchall())


class Wakeups(SqliteWakeups):
    ADAPTER = MemoryBroker
    PART = "wakeups"


class Bus(SqliteBus):
    ADAPTER = MemoryBroker
    PART = "bus"


class BusOnFile(Bus):
    ADAPTER = SqliteBroker


class Waits(SqliteWaits):
    ADAPTER = MemoryBackend
    PART = "waits"


def claiming(changes):
    """A broker that declares other facts than those it has."""

    class Claiming(Broker):
        def __init__(self, url, options):
            super().__init__(url, options)
            self.with_facts(**changes)

    Claiming.__name__ = Claiming.__qualname__ = "Claims" + "".join(f"_{k}_{v}" for k, v in changes.items())
    globals()[Claiming.__name__] = Claiming
    return Claiming


# ---------------------------------------------------------------- publishing and taking


@caught_by(
    "test_messages_of_one_queue_come_in_the_order_of_publishing",
    "test_random_histories_agree_with_the_reference",
)
class LosesAMessageNowAndThen(Broker):
    count = 0

    def publish(self, messages):
        self.count += 1
        super().publish(messages[:-1] if self.count % 9 == 0 else messages)


@caught_by("test_a_message_is_not_delivered_before_its_time_and_promptly_after_it")
class DeliversEarly(Broker):
    def publish(self, messages):
        super().publish([replace(m, eta_at=m.eta_at and m.eta_at - 0.25) for m in messages])


@caught_by("test_a_published_message_is_delivered_with_all_its_fields")
class LosesAField(Broker):
    def publish(self, messages):
        super().publish([replace(m, reply_to="") for m in messages])


@caught_by(
    "test_names_of_priorities_order_deliveries_high_normal_low",
    "test_the_priority_a_message_was_given_is_delivered_with_it",
)
class ForgetsPriority(Broker):
    def publish(self, messages):
        super().publish([replace(m, priority=None) for m in messages])


@caught_by("test_messages_of_one_queue_come_in_the_order_of_publishing", "test_priority_decides_within_one_take_too")
class YoungestFirst(Broker):
    def take(self, queues, limit, wait_s):
        return super().take(queues, limit, wait_s)[::-1]


@caught_by(
    "test_a_message_is_delivered_once_while_it_is_held",
    "test_many_threads_lose_nothing_and_hold_nothing_twice",
    "test_a_consumer_that_is_one_of_many_objects_of_a_process_sees_each_message_once",
)
class DeliversWhatIsHeld(Broker):
    def take(self, queues, limit, wait_s):
        got = super().take(queues, limit, wait_s)
        self.settle([Settlement(each.receipt, Requeue()) for each in got])
        return got


@caught_by("test_many_threads_lose_nothing_and_hold_nothing_twice", "test_random_histories_agree_with_the_reference")
class DeliversOneInSixTwice(Broker):
    count = 0
    last = None

    def take(self, queues, limit, wait_s):
        got = list(super().take(queues, max(1, limit - 1), wait_s))
        self.count += 1
        if self.last is not None and self.count % 6 == 0 and len(got) < limit:
            got.append(self.last)
        if got:
            self.last = got[0]
        return got


@caught_by("test_a_take_gives_no_more_than_its_limit_and_leaves_the_rest")
class GivesOneMoreThanTheLimit(Broker):
    def take(self, queues, limit, wait_s):
        return super().take(queues, limit + 1, wait_s)


@caught_by("test_no_queue_starves_while_another_is_never_empty")
class ServesTheFirstQueueFirst(Broker):
    def take(self, queues, limit, wait_s):
        for queue in queues:
            if got := super().take([queue], limit, 0):
                return got
        return super().take(queues, limit, wait_s)


@caught_by("test_busy_queues_take_equal_turns_among_empty_ones")
class PassesOnTheTurnsOfEmptyQueues(ServesTheFirstQueueFirst):
    takes = 0

    def take(self, queues, limit, wait_s):
        self.takes += 1
        first = self.takes % len(queues)
        return super().take([*queues[first:], *queues[:first]], limit, wait_s)


@caught_by("test_two_messages_with_one_id_are_both_delivered")
class DropsSecondMessagesOfAnId(Broker):
    def publish(self, messages):
        seen = {each.message.id for each in self.admin.peek("q", 1000)}
        super().publish([m for m in messages if m.id not in seen])


@caught_by("test_a_batch_with_a_bad_message_is_rejected_and_stored_not_at_all_if_batches_are_atomic")
class StoresBatchesInPart(Broker):
    def publish(self, messages):
        for message in messages:
            super().publish([message])


@caught_by("test_a_priority_out_of_range_is_rejected_by_name_and_nothing_is_stored")
class AcceptsAnyPriority(Broker):
    def publish(self, messages):
        clamped = [
            replace(m, priority=max(0, min(9, m.priority))) if isinstance(m.priority, int) else m for m in messages
        ]
        super().publish(clamped)


@caught_by(
    "test_after_close_every_method_works_or_raises_our_own_error",
    "test_closing_under_load_ends_every_call_in_time_with_our_own_errors_only",
)
class RaisesForeignErrors(Broker):
    def publish(self, messages):
        if not self._handle.is_open:
            raise RuntimeError("closed")
        super().publish(messages)


@caught_by("test_closing_releases_descriptors_and_threads")
class LeaksADescriptor(Broker):
    def open(self):
        self.leaked = os.dup(0)
        super().open()


# ---------------------------------------------------------------- waiting


@caught_by(
    "test_a_waiting_consumer_is_woken_by_a_publish",
    "test_a_waiting_consumer_is_woken_by_a_requeue",
    "test_a_waiting_consumer_gets_a_delayed_message_when_it_is_due",
    "test_a_waiting_consumer_is_woken_when_its_queue_is_resumed",
    "test_a_waiting_consumer_is_woken_by_a_follow_up",
    "test_a_waiting_consumer_is_woken_by_a_publish_to_any_of_its_queues",
    "test_a_waiting_consumer_is_woken_by_a_revival",
    "test_a_waiting_consumer_is_woken_by_another_object_of_the_same_store",
    "test_each_of_several_waiting_consumers_is_woken_when_there_is_enough_for_all",
)
class NeverWakes(Broker):
    def take(self, queues, limit, wait_s):
        if got := super().take(queues, limit, 0):
            return got
        time.sleep(wait_s)
        return super().take(queues, limit, 0)


@caught_by("test_a_take_on_an_empty_queue_returns_empty_after_its_wait")
class GivesUpAtOnce(Broker):
    def take(self, queues, limit, wait_s):
        return super().take(queues, limit, 0)


@caught_by("test_a_take_returns_one_message_without_waiting_for_its_limit")
class WaitsForAFullBatch(Broker):
    def take(self, queues, limit, wait_s):
        deadline = time.monotonic() + min(wait_s, 1.0)
        got = []
        while len(got) < limit and (not got or time.monotonic() < deadline):
            got += super().take(queues, limit - len(got), 0.05)
            if not got and time.monotonic() > deadline:
                break
        return got


@caught_by("test_closing_ends_a_take_that_waits")
class LeavesTakersBehind(Broker):
    def close(self):
        pass


# ---------------------------------------------------------------- settling


@caught_by("test_settling_twice_is_stale_the_second_time")
class HidesWhatIsStale(Broker):
    def settle(self, settlements, then_take=None):
        return replace(super().settle(settlements, then_take), stale=())


@caught_by(
    "test_a_late_settlement_of_an_old_attempt_is_reported_and_changes_nothing",
    "test_random_histories_agree_with_the_reference",
    "test_an_unknown_receipt_is_stale",
)
class IgnoresTheAttempt(Broker):
    def settle(self, settlements, then_take=None):
        def current(receipt):
            claims = receipt and self.execute("select key, attempt from claimed where key=?", receipt.key)
            return Receipt(*claims[0]) if claims else receipt

        return super().settle([replace(s, receipt=current(s.receipt)) for s in settlements], then_take)


@caught_by("test_a_requeued_message_is_delivered_again_with_a_larger_attempt")
class ForgetsAttempts(Broker):
    def settle(self, settlements, then_take=None):
        settled = super().settle(settlements, then_take)
        self.execute("update ready set attempt=0")
        return settled


@caught_by("test_a_receipt_from_before_the_burial_is_stale_after_the_revival")
class RevivesWithTheFirstAttempt(Admin):
    def revive(self, ids=(), *, parked_tasks=(), until_at=None):
        self.execute("update dead set attempt=0")
        return super().revive(ids, parked_tasks=parked_tasks)


@caught_by("test_follow_ups_are_published_with_the_verdict_or_refused")
class DropsFollowUps(Broker):
    def settle(self, settlements, then_take=None):
        return super().settle([replace(s, follow_ups=()) for s in settlements], then_take)


@caught_by("test_records_are_written_with_the_verdict_or_refused")
class DropsRecords(Broker):
    def settle(self, settlements, then_take=None):
        return super().settle([replace(s, records=()) for s in settlements], then_take)


@caught_by("test_a_stale_settlement_writes_no_record_and_publishes_no_follow_up")
class CommitsWhatIsStale(Broker):
    def settle(self, settlements, then_take=None):
        settled = super().settle([Settlement(s.receipt, s.verdict) for s in settlements], then_take)
        super().settle([replace(s, receipt=None) for s in settlements])
        return settled


@caught_by("test_records_and_follow_ups_are_committed_without_a_receipt")
class WantsAReceipt(Broker):
    def settle(self, settlements, then_take=None):
        return super().settle([s for s in settlements if s.receipt is not None], then_take)


@caught_by("test_a_follow_up_with_the_id_of_the_message_it_replaces_is_kept")
class AcknowledgesById(Broker):
    def settle(self, settlements, then_take=None):
        ids = {each.message.id for each in self.admin.peek("q", 1000, "claimed")}
        clean = [replace(s, follow_ups=tuple(m for m in s.follow_ups if m.id not in ids)) for s in settlements]
        return super().settle(clean, then_take)


@caught_by("test_a_rejected_follow_up_undoes_the_whole_batch")
class SettlesBatchesInPart(Broker):
    def settle(self, settlements, then_take=None):
        stale = []
        for each in settlements:
            stale.extend(super().settle([each]).stale)
        return SettleResult(tuple(stale), super().settle([], then_take).deliveries)


@caught_by(
    "test_a_requeue_with_a_delay_is_delivered_when_it_is_over_and_not_before",
    "test_a_requeue_for_an_hour_is_not_delivered_now",
)
class ReleasesAtOnce(Broker):
    def settle(self, settlements, then_take=None):
        def hasty(verdict):
            return replace(verdict, after_s=0.0) if isinstance(verdict, Requeue) else verdict

        return super().settle([replace(s, verdict=hasty(s.verdict)) for s in settlements], then_take)


@caught_by("test_crashes_are_counted_by_requeues_that_say_so_and_by_no_others")
class CountsEveryReleaseAsACrash(Broker):
    def settle(self, settlements, then_take=None):
        def crashed(verdict):
            return replace(verdict, crashed=True) if isinstance(verdict, Requeue) else verdict

        return super().settle([replace(s, verdict=crashed(s.verdict)) for s in settlements], then_take)


@caught_by("test_then_take_claims_in_the_same_request_or_is_ignored")
class ClaimsInSettleWithoutHolding(Broker):
    def settle(self, settlements, then_take=None):
        settled = super().settle(settlements, then_take)
        super().settle([Settlement(each.receipt, Requeue()) for each in settled.deliveries])
        return settled


@caught_by("test_a_receipt_twice_in_one_batch_counts_once")
class TakesAReceiptTwice(Broker):
    def settle(self, settlements, then_take=None):
        held = self.execute("select key, attempt from claimed")
        settled = super().settle(settlements, then_take)
        return replace(settled, stale=tuple(receipt for receipt in settled.stale if receipt not in held))


# ---------------------------------------------------------------- leases


@caught_by("test_extend_returns_exactly_the_receipts_that_are_no_longer_held")
class ExtendTellsNothing(Broker):
    def extend(self, receipts, lease_s):
        super().extend(receipts, lease_s)
        return []


@caught_by("test_a_claim_that_is_extended_outlives_its_first_lease")
class ExtendDoesNothing(Broker):
    def extend(self, receipts, lease_s):
        held = self.execute("select key, attempt from claimed where node=?", self._owner.node)
        return [receipt for receipt in receipts if receipt not in held]


@caught_by("test_a_claim_comes_back_uncounted_after_its_lease_or_is_held_for_good")
class HoldsForGood(Broker):
    def __init__(self, url, options):
        super().__init__(url, options)
        self._owner.lease_s = 1e6


@caught_by("test_a_claim_comes_back_uncounted_after_its_lease_or_is_held_for_good")
class CountsALostLeaseAsACrash(Broker):
    def take(self, queues, limit, wait_s):
        got = super().take(queues, limit, wait_s)
        return [replace(each, crashes=each.crashes + each.redelivered) for each in got]


@caught_by(
    "test_the_run_history_counts_requeues_of_started_tasks_only",
    "test_a_parked_message_keeps_its_run_history_and_a_dead_one_does_not",
)
class ForgetsStarts(Broker):
    def take(self, queues, limit, wait_s):
        return [replace(each, history=0) for each in super().take(queues, limit, wait_s)]


@caught_by("test_a_claim_comes_back_uncounted_after_its_lease_or_is_held_for_good")
class LeasesTooShort(Broker):
    def __init__(self, url, options):
        super().__init__(url, options)
        self._owner.lease_s /= 4


# ---------------------------------------------------------------- tools


@caught_by("test_a_paused_queue_takes_messages_in_and_gives_none_out_until_it_is_resumed")
class ForgetsPauses(Admin):
    def pause(self, queue, paused):
        pass


@caught_by("test_then_take_honours_priority_delays_and_pauses", "test_random_histories_agree_with_the_reference")
class ClaimsFromPausedQueuesInSettle(Broker):
    def settle(self, settlements, then_take=None):
        paused = self.execute("select name from queue where paused")
        self.execute("update queue set paused=0")
        settled = super().settle(settlements, then_take)
        for (name,) in paused:
            self.admin.pause(name, True)
        return settled


@caught_by("test_a_task_cancelled_before_it_was_sent_is_cancelled_at_its_first_delivery")
class CancelsOnlyWhatIsThere(Admin):
    def cancel(self, ids, keep_s=86400.0):
        there = {each.message.id for each in self.peek("q", 1000)}
        super().cancel([one for one in ids if one in there], keep_s)


@caught_by("test_a_cancellation_is_kept_as_long_as_its_message")
class ForgetsCancellationsTooSoon(Broker):
    def take(self, queues, limit, wait_s):
        self.execute("delete from cancellation where until_at<?", time.time())
        return super().take(queues, limit, wait_s)


@caught_by("test_purge_deletes_waiting_messages_and_keeps_claimed_and_dead_ones")
class PurgesDeadLettersToo(Admin):
    def purge(self, queue):
        super().drop([letter.message.id for letter in super().dead(queue, 1000)])
        return super().purge(queue)


@caught_by("test_dead_letters_are_listed_newest_first_by_queue_and_up_to_the_limit")
class ListsTheOldestFirst(Admin):
    def dead(self, queue, limit):
        return super().dead(queue, limit)[::-1]


@caught_by("test_random_histories_agree_with_the_reference")
class RevivesAtTheLowestPriority(Admin):
    def revive(self, ids=(), *, parked_tasks=(), until_at=None):
        self.execute("update dead set rank=9")
        return super().revive(ids, parked_tasks=parked_tasks)


@caught_by("test_dropped_dead_letters_are_gone")
class DropsNothing(Admin):
    def drop(self, ids, *, until_at=None):
        return sum(letter.message.id in ids for letter in self.dead(None, 1000))


@caught_by("test_depth_counts_messages_by_state")
class CountsDelayedAsReady(Admin):
    def depth(self, queues=()):
        return [replace(d, ready=d.ready + d.delayed, delayed=0) for d in super().depth(queues)]


@caught_by("test_peek_filters_by_state")
class PeeksAtAllStates(Admin):
    def peek(self, queue, limit, state=None):
        return super().peek(queue, limit)


@caught_by("test_peek_filters_by_state")
class PeeksAndThenChooses(Admin):
    def peek(self, queue, limit, state=None):
        return [each for each in super().peek(queue, limit) if state in {None, each.state}]


# ---------------------------------------------------------------- facts

for changes, tests in (
    ({"shared": True}, ["test_other_processes_reach_the_same_queues_if_and_only_if_the_broker_is_shared"]),
    ({"priorities": 1}, ["test_as_many_levels_of_priority_are_kept_apart_as_declared"]),
    ({"priorities": 4}, ["test_as_many_levels_of_priority_are_kept_apart_as_declared"]),
    (
        {"requeue_position": "front"},
        [
            "test_a_requeued_message_returns_to_the_declared_position",
            "test_random_histories_agree_with_the_reference",
        ],
    ),
    (
        {"requeue_position": "last"},
        [
            "test_a_requeued_message_returns_to_the_declared_position",
            "test_random_histories_agree_with_the_reference",
        ],
    ),
    (
        {"crash_requeue_position": "last"},
        [
            "test_a_crashed_message_returns_to_the_declared_position",
            "test_random_histories_agree_with_the_reference",
        ],
    ),
    ({"delays": False}, ["test_a_broker_that_does_not_keep_delays_delivers_with_the_time_at_once"]),
    ({"atomic_commit": False}, ["test_follow_ups_are_published_with_the_verdict_or_refused"]),
    ({"claims_in_settle": False}, ["test_then_take_claims_in_the_same_request_or_is_ignored"]),
    ({"counts_crashes": False}, ["test_crashes_are_counted_by_requeues_that_say_so_and_by_no_others"]),
    (
        {"admin_sees_all": False},
        ["test_depth_counts_messages_by_state", "test_claims_of_other_owners_are_counted_if_the_broker_exposes_them"],
    ),
    ({"pauses": False}, ["test_a_queue_can_be_paused_or_that_is_refused"]),
    ({"cancels": False}, ["test_a_task_cancelled_before_it_was_sent_is_cancelled_at_its_first_delivery"]),
    ({"body_bytes_max": 1000}, ["test_a_body_over_the_limit_is_rejected_and_one_at_the_limit_is_not"]),
    ({"store_id": "memory://"}, ["test_the_store_id_is_that_of_the_store"]),
    ({"durability": "process"}, ["test_messages_published_by_a_dead_process_survive_if_the_broker_is_durable"]),
):
    caught_by(*tests)(claiming(changes))


@caught_by("test_a_claim_comes_back_uncounted_after_its_lease_or_is_held_for_good")
class ClaimsLeasesOfConnections(Broker):
    SCALE = "1"  # a consumer sweeps only twice a second

    def __init__(self, url, options):
        super().__init__(url, options)
        self.with_facts(lease="connection")


# ---------------------------------------------------------------- backends


@caught_by("test_nothing_replaces_a_success", "test_random_histories_agree_with_the_reference")
class OverwritesSuccess(MemoryBackend):
    def write(self, records):
        self.forget([record.id for record in records])
        super().write(records)


@caught_by("test_nothing_replaces_a_success_within_a_batch")
class OverwritesSuccessInABatch(MemoryBackend):
    def write(self, records):
        super().write(list({record.id: record for record in records}.values()))


@caught_by("test_the_last_record_of_an_id_wins")
class KeepsTheFirst(MemoryBackend):
    def write(self, records):
        super().write([record for record in records if self.read([record.id])[0] is None])


@caught_by("test_read_keeps_the_order_of_ids_and_gives_none_for_missing_ones")
class ReadsInItsOwnOrder(MemoryBackend):
    def read(self, ids):
        return super().read(sorted(ids))


@caught_by("test_read_keeps_the_order_of_ids_and_gives_none_for_missing_ones", "test_an_unknown_id_reads_as_none")
class LeavesOutTheUnknown(MemoryBackend):
    def read(self, ids):
        return [record for record in super().read(ids) if record is not None]


@caught_by("test_forgotten_records_are_gone_and_unknown_ids_are_ignored")
class ForgetsNothing(MemoryBackend):
    def forget(self, ids):
        pass


@caught_by("test_forgotten_records_are_gone_and_unknown_ids_are_ignored")
class StumblesOverTheUnknown(MemoryBackend):
    def forget(self, ids):
        for one in ids:
            if self.read([one])[0] is None:
                raise KeyError(one)
        super().forget(ids)


@caught_by("test_a_record_expires_after_its_lifetime_and_not_before_if_the_backend_expires")
class NeverExpires(MemoryBackend):
    def write(self, records):
        super().write([replace(record, expires_s=None) for record in records])


@caught_by("test_the_lifetime_is_that_of_the_last_record")
class KeepsTheFirstLifetime(MemoryBackend):
    def __init__(self, url, options):
        super().__init__(url, options)
        self._lives = {}

    def write(self, records):
        super().write([replace(r, expires_s=self._lives.setdefault(r.id, r.expires_s)) for r in records])


@caught_by("test_a_waiter_is_woken_by_a_record_addressed_to_it", "test_a_backend_that_pushes_wakes_at_once")
class NeverWakesWaiters(Waits):
    def wait(self, ids, wait_s):
        if found := super().wait(ids, 0):
            return found
        time.sleep(wait_s)
        return super().wait(ids, 0)


@caught_by("test_a_backend_that_pushes_wakes_at_once")
class PollsAndCallsItPushing(Waits):
    def wait(self, ids, wait_s):
        deadline = time.monotonic() + wait_s
        while not (found := super().wait(ids, 0)) and time.monotonic() < deadline:
            time.sleep(0.25)
        return found


@caught_by("test_a_wait_returns_all_records_that_are_there_and_none_that_are_not")
class WaitReturnsTheFirstOnly(Waits):
    def wait(self, ids, wait_s):
        return super().wait(ids, wait_s)[:1]


@caught_by("test_a_large_record_arrives_whole", "test_an_empty_payload_and_one_of_megabytes_are_kept_intact")
class CutsLargePayloads(MemoryBackend):
    def write(self, records):
        super().write([replace(record, payload=record.payload[:65536]) for record in records])


@caught_by("test_after_close_every_method_works_or_raises_our_own_error")
class BackendRaisesForeignErrors(MemoryBackend):
    def forget(self, ids):
        if not self._handle.is_open:
            raise ValueError("I/O on closed store")
        super().forget(ids)


for name, changes, tests in (
    (
        "OverclaimsShared",
        {"shared": True},
        ["test_other_processes_reach_the_same_records_if_and_only_if_the_backend_is_shared"],
    ),
    (
        "DeniesExpiry",
        {"expires": False},
        ["test_a_record_expires_after_its_lifetime_and_not_before_if_the_backend_expires"],
    ),
):

    def _init(self, url, options, changes=changes):
        MemoryBackend.__init__(self, url, options)
        self.facts = replace(self.facts, **changes)

    globals()[name] = type(name, (MemoryBackend,), {"__init__": _init, "__module__": __name__})
    caught_by(*tests)(globals()[name])


# ---------------------------------------------------------------- buses


@caught_by("test_a_message_is_received_once", "test_a_subscriber_receives_published_bytes_intact")
class SaysItTwice(Bus):
    def publish_topic(self, topic, data):
        super().publish_topic(topic, data)
        super().publish_topic(topic, data)


@caught_by("test_messages_come_in_the_order_of_publishing_over_all_topics")
class SortsByTopic(Bus):
    def subscribe(self, topics):
        listener = super().subscribe(topics)
        receive = listener.receive
        listener.receive = lambda wait_s: sorted(receive(wait_s), key=lambda pair: pair[0])
        return listener


@caught_by("test_a_waiting_subscriber_is_woken_by_a_message")
class SleepsThrough(Bus):
    def subscribe(self, topics):
        listener = super().subscribe(topics)
        receive = listener.receive

        def late(wait_s):
            if got := receive(0):
                return got
            time.sleep(wait_s)
            return receive(0)

        listener.receive = late
        return listener


# ---------------------------------------------------------------- deaths of processes: on SQLite, which is shared


@caught_by("test_each_death_of_a_running_owner_counts_one_crash")
class SweepsNothing(SqliteBroker):
    def sweep(self):
        return 0


@caught_by(
    "test_claims_of_a_killed_process_return_after_its_lease_without_a_crash_count",
    "test_a_cleared_slot_counts_no_crash",
)
class CountsEveryDeathAsACrash(SqliteBroker):
    def take(self, queues, limit, wait_s):
        return [replace(each, crashes=each.crashes + each.redelivered) for each in super().take(queues, limit, wait_s)]


@caught_by("test_the_death_of_a_registered_owner_is_detected_at_once_and_counts_only_running_messages")
class HandsOutMarksNobodyReads(SqliteBroker):
    def register_owner(self, slot_table_bytes):
        super().register_owner(slot_table_bytes)
        return SlotTableFile(anonymous_file("marks"), 0)


@caught_by("test_the_death_of_a_publisher_loses_nothing_that_was_confirmed")
class ConfirmsBeforeItStores(SqliteBroker):
    waiting = ()

    def publish(self, messages):
        self.waiting = [*self.waiting, *messages]
        super().publish(self.waiting[:-50])
        self.waiting = self.waiting[-50:]


@caught_by("test_a_death_during_settlements_leaves_each_one_fully_committed_or_not_at_all")
class SettlesInTwoSteps(SqliteBroker):
    def settle(self, settlements, then_take=None):
        settled = super().settle([Settlement(each.receipt, each.verdict) for each in settlements], then_take)
        time.sleep(0.02)  # so that most deaths fall between the two
        super().settle([replace(each, receipt=None) for each in settlements])
        return settled


@caught_by("test_a_process_that_hung_past_its_lease_learns_that_it_lost_its_claims")
class ThinksItHoldsWhatItLost(SqliteBroker):
    def extend(self, receipts, lease_s):
        super().extend(receipts, lease_s)
        return []


@caught_by("test_other_processes_reach_the_same_queues_if_and_only_if_the_broker_is_shared")
class DeniesThatItIsShared(SqliteBroker):
    def __init__(self, url, options):
        super().__init__(url, options)
        self.facts = replace(self.facts, shared=False)


@caught_by(
    "test_the_death_of_a_writer_loses_nothing_that_was_confirmed", "test_writers_in_other_processes_lose_no_record"
)
class ConfirmsBeforeItWrites(SqliteBackend):
    waiting = ()

    def write(self, records):
        self.waiting = [*self.waiting, *records]
        super().write(self.waiting[:-50])
        self.waiting = self.waiting[-50:]

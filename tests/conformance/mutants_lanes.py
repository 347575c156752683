"""Brokers with one planted fault each in their lanes."""

import itertools

from msgspec.structs import replace

from celeriac._core.model.marks.attempts import Cause
from celeriac._core.model.message import Ack, Bury, Requeue, Settlement
from celeriac.adapters.sqlite.lane_views import SqliteLanes
from celeriac.adapters.sqlite.lanes import LaneTurns
from conformance.mutants import Admin, Broker, caught_by


@caught_by(
    "test_a_new_lane_is_served_within_a_round_whatever_the_backlogs",
    "test_plain_and_keyed_messages_alternate_in_claims_of_any_size_and_the_lanes_share_their_half",
    "test_each_owner_alternates_between_plain_or_ordered_messages_and_a_flood_of_keys",
    "test_an_empty_side_yields_its_turn_and_alternates_again_when_it_is_refilled",
    "test_a_claim_interleaves_lanes_and_fills_up_from_the_longer_ones",
    "test_more_lanes_than_a_claim_holds_are_all_served_before_any_is_served_twice",
)
class TakesNoTurns(Broker):
    def publish(self, messages):
        super().publish(messages)
        self.execute("update ready set rank=cast(rank as int)")


@caught_by("test_lanes_keep_their_turns_while_a_consumer_looks_ahead_and_hands_back")
class GivesBackNoTurn(Broker):
    def settle(self, settlements, then_take=None):
        started = Requeue(cause=Cause.REQUEUED)
        changed = [replace(each, verdict=started) if each.verdict == Requeue() else each for each in settlements]
        return super().settle(changed, then_take)


@caught_by(
    "test_delayed_and_revived_messages_wait_in_their_lane",
    "test_skipped_lanes_are_left_to_other_owners_until_they_are_reopened",
)
class SkipsNoLane(Broker):
    def __init__(self, url, options):
        super().__init__(url, options)
        self.lanes = SqliteLanes(self._handle, LaneTurns(self._store.main))


@caught_by(
    "test_messages_that_are_sent_in_quick_succession_keep_their_order",
    "test_a_settlement_claims_the_next_messages_of_the_lanes_that_it_frees",
    "test_a_lane_that_is_stuck_retrying_or_parked_delays_no_other",
    "test_a_follow_up_for_another_queue_or_lane_frees_the_lane",
    "test_the_next_message_of_a_lane_wakes_a_waiting_consumer",
    "test_lanes_that_are_freed_together_wake_a_consumer_each",
    "test_a_listener_is_woken_by_a_freed_lane_and_is_quiet_while_lanes_are_blocked",
    "test_deleting_the_first_message_frees_a_lane_and_deleting_another_does_not",
    "test_deleting_a_delayed_first_message_wakes_a_waiting_consumer",
    "test_a_cancelled_message_is_delivered_in_its_position_with_the_mark",
)
class NeverFreesALane(Broker):
    def open(self):
        super().open()
        self.execute("drop trigger if exists ordered_freed")


@caught_by(
    "test_an_ordered_lane_delivers_one_message_at_a_time_to_any_owner",
    "test_a_message_for_a_lane_whose_only_message_is_claimed_waits",
    "test_a_message_that_is_sent_again_with_a_lane_goes_last",
    "test_a_message_with_an_eta_takes_its_position_when_it_is_published",
    "test_deleting_a_dead_letter_does_not_free_its_lane_again",
    "test_ordered_lanes_go_by_age_among_the_messages_without_a_lane",
    "test_any_number_of_ordered_lanes_take_one_turn_together",
)
class OrdersNoLane(Broker):
    def publish(self, messages):
        super().publish([replace(each, ordered=False) for each in messages])


@caught_by("test_a_message_comes_back_with_its_lane_only_if_lanes_are_kept")
class DropsLanes(Broker):
    def publish(self, messages):
        super().publish([replace(each, lane="") for each in messages])


@caught_by("test_a_delayed_message_does_not_hold_up_a_lane_that_is_not_ordered")
class OrdersEveryLane(Broker):
    def publish(self, messages):
        super().publish([replace(each, ordered=True) for each in messages])


@caught_by(
    "test_a_retry_is_not_overtaken_and_is_a_new_message",
    "test_a_retry_that_is_made_ready_stays_first",
    "test_a_message_whose_lease_has_ended_stays_first_also_if_it_is_a_retry",
    "test_concurrent_consumers_never_overlap_in_a_lane_or_leave_one_asleep",
    "test_lanes_are_described_with_what_holds_them_up",
)
class PutsRetriesLast(Broker):
    def settle(self, settlements, then_take=None):
        follow_ups = tuple(itertools.chain.from_iterable(each.follow_ups for each in settlements))
        bare = [replace(each, follow_ups=()) for each in settlements]
        return super().settle([*bare, Settlement(None, Ack(), follow_ups=follow_ups)], then_take)


@caught_by(
    "test_a_requeued_message_stays_first",
    "test_a_parked_message_stays_first_until_it_is_revived_cancelled_or_deleted",
)
class FreesALaneWithEveryVerdict(Broker):
    def settle(self, settlements, then_take=None):
        for each in settlements:
            if isinstance(each.verdict, (Bury, Requeue)):
                self.execute("delete from ordered where key=?", each.receipt.key)
        return super().settle(settlements, then_take)


@caught_by(
    "test_depth_peek_and_scan_include_the_messages_of_lanes",
    "test_a_queue_that_has_only_lanes_is_listed_and_sampled",
)
class CountsNoLanes(Admin):
    def depth(self, queues=()):
        return [
            replace(each, ready=sum(not one.message.lane for one in self.peek(each.queue, 1000, "ready")))
            for each in super().depth(queues)
        ]


@caught_by(
    "test_a_paused_lane_delivers_to_nobody_until_it_is_resumed",
    "test_a_resumed_lane_is_found_among_many_skipped_ones",
)
class ForgetsPausedLanes(Broker):
    def publish(self, messages):
        super().publish(messages)
        self.execute("delete from paused_lane")

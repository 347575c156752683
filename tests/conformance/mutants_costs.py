"""Adapters that keep the contract and cost too much: one fault each, for the tests of costs. See `mutants.py`."""

import time

from celeriac._core.model.message import Requeue, SettleResult
from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from conformance.mutants import Bus, Waits, caught_by
from conformance.mutants_kv import Kv

POLL_S = 0.05


# ---------------------------------------------------------------- brokers


@caught_by(
    "test_publishing_a_batch_is_one_round_trip_however_many_messages_and_queues",
    "test_delayed_messages_and_priorities_cost_no_round_trip_more",
)
class PublishesOneByOne(MemoryBroker):
    def publish(self, messages):
        for message in messages:
            super().publish([message])


@caught_by("test_publishing_a_batch_is_one_round_trip_however_many_messages_and_queues")
class PublishesQueueByQueue(MemoryBroker):
    def publish(self, messages):
        for queue in {message.queue for message in messages}:
            super().publish([message for message in messages if message.queue == queue])


@caught_by("test_settling_a_batch_is_one_round_trip_whatever_the_verdicts")
class SettlesOneByOne(MemoryBroker):
    def settle(self, settlements, then_take=None):
        stale = [receipt for each in settlements for receipt in super(SettlesOneByOne, self).settle([each]).stale]
        return SettleResult(tuple(stale), super().settle([], then_take).deliveries)


@caught_by("test_settling_a_batch_is_one_round_trip_whatever_the_verdicts")
class SettlesVerdictByVerdict(MemoryBroker):
    def settle(self, settlements, then_take=None):
        acks = [each for each in settlements if not isinstance(each.verdict, Requeue)]
        rest = [each for each in settlements if isinstance(each.verdict, Requeue)]
        stale = super().settle(acks).stale if rest else ()
        settled = super().settle(rest or acks, then_take)
        return SettleResult((*stale, *settled.stale), settled.deliveries)


@caught_by("test_settling_and_claiming_what_comes_next_is_one_round_trip")
class SettlesThenClaims(MemoryBroker):
    def settle(self, settlements, then_take=None):
        stale = super().settle(settlements).stale
        return SettleResult(stale, tuple(self.take(then_take.queues, then_take.limit, 0.0)) if then_take else ())


@caught_by("test_records_and_follow_ups_are_in_the_round_trip_of_their_verdicts")
class PublishesFollowUpsFirst(MemoryBroker):
    def settle(self, settlements, then_take=None):
        if follow_ups := [message for each in settlements for message in each.follow_ups]:
            self.publish(follow_ups)
        return super().settle(settlements, then_take)


@caught_by("test_renewing_leases_is_one_round_trip_whatever_is_held")
class RenewsOneByOne(MemoryBroker):
    def extend(self, receipts, lease_s):
        lost = list(super().extend(receipts[:1], lease_s))
        for receipt in receipts[1:]:
            lost += super().extend([receipt], lease_s)
        return lost


@caught_by("test_a_take_costs_one_poll_and_one_claim_for_any_number_of_messages")
class TakesOneByOne(MemoryBroker):
    def take(self, queues, limit, wait_s):
        got = list(super().take(queues, 1, wait_s))
        while got and len(got) < limit and (more := super().take(queues, 1, 0.0)):
            got += more
        return got


@caught_by("test_looking_at_empty_queues_is_one_round_trip_however_many_queues")
class LooksQueueByQueue(MemoryBroker):
    def take(self, queues, limit, wait_s):
        for queue in queues if wait_s <= 0 else ():
            if got := super().take([queue], limit, 0.0):
                return got
        return super().take(queues, limit, wait_s) if wait_s > 0 else []


@caught_by("test_an_idle_consumer_polls_rarely")
class LooksAllTheTime(MemoryBroker):
    def take(self, queues, limit, wait_s):
        deadline = time.monotonic() + wait_s
        while not (got := super().take(queues, limit, 0.0)) and time.monotonic() < deadline:
            time.sleep(0.002)
        return got


@caught_by("test_the_median_pickup_is_as_fast_as_a_push_and_needs_no_poll")
class TakersOnlyPoll(MemoryBroker):
    def take(self, queues, limit, wait_s):
        deadline = time.monotonic() + wait_s
        while not (got := super().take(queues, limit, 0.0)) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return got


@caught_by("test_a_consumer_is_woken_with_few_round_trips")
class LooksTwentyTimesWhenWoken(MemoryBroker):
    def take(self, queues, limit, wait_s):
        got = super().take(queues, limit, wait_s)
        for _ in range(20 if got else 0):
            super().take(["nothing"], 1, 0.0)
        return got


# ---------------------------------------------------------------- backends


@caught_by("test_writing_a_batch_is_one_round_trip_however_many_records")
class WritesOneByOne(MemoryBackend):
    def write(self, records):
        for record in records:
            super().write([record])


@caught_by("test_reading_many_ids_is_one_round_trip_whether_they_are_there_or_not")
class ReadsOneByOne(MemoryBackend):
    def read(self, ids):
        return [super(ReadsOneByOne, self).read([one])[0] for one in ids]


@caught_by("test_forgetting_many_ids_is_one_round_trip")
class ForgetsOneByOne(MemoryBackend):
    def forget(self, ids):
        for one in ids:
            super().forget([one])


@caught_by("test_a_wait_for_stored_records_costs_few_round_trips")
class WaitsForEachAlone(Waits):
    def wait(self, ids, wait_s):
        found = [record for one in ids for record in Waits.wait(self, [one], 0.0)]
        return found or super().wait(ids, wait_s)


@caught_by("test_an_idle_waiter_polls_rarely_for_any_number_of_ids")
class WaitersLookAllTheTime(Waits):
    def wait(self, ids, wait_s):
        deadline = time.monotonic() + wait_s
        while not (found := super().wait(ids, 0.0)) and time.monotonic() < deadline:
            time.sleep(0.002)
        return found


@caught_by("test_the_median_wakeup_is_as_fast_as_a_push_and_needs_no_poll")
class WaitersOnlyPoll(Waits):
    def wait(self, ids, wait_s):
        deadline = time.monotonic() + wait_s
        while not (found := super().wait(ids, 0.0)) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return found


@caught_by("test_a_waiter_is_woken_with_few_round_trips")
class ReadsTwentyTimesWhenWoken(Waits):
    def wait(self, ids, wait_s):
        found = super().wait(ids, wait_s)
        for _ in range(20 if found else 0):
            super().wait(ids, 0.0)
        return found


# ---------------------------------------------------------------- buses


@caught_by("test_a_message_costs_the_same_however_many_listen")
class TellsEachSubscriberAlone(Bus):
    listening = 0

    def subscribe(self, topics):
        self.listening += 1
        return super().subscribe(topics)

    def publish_topic(self, topic, data):
        super().publish_topic(topic, data)
        for _ in range(self.listening):
            super().publish_topic("nobody", data)


@caught_by("test_a_publish_without_subscribers_costs_at_most_one_round_trip")
class LooksTwiceForListeners(Bus):
    def publish_topic(self, topic, data):
        super().publish_topic("nobody", data)
        super().publish_topic(topic, data)


class Listener:
    """A subscription in other hands."""

    def __init__(self, listener, receive):
        self._listener = listener
        self._receive = receive

    def receive(self, wait_s):
        return self._receive(self._listener, wait_s)

    def close(self):
        self._listener.close()


def hearing(receive):
    return {"subscribe": lambda self, topics: Listener(super(type(self), self).subscribe(topics), receive)}


def polling(nap_s):
    def receive(listener, wait_s):
        deadline = time.monotonic() + wait_s
        while not (got := listener.receive(0.0)) and time.monotonic() < deadline:
            time.sleep(nap_s)
        return got

    return receive


def again_and_again(listener, wait_s):
    got = listener.receive(wait_s)
    for _ in range(20 if got else 0):
        listener.receive(0.0)
    return got


for kind, receive, tests in (
    ("HearsAllTheTime", polling(0.002), ["test_an_idle_subscriber_polls_rarely"]),
    ("SubscribersOnlyPoll", polling(POLL_S), ["test_the_median_wakeup_is_as_fast_as_a_push_and_needs_no_poll"]),
    (
        "ListensTwentyTimesWhenWoken",
        again_and_again,
        [
            "test_a_subscriber_is_woken_with_few_round_trips",
            "test_a_receive_costs_the_same_for_any_number_of_messages",
        ],
    ),
):
    globals()[kind] = caught_by(*tests)(type(kind, (Bus,), {**hearing(receive), "__module__": __name__}))


# ---------------------------------------------------------------- stores of keys


@caught_by("test_reading_setting_and_deleting_are_one_round_trip_each_however_many_keys")
class GetsOneByOne(Kv):
    def get_many(self, keys):
        return [Kv.get_many(self, [key])[0] for key in keys]


@caught_by("test_reading_setting_and_deleting_are_one_round_trip_each_however_many_keys")
class DeletesOneByOne(Kv):
    def delete_many(self, keys):
        for key in keys:
            super().delete_many([key])


@caught_by("test_each_atomic_method_is_one_round_trip_whether_it_changes_anything_or_not")
class LooksThenAdds(Kv):
    def add_if_absent(self, key, value, ttl_s):
        return self.get_many([key])[0] is None and super().add_if_absent(key, value, ttl_s)


@caught_by("test_each_atomic_method_is_one_round_trip_whether_it_changes_anything_or_not")
class CountsBySwapping(Kv):
    def incr(self, key, by, ttl_s):
        old = self.get_many([key])[0]
        new = int(old or b"0") + by
        assert self.compare_and_set(key, old, b"%d" % new, ttl_s)
        return new


@caught_by("test_a_scan_reads_many_keys_at_a_time")
class LooksAtEachScannedKey(Kv):
    def scan(self, prefix):
        return (key for key in list(super().scan(prefix)) if self.get_many([key])[0] is not None)

"""More buses and stores of keys that break one line of the contract each."""

import os
import struct
from fnmatch import fnmatchcase

from msgspec.structs import replace

from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.memory.broker import MemoryBroker
from conformance.mutants import Bus, BusOnFile, caught_by
from conformance.mutants_kv import Kv, KvOnFile


class Listener:
    """A subscription in other hands."""

    def __init__(self, listener, receive=None, close=None):
        self._listener = listener
        self._receive = receive or (lambda listener, wait_s: listener.receive(wait_s))
        self._close = close or (lambda listener: listener.close())

    def receive(self, wait_s):
        return self._receive(self._listener, wait_s)

    def close(self):
        self._close(self._listener)


def hearing(name, *tests, **ways):
    """A bus whose subscriptions receive or close in another way."""

    def subscribe(self, topics):
        return Listener(super(planted, self).subscribe(topics), **ways)

    planted = type(name, (Bus,), {"subscribe": subscribe, "__module__": __name__})
    globals()[name] = caught_by(*tests)(planted)


hearing(
    "HearsAfterItsEnd",
    "test_a_closed_subscription_receives_nothing_and_does_not_affect_others",
    close=lambda listener: None,
)
hearing(
    "GivesUpHearingAtOnce",
    "test_receiving_nothing_returns_empty_after_about_its_wait",
    receive=lambda listener, wait_s: listener.receive(0.0),
)
hearing(
    "SortsByData",
    "test_messages_of_many_threads_all_arrive_each_thread_in_its_order",
    receive=lambda listener, wait_s: sorted(listener.receive(wait_s), key=lambda pair: pair[1]),
)


@caught_by("test_messages_from_another_object_of_the_same_store_arrive")
class HearsOnlyItself(Bus):
    def publish_topic(self, topic, data):
        return super().publish_topic(f"{topic}-{id(self)}", data)

    def subscribe(self, topics):
        mine = [f"{topic}-{id(self)}" for topic in topics]
        return Listener(
            super().subscribe(mine),
            receive=lambda listener, wait_s: [
                (name.rsplit("-", 1)[0], data) for name, data in listener.receive(wait_s)
            ],
        )


@caught_by("test_a_topic_that_ends_in_a_star_matches_by_prefix")
class TakesStarsForStars(Bus):
    def subscribe(self, topics):
        listener = super().subscribe(topics)
        listener._prefixes = ()
        return listener


@caught_by("test_overlapping_topics_deliver_each_message_once")
class HearsForEachOfItsTopics(Bus):
    def subscribe(self, topics):
        def receive(listener, wait_s):
            return [
                pair
                for pair in listener.receive(wait_s)
                for topic in topics
                if topic == pair[0] or (topic.endswith("*") and pair[0].startswith(topic[:-1]))
            ]

        return Listener(super().subscribe(topics), receive=receive)


@caught_by("test_pattern_characters_in_topics_are_literal")
class TakesTopicsForGlobs(Bus):
    def subscribe(self, topics):
        listener = super().subscribe(topics)
        listener._matches = lambda topic: any(fnmatchcase(topic, name) for name in topics)
        return listener


@caught_by("test_a_reply_reaches_the_requester")
class GivesRepliesToAll(Bus):
    def subscribe(self, topics):
        return super().subscribe(["reply.*" if topic.startswith("reply.") else topic for topic in topics])


@caught_by("test_closed_subscriptions_release_descriptors_and_threads")
class LeaksWithEachSubscription(Bus):
    def subscribe(self, topics):
        os.dup(0)
        return super().subscribe(topics)


@caught_by("test_two_fresh_stores_share_nothing")
class HasOneBusForAll(MemoryBroker):
    PART = "bus"

    def __init__(self, url, options):
        super().__init__(f"memory://all-{os.getpid()}", options)


@caught_by("test_messages_of_other_processes_arrive_if_and_only_if_the_bus_is_shared")
class HearsOnlyItsOwnProcess(BusOnFile):
    def publish_topic(self, topic, data):
        return super().publish_topic(f"{topic}-{os.getpid()}", data)

    def subscribe(self, topics):
        mine = [f"{topic}-{os.getpid()}" for topic in topics]
        return Listener(
            super().subscribe(mine),
            receive=lambda listener, wait_s: [
                (name.rsplit("-", 1)[0], data) for name, data in listener.receive(wait_s)
            ],
        )


@caught_by("test_the_death_of_a_publisher_does_not_affect_subscribers")
class SaysItWithTheNext(BusOnFile):
    waiting = ()

    def publish_topic(self, topic, data):
        for broadcast in self.waiting:
            super().publish_topic(*broadcast)
        self.waiting = ((topic, data),)


# ---------------------------------------------------------------- stores of keys


@caught_by("test_an_expired_key_can_be_set_again")
class KeepsTombstones(Kv):
    def __init__(self, handle):
        super().__init__(handle)
        self.seen = set()

    def set(self, key, value, ttl_s):
        if key not in self.seen or self.get_many([key])[0] is not None:
            super().set(key, value, ttl_s)
        self.seen.add(key)


@caught_by("test_a_number_is_read_and_set_as_decimal_digits")
class KeepsNumbersInBytes(Kv):
    numbers = frozenset()

    def incr(self, key, by, ttl_s):
        self.numbers |= {key}
        return super().incr(key, by, ttl_s)

    def get_many(self, keys):
        values = super().get_many(keys)
        return [
            struct.pack("=q", int(value)) if value is not None and key in self.numbers else value
            for key, value in zip(keys, values, strict=True)
        ]


@caught_by("test_a_scan_gives_each_key_with_the_prefix_once_and_no_other")
class ScansAnywhereInAKey(Kv):
    def scan(self, prefix):
        return iter([key for key in super().scan("") if prefix in key])


@caught_by("test_after_close_atomic_methods_work_or_raise_our_own_error")
class RaisesForeignErrorsOfNumbers(Kv):
    def incr(self, key, by, ttl_s):
        if not self._handle.is_open:
            raise ValueError("closed")
        return super().incr(key, by, ttl_s)


@caught_by("test_keys_of_all_kinds_are_kept_apart")
class EndsKeysAtNul(Kv):
    def set(self, key, value, ttl_s):
        super().set(key.split("\0")[0], value, ttl_s)

    def get_many(self, keys):
        return super().get_many([key.split("\0")[0] for key in keys])


@caught_by("test_many_values_are_read_at_once")
class ReadsFiveHundredAtMost(Kv):
    def get_many(self, keys):
        return [*super().get_many(keys[:500]), *([None] * len(keys[500:]))]


@caught_by("test_incr_starts_at_zero_and_adds_positive_and_negative_amounts")
class OnlyCountsUp(Kv):
    def incr(self, key, by, ttl_s):
        return super().incr(key, max(by, 0), ttl_s)


@caught_by("test_other_processes_reach_the_same_keys_if_and_only_if_the_store_is_shared")
class ClaimsItsKeysAreShared(MemoryBackend):
    PART = "kv"

    def __init__(self, url, options):
        super().__init__(url, options)
        self.facts = replace(self.facts, shared=True)


@caught_by("test_the_death_of_a_writer_loses_nothing_that_was_confirmed")
class ConfirmsBeforeItSets(KvOnFile):
    waiting = ()

    def set(self, key, value, ttl_s):
        for entry in self.waiting:
            super().set(*entry)
        self.waiting = ((key, value, ttl_s),)

"""Stores of keys and values that break one line of the contract each. See `mutants.py`."""

import threading
import time

from celeriac.adapters.memory.backend import MemoryBackend
from celeriac.adapters.sqlite import kv
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.kv import SqliteKv
from conformance.mutants import caught_by


class Kv(SqliteKv):
    ADAPTER = MemoryBackend
    PART = "kv"


class KvOnFile(Kv):
    ADAPTER = SqliteBackend


# ---------------------------------------------------------------- reading and writing


@caught_by("test_get_many_keeps_the_order_of_keys_and_gives_none_for_missing_ones")
class ReadsValuesInItsOwnOrder(Kv):
    def get_many(self, keys):
        return super().get_many(sorted(keys))


@caught_by("test_a_value_is_read_as_it_was_set")
class TakesEmptyForAbsent(Kv):
    def get_many(self, keys):
        return [value or None for value in super().get_many(keys)]


@caught_by("test_upper_and_lower_case_and_numbers_written_differently_are_different_keys")
class FoldsCase(Kv):
    def set(self, key, value, ttl_s):
        super().set(key.casefold(), value, ttl_s)

    def get_many(self, keys):
        return super().get_many([key.casefold() for key in keys])


@caught_by("test_deleted_keys_are_absent_and_absent_ones_are_ignored", "test_random_histories_agree_with_the_reference")
class DeletesNothing(Kv):
    def delete_many(self, keys):
        pass


@caught_by("test_two_objects_of_one_store_share_its_keys_and_two_stores_do_not")
class KeepsKeysToItself(MemoryBackend):
    PART = "kv"

    def __init__(self, url, options):
        super().__init__(f"memory://own-{id(self)}", options)


@caught_by("test_after_close_every_method_works_or_raises_our_own_error")
class RaisesForeignErrorsOfKeys(Kv):
    def get_many(self, keys):
        if not self._handle.is_open:
            raise ValueError("closed")
        return super().get_many(keys)


@caught_by("test_an_invalid_key_value_or_ttl_is_rejected_by_name_and_nothing_is_stored")
class TakesZeroForNoLifetime(Kv):
    def set(self, key, value, ttl_s):
        super().set(key, value, ttl_s or None)


# ---------------------------------------------------------------- lifetimes


@caught_by(
    "test_a_key_is_absent_after_its_lifetime_and_not_before",
    "test_the_store_keeps_working_after_many_keys_expire",
)
class KeysLiveForEver(Kv):
    def set(self, key, value, ttl_s):
        super().set(key, value, None)


@caught_by("test_a_key_is_absent_after_its_lifetime_and_not_before")
class KeysLiveTooShort(Kv):
    def set(self, key, value, ttl_s):
        super().set(key, value, ttl_s and ttl_s / 2)


@caught_by("test_keys_are_there_after_closing_and_opening_if_the_store_is_durable")
class ForgetsKeysWhenClosed(SqliteBackend):
    PART = "kv"

    def close(self):
        if self._handle.is_open:
            self.kv.delete_many(list(self.kv.scan("")))
        super().close()


# ---------------------------------------------------------------- scanning


@caught_by("test_a_scan_prefix_is_literal")
class ScansByPattern(KvOnFile):
    def scan(self, prefix):
        rows = self._handle.store.main.read(
            lambda c: c.execute("select key from kv where key like ?", (prefix + "%",)).fetchall()
        )
        return iter([key for (key,) in rows])


@caught_by("test_a_scan_of_thousands_returns_every_stable_key_despite_concurrent_changes")
class ScansTheFirstPieceOnly(KvOnFile):
    def scan(self, prefix):
        return iter(self._handle.store.main.read(kv._scan_after, prefix, None))


@caught_by("test_a_scan_of_thousands_returns_every_stable_key_despite_concurrent_changes")
class ScansByCounting(KvOnFile):
    def scan(self, prefix):
        at = 0
        while keys := sorted(super().scan(prefix))[at : at + 100]:
            yield from keys
            at += 100


@caught_by("test_a_scan_handles_prefixes_with_the_highest_code_points")
class ScansUpToTheLastCharacter(KvOnFile):
    def scan(self, prefix):
        return (key for key in super().scan(prefix) if key < prefix + "\U0010ffff")


# ---------------------------------------------------------------- atomic verbs


@caught_by("test_only_an_absent_key_is_added", "test_random_histories_agree_with_the_reference")
class AddsWhateverIsThere(Kv):
    def add_if_absent(self, key, value, ttl_s):
        self.set(key, value, ttl_s)
        return True


@caught_by("test_only_one_of_many_threads_adds_each_key", "test_a_lock_keeps_threads_apart")
class LooksBeforeItAdds(Kv):
    def add_if_absent(self, key, value, ttl_s):
        if self.get_many([key])[0] is not None:
            return False
        time.sleep(0.0005)
        self.set(key, value, ttl_s)
        return True


@caught_by("test_additions_of_many_threads_are_all_counted_once")
class LooksBeforeItCounts(Kv):
    def incr(self, key, by, ttl_s):
        total = int(self.get_many([key])[0] or b"0") + by
        time.sleep(0.0005)
        self.set(key, b"%d" % total, ttl_s)
        return total


@caught_by("test_swaps_of_many_threads_lose_none")
class LooksBeforeItSwaps(Kv):
    def compare_and_set(self, key, old, new, ttl_s):
        if self.get_many([key])[0] != old:
            return False
        time.sleep(0.0005)
        self.set(key, new, ttl_s)
        return True


@caught_by("test_atomic_methods_are_atomic_across_processes")
class KeepsOnlyThreadsApart(KvOnFile):
    mine = threading.Lock()

    def compare_and_set(self, key, old, new, ttl_s):
        with self.mine:
            if self.get_many([key])[0] != old:
                return False
            if new is None:
                self.delete_many([key])
            else:
                self.set(key, new, ttl_s)
            return True

    def add_if_absent(self, key, value, ttl_s):
        return self.compare_and_set(key, None, value, ttl_s)


@caught_by("test_an_addition_that_is_refused_leaves_the_lifetime_alone")
class RenewsWhatItRefuses(Kv):
    def add_if_absent(self, key, value, ttl_s):
        added = super().add_if_absent(key, value, ttl_s)
        if not added:
            self.set(key, self.get_many([key])[0], ttl_s)
        return added


@caught_by(
    "test_an_added_key_ends_with_its_lifetime", "test_the_lock_of_a_process_that_died_is_free_after_its_lifetime"
)
class AddsForEver(KvOnFile):
    def add_if_absent(self, key, value, ttl_s):
        return super().add_if_absent(key, value, None)


@caught_by("test_a_counter_keeps_the_ttl_of_its_first_increment")
class RenewsNumbers(Kv):
    def incr(self, key, by, ttl_s):
        total = super().incr(key, by, ttl_s)
        self.set(key, b"%d" % total, ttl_s)
        return total


@caught_by("test_numbers_of_64_bits_are_exact_and_larger_ones_are_rejected_unchanged")
class CountsInFloats(Kv):
    def incr(self, key, by, ttl_s):
        total = int(float(self.get_many([key])[0] or b"0") + by)
        self.set(key, b"%d" % total, ttl_s)
        return total


@caught_by("test_incr_rejects_a_non_numeric_value_and_leaves_it_unchanged")
class TakesAnythingForANumber(Kv):
    def incr(self, key, by, ttl_s):
        value = self.get_many([key])[0]
        if value is not None and not value.isdigit():
            self.delete_many([key])
        return super().incr(key, by, ttl_s)


@caught_by("test_only_exactly_the_old_value_is_replaced")
class ComparesBeginnings(Kv):
    def compare_and_set(self, key, old, new, ttl_s):
        value = self.get_many([key])[0]
        return super().compare_and_set(key, value if value and old and value.startswith(old) else old, new, ttl_s)


@caught_by("test_compare_and_set_creates_an_absent_key_only_if_none_is_expected", "test_an_empty_value_is_a_value")
class TakesAbsentForEmpty(Kv):
    def compare_and_set(self, key, old, new, ttl_s):
        value = self.get_many([key])[0]
        return super().compare_and_set(key, value if not value and not old else old, new, ttl_s)


@caught_by("test_compare_and_set_to_none_deletes_the_key")
class FreesTheLocksOfOthers(Kv):
    def compare_and_set(self, key, old, new, ttl_s):
        if new is None:
            self.delete_many([key])
            return True
        return super().compare_and_set(key, old, new, ttl_s)


@caught_by("test_every_atomic_method_rejects_an_invalid_key_value_or_ttl")
class AddsUnderTheEmptyKey(Kv):
    def add_if_absent(self, key, value, ttl_s):
        return super().add_if_absent(key or "empty", value, ttl_s)

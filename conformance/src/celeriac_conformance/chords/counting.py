"""Chord store contract tests."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time
from collections.abc import Callable

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.workflows.chords import ChordHeader, CompletedHeader, HeaderResult
from celeriac_conformance.chords.base import HOUR_S, ChordTestBase, entries_of
from celeriac_conformance.chords.loops import header_result
from celeriac_conformance.clients import growing_durations, sleep_for

_SHORT_S = 1.0
"""Some stores count lifetimes in whole seconds."""
_ODD = ("ü/é", "é/ü", "a:b", "%", "*", "[a]", "'", '"', "\\", "😀")
"""Ids that a store might misread as patterns or quotes, or encode incorrectly."""


class ChordCountingTests(ChordTestBase):
    """Tests that each header result counts once and that exactly one task receives all results."""

    def test_the_last_task_receives_all_results_in_header_order(self) -> None:
        self.register_chords("g", 12)
        results = [self.add_result("g", f"t{index}", index) for index in (11, 3, 0, 7, 1, 9, 2, 8, 4, 10, 5, 6)]
        assert results[:-1] == [None] * 11
        assert results[-1] == CompletedHeader(entries_of([f"t{index}" for index in range(12)]))

    def test_a_result_added_twice_counts_once(self) -> None:
        self.register_chords("g", 3)
        assert [self.add_result("g", "a", 0) for _ in range(3)] == [None] * 3
        assert [self.add_result("g", "b", 1) for _ in range(2)] == [None] * 2
        assert self.add_result("g", "c", 2) == CompletedHeader(entries_of("abc"))

    def test_the_first_result_of_a_task_is_kept(self) -> None:
        self.register_chords("g", 2)
        self.add_result("g", "a", 0)
        self.store.add_result(HeaderResult("g", "a", 0, b'[1, "a", "FAILURE", null]', HOUR_S))
        assert self.add_result("g", "b", 1) == CompletedHeader(entries_of("ab"))

    def test_only_the_completing_task_receives_the_results_again(self) -> None:
        self.register_chords("g", 3, b'{"result": []}')
        for index, task in enumerate("ab"):
            self.add_result("g", task, index)
        first = self.add_result("g", "c", 2)
        assert first == CompletedHeader(entries_of("abc"), b'{"result": []}')
        assert [self.add_result("g", task, index) for index, task in enumerate("ab")] == [None, None]
        assert self.add_result("g", "c", 2) == first
        assert self.add_result("g", "stranger", 3) is None

    def test_a_sealed_chord_gives_its_results_to_nobody_and_an_open_one_cannot_be_sealed(self) -> None:
        self.register_chords("g", 2)
        self.add_result("g", "a", 0)
        assert [self.store.seal("g", ["a", "b"]), self.store.seal("unknown", ["a"])] == [False, False]
        completed = self.add_result("g", "b", 1)
        assert completed == CompletedHeader(entries_of("ab"))

        assert [self.store.seal("g", ["a"]), self.store.seal("g", ["b"], dry_run=True)] == [True, True]
        assert self.add_result("g", "b", 1) == completed
        assert [self.store.seal("g", ["b"]), self.store.seal("g", ["b"])] == [True, True]
        assert [self.add_result("g", "b", 1), self.add_result("g", "a", 0)] == [None, None]

    def test_a_chord_of_one_task_is_complete_at_once(self) -> None:
        self.register_chords("g", 1)
        assert self.add_result("g", "a", 0) == CompletedHeader(entries_of("a"))

    def test_results_without_an_index_come_last(self) -> None:
        self.register_chords("g", 3)
        self.add_result("g", "a", None)
        self.add_result("g", "b", 1)
        assert self.add_result("g", "c", 0) == CompletedHeader(entries_of("cba"))

    def test_chords_are_kept_apart_whatever_their_ids(self) -> None:
        self.store.register_chords([ChordHeader(group, 2, group.encode(), HOUR_S) for group in _ODD])
        for group in _ODD:
            assert self.add_result(group, f"{group}0", 0) is None
        for group in _ODD:
            assert self.add_result(group, f"{group}1", 1) == CompletedHeader(
                entries_of([f"{group}0", f"{group}1"]), group.encode()
            )

    def test_registering_a_chord_again_changes_nothing(self) -> None:
        results = None
        for index, task in enumerate("abc"):
            self.register_chords("g", 3, b"saved")
            results = self.add_result("g", task, index)
        assert results == CompletedHeader(entries_of("abc"), b"saved")
        self.register_chords("g", 3, b"saved")
        assert self.add_result("g", "b", 1) is None
        assert self.add_result("g", "c", 2) == results

    def test_results_that_come_before_the_size_is_known_are_counted(self) -> None:
        assert self.add_result("g", "a", 0) is None
        assert self.add_result("g", "b", 1) is None
        self.register_chords("g", 3)
        assert self.add_result("g", "c", 2) == CompletedHeader(entries_of("abc"))

    def test_a_repeated_result_completes_a_chord_whose_results_all_came_before_its_size(self) -> None:
        for group, expires_s in (("expiring", HOUR_S), ("lasting", None)):
            for index, task_id in enumerate("abc"):
                assert self.add_result(group, task_id, index, expires_s) is None
            sleep_for(0.01)
            self.register_chords(group, 3, expires_s=expires_s)
            assert self.add_result(group, "a", 0, expires_s) == CompletedHeader(entries_of("abc"))
            assert self.add_result(group, "c", 2, expires_s) is None

    def test_a_chord_waits_for_each_added_task_once(self) -> None:
        self.register_chords("g", 2)
        self.add_result("g", "a", 0)
        for _ in range(2):  # the task that enlarges the chord may run twice
            self.store.add_header_task("g", "more", HOUR_S)
        self.store.add_header_task("g", "yet more", HOUR_S)
        assert self.add_result("g", "more", None) is None
        self.store.add_header_task("g", "more", HOUR_S)
        assert self.add_result("g", "b", 1) is None
        assert self.add_result("g", "yet more", None) == CompletedHeader(entries_of(["a", "b", "more", "yet more"]))

    # ---------------------------------------------------------------- expiry

    def test_a_chord_is_forgotten_after_its_lifetime_and_its_id_is_free(self) -> None:
        self.register_chords("g", 2, b"old", _SHORT_S)
        self.add_result("g", "a", 0, _SHORT_S)
        sleep_for(_SHORT_S * 1.3)
        assert self.add_result("g", "b", 1) is None
        self.register_chords("g", 2)
        assert self.add_result("g", "c", 2) == CompletedHeader(entries_of("bc"))

    def test_the_results_of_a_completed_chord_expire_and_no_repeated_result_completes_it_again(self) -> None:
        self.register_chords("g", 2)
        self.add_result("g", "a", 0, _SHORT_S)
        assert self.add_result("g", "b", 1, _SHORT_S) is not None
        sleep_for(_SHORT_S * 1.3)
        for _ in range(2):
            self.register_chords("g", 2)
            assert self.add_result("g", "a", 0) is None
            completed = self.add_result("g", "b", 1)
            assert completed is not None, "the task that completed the chord must learn that its results are gone"
            assert completed.entries == ()

    def test_each_result_renews_the_lifetime_of_its_chord_and_none_shortens_it(self) -> None:
        self.register_chords("long", 2, b"saved")
        self.add_result("long", "a", 0, _SHORT_S)
        for life_s in growing_durations(_SHORT_S, "a chord is registered and a header result recorded"):
            began = time.monotonic()
            group = f"for-{life_s:g}"
            self.register_chords(group, 2, b"saved", life_s)
            self.add_result(group, "a", 0)
            if time.monotonic() - began < life_s:
                sleep_for(life_s * 1.3)
                assert self.add_result(group, "b", 1) == CompletedHeader(entries_of("ab"), b"saved")
                break
        assert self.add_result("long", "b", 1) == CompletedHeader(entries_of("ab"), b"saved")

    # ---------------------------------------------------------------- lifecycle

    def test_two_objects_of_one_store_count_together_and_two_stores_do_not(self) -> None:
        self.register_chords("g", 2)
        self.add_result("g", "a", 0)
        assert self.open_store(self.fresh_url()).add_result(header_result("g", "b", 1)) is None
        assert self.open_store().add_result(header_result("g", "b", 1)) == CompletedHeader(entries_of("ab"))

    def test_a_count_survives_closing_and_opening_if_the_store_is_durable(self) -> None:
        self.needs(self.facts.durability != "none", "is not durable")
        self.register_chords("g", 2)
        self.add_result("g", "a", 0)
        self.backend.close()
        self.open_backend()
        completed = self.add_result("g", "b", 1)
        assert completed == CompletedHeader(entries_of("ab"))
        self.backend.close()
        self.open_backend()
        assert self.add_result("g", "b", 1) == completed

    def test_after_close_counting_works_or_raises_our_own_error(self) -> None:
        store = self.store
        self.backend.close()
        calls: tuple[Callable[[], object], ...] = (
            lambda: store.register_chords([ChordHeader("g", 2)]),
            lambda: store.add_header_task("g", "a", None),
            lambda: store.add_result(header_result("g", "a", 0)),
        )
        for call in calls:
            try:
                call()
            except OperationalError as exc:
                assert str(exc), "the error has no message"  # noqa: PT017 - succeeding is also allowed

"""Contract tests for chord stores in which a failed header task can be counted again (`ChordStore.is_resumable`)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

from celeriac._core.model.runs.progress import Progress
from celeriac._core.model.stores.failures import FailureLimits
from celeriac._core.model.workflows.chords import ChordFailures, CompletedHeader, HeaderResult
from celeriac_conformance.chords.base import HOUR_S, ChordTestBase, entries_of
from celeriac_conformance.chords.loops import header_result
from celeriac_conformance.clients import sleep_for

_SHORT_S = 1.0
_TASKS = "abc"


def _failure(task: str) -> bytes:
    return f'[1, "{task}", "FAILURE", null]'.encode()


class ChordResumingTests(ChordTestBase):
    """Tests on a chord of the tasks a, b and c. They are skipped for other stores."""

    def _begin(self, expires_s: float = HOUR_S) -> None:
        self.needs(self.store.is_resumable, "cannot resume chords")
        self.register_chords("g", len(_TASKS), b"saved", expires_s)

    def _succeed(self, task: str) -> CompletedHeader | None:
        return self.add_result("g", task, _TASKS.index(task))

    def _fail(self, task: str, expires_s: float = HOUR_S) -> tuple[bytes, ...] | None:
        completed = self.store.add_result(HeaderResult("g", task, _TASKS.index(task), _failure(task), expires_s, True))
        return None if completed is None else completed.entries

    def _withdraw(self, tasks: str, dry_run: bool = False, group: str = "g") -> ChordFailures | None:
        positions = {task: _TASKS.index(task) for task in tasks}
        return self.store.withdraw_failures(group, positions, dry_run)

    def test_an_open_chord_waits_again_for_a_withdrawn_failure_but_keeps_a_success(self) -> None:
        self._begin()
        assert (self._fail("a"), self._succeed("b"), self._fail("b")) == (None, None, None)
        before = ChordFailures(1, False, frozenset("a"), frozenset("b"))
        assert [self._withdraw("abc", dry_run=True), self._withdraw("abc")] == [before, before]
        assert self._withdraw("abc") == ChordFailures(0, False, frozenset(), frozenset("b"))
        assert self._succeed("c") is None
        assert self._succeed("a") == CompletedHeader(entries_of("abc"), b"saved")
        assert [self._withdraw("a"), self._withdraw("a", group="unknown")] == [None, None]

    def test_a_chord_that_has_failed_completes_again_only_once_each_failure_is_withdrawn(self) -> None:
        self._begin()
        assert (self._succeed("a"), self._fail("b")) == (None, None)
        failed = (*entries_of("a"), _failure("b"), _failure("c"))
        assert [self._fail("c"), self._fail("c"), self._fail("b")] == [failed, failed, None]
        assert self._withdraw("c") == ChordFailures(2, True, frozenset("c"))
        assert [self._fail("c"), self._fail("c")] == [None, None]
        assert self._withdraw("bc") == ChordFailures(2, True, frozenset("bc"))
        assert self._withdraw("bc") == ChordFailures(0, False)
        assert (self._fail("c"), self._fail("b")) == (None, failed)
        self._withdraw("b")
        assert self._succeed("b") is None
        self._withdraw("c")
        assert [self._succeed("c"), self._succeed("b")] == [CompletedHeader(entries_of("abc"), b"saved"), None]

    def test_the_progress_counts_each_task_that_has_ended_until_the_chord_is_complete(self) -> None:
        self._begin()
        progress = self.store.progress
        if not self.store.reports_progress:
            assert progress("g") is None
            return
        self.register_chords("g", 2)
        assert [progress("g"), progress("unknown")] == [Progress(0, 2), None]
        self.store.add_header_task("g", "c", HOUR_S)
        assert (self._succeed("a"), self._succeed("a"), self._fail("b")) == (None, None, None)
        assert progress("g") == Progress(2, 3)
        self._succeed("c")
        assert progress("g") == Progress(3, 3)
        self._withdraw("b")
        assert progress("g") == Progress(2, 3)
        self._succeed("b")
        assert progress("g") is None

    def test_a_success_replaces_a_failure_that_was_not_withdrawn(self) -> None:
        self._begin()
        assert (self._fail("a"), self._fail("b")) == (None, None)
        assert self._succeed("c") is not None
        assert self._succeed("a") is None
        assert self._succeed("b") == CompletedHeader(entries_of("abc"), b"saved")

    def test_a_batch_replaces_failures_and_leaves_out_the_result_that_completes_the_chord(self) -> None:
        self._begin()
        self.needs(self.store.counts_in_batches, "does not count in batches")
        add_results = self.store.add_results
        a, b, c = (header_result("g", task, index) for index, task in enumerate(_TASKS))
        assert (self._fail("a"), self._fail("b")) == (None, None)
        assert self._succeed("c") is not None
        assert [[*add_results([a, c])], [*add_results([b, c])]] == [["c"], ["b"]]
        assert self._succeed("b") == CompletedHeader(entries_of("abc"), b"saved")

    def test_an_added_task_is_waited_for_once_after_its_failure_is_withdrawn(self) -> None:
        self._begin()
        self.register_chords("g", 2)
        self.store.add_header_task("g", "c", HOUR_S)
        assert (self._succeed("a"), self._succeed("b")) == (None, None)
        assert self._fail("c") is not None
        self._withdraw("c")
        self.store.add_header_task("g", "c", HOUR_S)
        completed = self._succeed("c")
        assert completed is not None
        assert completed.entries == entries_of("abc")

    def test_a_chord_that_has_failed_outlives_the_lifetime_of_results(self) -> None:
        self._begin()
        assert (self._succeed("a"), self._succeed("b")) == (None, None)
        assert self._fail("c", _SHORT_S) is not None
        sleep_for(_SHORT_S * 1.3)
        self._withdraw("c")
        assert self._succeed("c") == CompletedHeader(entries_of("abc"), b"saved")

    def test_a_chord_is_kept_only_if_one_of_its_failures_is(self) -> None:
        self._begin()
        for group, lifetimes_s in {"none": (0, 0), "first": (HOUR_S, 0), "both": (HOUR_S, 2 * HOUR_S)}.items():
            self.register_chords(group, 3)
            for task, keep_s in zip("ab", lifetimes_s, strict=True):
                self.store.add_result(
                    HeaderResult(group, task, _TASKS.index(task), _failure(task), HOUR_S, True, keep_s)
                )
            for _ in range(2):
                completed = self.add_result(group, "c", 2)
                assert completed is not None
                assert (len(completed.entries), completed.keep_s) == (3, max(lifetimes_s))
            assert self._withdraw("", group=group) == (None if group == "none" else ChordFailures(2, True))

    def test_a_failed_chord_displaces_the_oldest_that_are_still_failed(self) -> None:
        self._begin()

        def fail(group: str, limits: FailureLimits, entry: bytes = _failure("a")) -> int:
            self.register_chords(group, 1)
            completed = self.store.add_result(HeaderResult(group, "a", 0, entry, HOUR_S, True, HOUR_S, limits))
            assert completed is not None
            return completed.dropped

        def kept(groups: str) -> str:
            return "".join(group for group in groups if self._withdraw("a", dry_run=True, group=group))

        few = FailureLimits(count_max=3, bytes_max=300_000)
        assert [fail(group, few) for group in "pqr"] == [0, 0, 0]
        self._withdraw("a", group="p")
        self._withdraw("a", group="q")
        assert [fail(group, few) for group in "qstu"] == [0, 0, 1, 1]
        assert kept("pqrstu") == "pstu"
        large = FailureLimits(bytes_max=300_000), b"x" * 140_000
        assert sum(fail(group, *large) for group in "vwxy") >= 4
        assert kept("pstuvxy") == "pxy"

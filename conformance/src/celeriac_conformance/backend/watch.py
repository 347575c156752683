"""Backend contract tests: waiting for final states, and long-lived watches (`ResultWatch`)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time
from collections.abc import Sequence

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.message import Record
from celeriac._core.model.ports import ResultWatch
from celeriac_conformance.backend.base import BackendTestBase
from celeriac_conformance.base import LONG_WAIT_S, PROMPT_S, held_resources, prompt_s
from celeriac_conformance.clients import BackgroundCall, scale, sleep_for, wait_until

_MANY = 1500
"""More ids than any adapter looks up in one batch."""
_SHORT_WAIT_S = 0.25


class BackendWatchTests(BackendTestBase):
    """Tests that a wait for final states ignores earlier states, and that a watch reports every change."""

    def watch(self, *ids: str) -> ResultWatch:
        """Return a watch on `ids` that is closed after the test."""
        watch = self.waiter.watch()
        self._stack.callback(watch.close)
        watch.add(ids)
        return watch

    def collect_changes(self, watch: ResultWatch, count: int) -> list[tuple[str, str]]:
        """Return the next `count` changes that the watch reports, as sorted (id, state) pairs."""
        found: list[tuple[str, str]] = []
        ends_at = time.monotonic() + LONG_WAIT_S * scale()
        while len(found) < count and time.monotonic() < ends_at:
            found += [(record.id, record.state) for record in watch.wait(PROMPT_S)]
        return sorted(found)

    def blocked_watch(self, watch: ResultWatch) -> BackgroundCall[Sequence[Record]]:
        """Start `watch.wait` on another thread."""
        call: BackgroundCall[Sequence[Record]] = BackgroundCall(lambda: watch.wait(LONG_WAIT_S * scale()))
        call.allow_to_block()
        return call

    # Waiting for final states

    def test_a_final_wait_returns_only_records_in_a_final_state(self) -> None:
        self.write("a", "STARTED")
        self.write("b")
        self.write("c", "FAILURE")
        self.write("d", "REVOKED")
        self.write("e", "RETRY")
        found = self.waiter.wait(["a", "b", "c", "d", "e"], LONG_WAIT_S, final=True)
        assert sorted((each.id, each.state) for each in found) == [("b", "SUCCESS"), ("c", "FAILURE"), ("d", "REVOKED")]
        assert not self.waiter.wait(["a", "e"], _SHORT_WAIT_S, final=True)

    def test_a_final_wait_ignores_intermediate_states(self) -> None:
        waiter = self.waiter
        call: BackgroundCall[Sequence[Record]] = BackgroundCall(
            lambda: waiter.wait(["a"], LONG_WAIT_S * scale(), final=True)
        )
        call.allow_to_block()
        for number, state in enumerate(("STARTED", "PROGRESS", "PROGRESS", "RETRY")):
            self.write("a", state, str(number).encode(), reply_to=waiter.address)
            sleep_for(0.02)
        assert call.running, "the wait returned before a final state"
        self.write("a", reply_to=waiter.address)
        (found,) = call.result(prompt_s())
        assert found.state == "SUCCESS"

    def test_a_failure_forgotten_between_two_waits_is_not_reported(self) -> None:
        self.needs(not self.facts.addressed, "sends results to their callers")
        ids = [f"t{number}" for number in range(_MANY)]
        assert not self.waiter.wait(ids[:1], 0.05)
        failures = [Record(each, "FAILURE", b"1", reply_to=self.waiter.address) for each in ids]
        if self.facts.shared:
            self.client().call("write", failures)
        else:
            self.write_all(failures)
        # The caller leaves at the first failure, while the others may be on their way.
        assert self.waiter.wait(ids[:1], LONG_WAIT_S, final=True)
        watch = self.watch(*ids)
        assert watch.wait(LONG_WAIT_S)
        watch.close()
        self.backend.forget(ids)
        assert not self.watch(*ids).wait(_SHORT_WAIT_S)
        assert not self.waiter.wait(ids[:1], 0.05, final=True)

    # Watches

    def test_a_watch_reports_records_that_are_already_stored(self) -> None:
        self.write("a", payload=b"there")
        (found,) = self.watch("a", "b").wait(LONG_WAIT_S)
        assert (found.id, found.state, found.payload) == ("a", "SUCCESS", b"there")

    def test_a_watch_reports_no_record_twice(self) -> None:
        self.write("a", "STARTED")
        watch = self.watch("a")
        assert watch.wait(LONG_WAIT_S)
        watch.add(["a"])
        self.write("a", "STARTED", reply_to=self.waiter.address)
        assert not watch.wait(_SHORT_WAIT_S)

    def test_a_watch_without_a_change_returns_empty_after_its_timeout(self) -> None:
        watch = self.watch("never")
        self.write("other", reply_to=self.waiter.address)
        began = time.monotonic()
        assert not watch.wait(_SHORT_WAIT_S)
        took_s = time.monotonic() - began
        assert _SHORT_WAIT_S * 0.8 <= took_s < _SHORT_WAIT_S + prompt_s()

    def test_a_watch_is_woken_by_each_change_in_turn(self) -> None:
        watch = self.watch("a")
        for number, state in enumerate(("STARTED", "PROGRESS", "PROGRESS", "SUCCESS")):
            call = self.blocked_watch(watch)
            self.write("a", state, str(number).encode(), reply_to=self.waiter.address)
            (found,) = call.result(prompt_s())
            assert (found.state, found.payload) == (state, str(number).encode())

    def test_an_unaddressed_record_wakes_a_watch_unless_only_addressees_are_notified(self) -> None:
        call = self.blocked_watch(self.watch("a"))
        self.backend.write([Record("a", "SUCCESS", b"1")])
        self.assert_woken_or_unaddressed(call, "a")

    def test_a_watch_is_woken_for_ids_that_are_added_while_it_waits(self) -> None:
        watch = self.watch("a")
        self.write("b")
        call = self.blocked_watch(watch)
        watch.add(["b"])
        self.assert_woken(call, "b")
        call = self.blocked_watch(watch)
        watch.add(["c"])
        self.write("c", reply_to=self.waiter.address)
        self.assert_woken(call, "c")

    def test_a_watch_does_not_report_discarded_ids(self) -> None:
        watch = self.watch("a", "b", "c")
        watch.discard(["a", "unknown"])
        self.write("a", reply_to=self.waiter.address)
        self.write("b", reply_to=self.waiter.address)
        assert self.collect_changes(watch, 1) == [("b", "SUCCESS")]
        assert not watch.wait(_SHORT_WAIT_S)
        watch.add(["a"])
        assert self.collect_changes(watch, 1) == [("a", "SUCCESS")]

    def test_a_watch_of_many_ids_reports_all_of_them(self) -> None:
        half = self.sized(_MANY // 2)
        names = [f"id-{number:04}" for number in range(2 * half)]
        self.write_all([Record(name, "SUCCESS", b"1") for name in names[::2]])
        watch = self.watch(*names)
        assert self.collect_changes(watch, half) == [(name, "SUCCESS") for name in names[::2]]
        address = self.waiter.address
        for start in range(0, half, 100):
            self.backend.write(
                [Record(name, "FAILURE", b"1", None, address) for name in names[1::2][start : start + 100]]
            )
        assert self.collect_changes(watch, half) == [(name, "FAILURE") for name in names[1::2]]

    def test_a_watch_reports_no_change_after_a_success(self) -> None:
        watch = self.watch("a")
        self.write("a", reply_to=self.waiter.address)
        assert self.collect_changes(watch, 1) == [("a", "SUCCESS")]
        self.write("a", "FAILURE", b"later", reply_to=self.waiter.address)
        assert not watch.wait(_SHORT_WAIT_S)

    def test_a_watch_receives_a_large_record_intact(self) -> None:
        large = bytes(range(256)) * 4000
        call = self.blocked_watch(self.watch("a"))
        self.write("a", payload=large, reply_to=self.waiter.address)
        (found,) = call.result(prompt_s())
        assert found.payload == large

    def test_several_watches_and_waits_are_all_woken(self) -> None:
        calls = [self.blocked_watch(self.watch("a")) for _ in range(2)]
        calls += [self.blocked_wait("a") for _ in range(2)]
        calls += [self.blocked_watch(self.watch("b", "a"))]
        self.write("a", reply_to=self.waiter.address)
        for call in calls:
            self.assert_woken(call, "a")

    def test_a_watch_can_be_woken_before_and_while_it_waits(self) -> None:
        watch = self.watch("never")
        watch.wake()
        began = time.monotonic()
        assert not watch.wait(LONG_WAIT_S)
        assert time.monotonic() - began < prompt_s()
        call = self.blocked_watch(watch)
        watch.wake()
        assert not call.result(prompt_s())

    def test_a_closed_watch_ends_its_wait_and_closing_again_does_no_harm(self) -> None:
        watch = self.watch("never")
        call = self.blocked_watch(watch)
        watch.close()
        assert not call.result(prompt_s())
        watch.close()

    def test_a_watch_is_notified_by_another_object_of_the_same_store(self) -> None:
        watch = self.watch("a")
        self.open_backend().write([Record("a", "SUCCESS", b"1", reply_to=self.waiter.address)])
        assert self.collect_changes(watch, 1) == [("a", "SUCCESS")]

    def test_a_watch_is_notified_by_another_process(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        client = self.client().ready()
        call = self.blocked_watch(self.watch("a"))
        client.call("write", [Record("a", "SUCCESS", b"1", reply_to=self.waiter.address)])
        self.assert_woken(call, "a")

    def test_watches_leave_neither_descriptors_nor_threads_behind(self) -> None:
        waiter = self.waiter
        call = self.blocked_wait("here")  # the first wait does one-time setup
        self.write("here", reply_to=waiter.address)
        self.assert_woken(call, "here")
        before = held_resources()
        for _ in range(20):
            watch = waiter.watch()
            watch.add(["a"])
            watch.wait(0.0)
            watch.close()
        wait_until(
            lambda: all(now <= then for now, then in zip(held_resources(), before, strict=True)),
            prompt_s(),
            lambda: f"descriptors and threads are released: {before} before, {held_resources()} after",
        )

    def test_closing_the_backend_is_prompt_while_a_watch_waits_and_ends_it_in_time(self) -> None:
        watch = self.watch("never")
        call = BackgroundCall(lambda: watch.wait(0.5))
        call.allow_to_block()
        BackgroundCall(self.backend.close).result(prompt_s())
        try:
            assert not call.result(0.5 + prompt_s())
        except OperationalError as exc:
            assert str(exc), "the error has no message"  # noqa: PT017 - returning empty is also allowed

"""Backend contract tests: waiting for records (`Backend.waits`) and concurrent use."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import statistics
import time
from functools import partial

from celeriac._core.model.errors import OperationalError
from celeriac._core.model.message import Record
from celeriac_conformance.backend.base import BackendTestBase
from celeriac_conformance.base import LONG_WAIT_S, PROMPT_S, depends_on_timing, prompt_s
from celeriac_conformance.clients import BackgroundCall, scale, sleep_for, wait_until

_SHORT_WAIT_S = 0.25
_AT_ONCE_S = 0.2
"""Upper bound on the median wakeup of a backend that pushes. Polling with backoff would take longer."""
_THREADS = 4
_EACH = 60


class BackendWaitTests(BackendTestBase):
    """Tests that writing a record wakes its waiters, regardless of the writer."""

    def test_the_address_is_text_and_stays_the_same(self) -> None:
        address = self.waiter.address
        assert isinstance(address, str)
        assert self.waiter.address == address

    def test_a_wait_for_a_record_that_is_there_returns_it_at_once(self) -> None:
        self.write("a", payload=b"there")
        began = time.monotonic()
        (found,) = self.waiter.wait(["a"], LONG_WAIT_S)
        assert (found.id, found.state, found.payload) == ("a", "SUCCESS", b"there")
        assert time.monotonic() - began < prompt_s()

    def test_a_wait_returns_all_records_that_are_there_and_none_that_are_not(self) -> None:
        self.write("a")
        self.write("c", "FAILURE")
        self.write("not asked for")
        found = self.waiter.wait(["a", "b", "c"], LONG_WAIT_S)
        assert sorted((each.id, each.state) for each in found) == [("a", "SUCCESS"), ("c", "FAILURE")]

    def test_a_wait_without_a_result_returns_empty_after_its_timeout(self) -> None:
        began = time.monotonic()
        assert not self.waiter.wait(["never"], _SHORT_WAIT_S)
        took_s = time.monotonic() - began
        assert took_s >= _SHORT_WAIT_S * 0.8, f"it gave up after {took_s:.3f} s of {_SHORT_WAIT_S}"
        assert took_s < _SHORT_WAIT_S + prompt_s()

    def test_a_wait_with_a_zero_timeout_reads_once(self) -> None:
        assert not self.waiter.wait(["a"], 0.0)
        self.write("a")
        assert [each.id for each in self.waiter.wait(["a"], 0.0)] == ["a"]

    def test_a_waiter_is_woken_by_a_record_addressed_to_it(self) -> None:
        call = self.blocked_wait("a")
        self.write("a", reply_to=self.waiter.address)
        self.assert_woken(call, "a")

    def test_an_unaddressed_record_wakes_a_waiter_unless_only_addressees_are_notified(self) -> None:
        call = self.blocked_wait("a")
        self.backend.write([Record("a", "SUCCESS", b"1")])
        self.assert_woken_or_unaddressed(call, "a")

    def test_a_record_for_another_address_wakes_a_waiter_unless_only_addressees_are_notified(self) -> None:
        call = self.blocked_wait("a")
        self.write("a", reply_to="0e984725-c51c-4bf4-9960-e1c80e27aba0")
        self.assert_woken_or_unaddressed(call, "a")

    def test_a_waiter_is_woken_by_the_first_of_many(self) -> None:
        call = self.blocked_wait("a", "b", "c")
        self.write("b", reply_to=self.waiter.address)
        self.assert_woken(call, "b")

    def test_a_waiter_is_not_woken_by_other_records(self) -> None:
        call = self.blocked_wait("a")
        self.write("other", reply_to=self.waiter.address)
        sleep_for(0.1)
        assert call.running, "the wait returned for an unrelated record"
        self.write("a", reply_to=self.waiter.address)
        self.assert_woken(call, "a")

    def test_an_intermediate_state_wakes_a_waiter(self) -> None:
        call = self.blocked_wait("a")
        self.write("a", "STARTED", reply_to=self.waiter.address)
        (found,) = call.result(prompt_s())
        assert found.state == "STARTED"

    def test_a_large_record_arrives_whole(self) -> None:
        large = bytes(range(256)) * 4000
        call = self.blocked_wait("a")
        self.write("a", payload=large, reply_to=self.waiter.address)
        (found,) = call.result(prompt_s())
        assert found.payload == large

    def test_several_waiters_of_one_record_are_all_woken(self) -> None:
        calls = [self.blocked_wait("a") for _ in range(3)]
        self.write("a", reply_to=self.waiter.address)
        for call in calls:
            self.assert_woken(call, "a")

    def test_several_waiters_of_different_records_each_get_their_own(self) -> None:
        calls = {name: self.blocked_wait(name) for name in "abc"}
        for name in "cab":
            self.write(name, reply_to=self.waiter.address)
        for name, call in calls.items():
            self.assert_woken(call, name)

    def test_the_success_that_a_waiter_received_is_the_one_that_stays_stored(self) -> None:
        call = self.blocked_wait("a")
        self.write("a", "SUCCESS", b"first", reply_to=self.waiter.address)
        self.write("a", "FAILURE", b"later", reply_to=self.waiter.address)
        (found,) = call.result(prompt_s())
        assert (found.state, found.payload) == ("SUCCESS", b"first")
        assert self.payload("a") == b"first"
        (again,) = self.waiter.wait(["a"], PROMPT_S)
        assert (again.state, again.payload) == ("SUCCESS", b"first"), "a waiter saw a success replaced"

    def test_a_waiter_that_comes_back_for_a_forgotten_record_waits(self) -> None:
        self.write("a", reply_to=self.waiter.address)
        assert self.waiter.wait(["a"], PROMPT_S)
        self.backend.forget(["a"])
        assert not self.waiter.wait(["a"], 0.05)

    def test_a_waiter_is_woken_by_another_object_of_the_same_store(self) -> None:
        other = self.open_backend()
        call = self.blocked_wait("a")
        other.write([Record("a", "SUCCESS", b"1", reply_to=self.waiter.address)])
        self.assert_woken(call, "a")

    def test_a_waiter_is_woken_by_another_process(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        client = self.client().ready()
        call = self.blocked_wait("a")
        client.call("write", [Record("a", "SUCCESS", b"1", reply_to=self.waiter.address)])
        self.assert_woken(call, "a")
        theirs = client.call("address") if self.facts.addressed else ""
        client.ask("wait", ["b"], LONG_WAIT_S)
        self.write("b", reply_to=theirs)
        assert [each.id for each in client.answer(PROMPT_S)] == ["b"]

    @depends_on_timing
    def test_a_backend_that_pushes_wakes_at_once(self) -> None:
        self.needs(self.facts.pushes, "does not push")
        assert self.backend.waits is not None, "a backend that pushes must have `waits`"
        took: list[float] = []
        for name in "abcde":
            call = self.blocked_wait(name)
            began = time.monotonic()
            self.write(name, reply_to=self.waiter.address)
            self.assert_woken(call, name)
            took.append(time.monotonic() - began)
        assert statistics.median(took) < _AT_ONCE_S * scale(), f"wake-ups took {took}"

    def test_reading_and_writing_are_prompt_while_another_thread_waits(self) -> None:
        call = self.blocked_wait("a")
        for operation in (lambda: self.write("b"), lambda: self.states("b"), lambda: self.backend.forget(["b"])):
            BackgroundCall(operation).result(prompt_s())
        assert call.running, "the wait returned although no record was written for it"
        self.write("a")
        self.assert_woken(call, "a")

    def test_closing_is_prompt_while_a_thread_waits_and_the_wait_ends_in_time(self) -> None:
        waiter = self.waiter
        call = BackgroundCall(lambda: waiter.wait(["never"], 0.5))
        call.allow_to_block()
        BackgroundCall(self.backend.close).result(prompt_s())
        try:
            assert not call.result(0.5 + prompt_s())
        except OperationalError as exc:
            assert str(exc), "the error has no message"  # noqa: PT017 - returning empty is also allowed


class BackendConcurrencyTests(BackendTestBase):
    """Tests with many concurrent writers and readers."""

    def test_many_threads_lose_no_record(self) -> None:
        calls = [BackgroundCall(partial(self._write_many, number)) for number in range(_THREADS)]
        for call in calls:
            call.result(LONG_WAIT_S * scale())
        names = [f"{number}-{index}" for number in range(_THREADS) for index in range(self.sized(_EACH))]
        found = self.backend.read(names)
        assert [each and each.payload for each in found] == [name.encode() for name in names]

    def _write_many(self, number: int) -> None:
        for index in range(self.sized(_EACH)):
            name = f"{number}-{index}"
            self.write(name, payload=name.encode())
            assert self.payload(name) == name.encode(), "a thread did not read back its own write"

    def test_of_many_successes_that_race_exactly_one_stays(self) -> None:
        for name in ("a", "b", "c"):
            seen = [BackgroundCall(partial(self._race, name, number)) for number in range(_THREADS)]
            payloads = {call.result(LONG_WAIT_S * scale()) for call in seen}
            assert payloads == {self.payload(name)}, f"different threads saw different successes: {payloads}"

    def _race(self, name: str, number: int) -> bytes | None:
        self.write(name, "STARTED", b"started")
        self.write(name, "SUCCESS", str(number).encode())
        return self.payload(name)

    def test_many_waiting_threads_each_get_what_they_wait_for(self) -> None:
        waiter = self.waiter
        names = [f"id-{number}" for number in range(12)]
        calls = {name: BackgroundCall(partial(waiter.wait, [name], LONG_WAIT_S * scale())) for name in names}
        for name in reversed(names):
            self.write(name, reply_to=waiter.address)
        for name, call in calls.items():
            self.assert_woken(call, name)

    def test_writers_in_other_processes_lose_no_record(self) -> None:
        self.needs(self.facts.shared, "is not shared")
        clients = [self.client() for _ in range(2)]
        for number, client in enumerate(clients):
            client.ready().ask("write_on", f"p{number}", self.reply_to)
        self._write_many(0)
        confirmed = [name for client in clients for _ in range(self.sized(30)) for name in client.confirmed()]
        for client in clients:
            client.kill()
        wait_until(
            lambda: all(each is not None for each in self.backend.read(confirmed)),
            PROMPT_S,
            "all confirmed records are readable",
        )

"""Backend contract tests: writing, reading, forgetting, expiry and declared facts."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import time

import pytest

from celeriac._core.model.errors import BackendRejected, CeleriacError, OperationalError
from celeriac._core.model.message import Record
from celeriac._core.model.ports import Backend
from celeriac_conformance.backend.base import BackendTestBase
from celeriac_conformance.base import prompt_s
from celeriac_conformance.clients import sleep_for, wait_until

_SHORT_LIFE_S = 0.3


class BackendStorageTests(BackendTestBase):
    """Tests that a read returns the last write, except that a success is final."""

    def test_a_record_is_read_as_it_was_written(self) -> None:
        payload = bytes(range(256))
        written = Record("6e6f-ü", "FAILURE", payload, expires_s=3600.0, content_type="application/x-none")
        self.write_all([written])
        (found,) = self.backend.read(["6e6f-ü"])
        assert found is not None
        assert (found.id, found.state, found.payload) == (written.id, written.state, payload)
        assert found.content_type == written.content_type

    def test_an_empty_payload_and_one_of_megabytes_are_kept_intact(self) -> None:
        large = bytes(range(256)) * min(12_000, (self.facts.value_bytes_max or 1 << 30) // 256 - 1)
        self.write("empty", payload=b"")
        self.write("large", payload=large)
        assert self.payload("empty") == b""
        assert self.payload("large") == large

    def test_a_result_over_the_limit_is_rejected_and_recorded_as_a_failure(self) -> None:
        size = self.facts.value_bytes_max or 0
        self.needs(0 < size <= 1 << 26, "declares no limit that a test could reach")
        with pytest.raises(BackendRejected, match="bytes"):
            self.write("over", payload=bytes(size + 1))
        assert self.states("over") == ["FAILURE"]

    def test_states_that_users_invent_are_kept(self) -> None:
        self.write("a", "PROGRESS")
        assert self.states("a") == ["PROGRESS"]

    def test_an_unknown_id_reads_as_none(self) -> None:
        assert list(self.backend.read(["never"])) == [None]

    def test_read_keeps_the_order_of_ids_and_gives_none_for_missing_ones(self) -> None:
        self.write_all([Record(name, "SUCCESS", name.encode()) for name in "abc"])
        found = self.backend.read(["c", "never", "a", "c", "b"])
        assert [each and each.id for each in found] == ["c", None, "a", "c", "b"]

    def test_many_records_are_read_at_once_in_order(self) -> None:
        names = [f"id-{number}" for number in range(self.sized(1500))]
        self.write_all([Record(name, "SUCCESS", name.encode()) for name in names])
        found = self.backend.read(list(reversed(names)))
        assert [each and each.id for each in found] == list(reversed(names))

    def test_writing_reading_and_forgetting_nothing_do_nothing(self) -> None:
        self.backend.write([])
        self.backend.forget([])
        assert list(self.backend.read([])) == []

    def test_the_last_record_of_an_id_wins(self) -> None:
        for state in ("STARTED", "RETRY", "FAILURE", "STARTED", "SUCCESS"):
            self.write("a", state, state.encode())
            assert (self.states("a"), self.payload("a")) == ([state], state.encode())

    def test_the_last_record_of_an_id_in_a_batch_wins(self) -> None:
        self.write_all([Record("a", "STARTED", b"1"), Record("b", "STARTED", b"2"), Record("a", "RETRY", b"3")])
        assert self.states("a", "b") == ["RETRY", "STARTED"]
        assert self.payload("a") == b"3"

    def test_nothing_replaces_a_success(self) -> None:
        self.write("a", "SUCCESS", b"first")
        for state in ("FAILURE", "STARTED", "PENDING", "REVOKED", "SUCCESS"):
            self.write("a", state, b"later")
            assert (self.states("a"), self.payload("a")) == (["SUCCESS"], b"first"), f"replaced by {state}"

    def test_write_unless_ready_replaces_only_unfinished_states(self) -> None:
        self.needs(not self.facts.addressed, "cannot read the records of other processes")
        final_states = ["SUCCESS", "FAILURE", "REVOKED"]
        for state in (*final_states, "RETRY"):
            self.write(state, state)
        ids = [*final_states, "RETRY", "absent"]
        for task_id in ids:
            self.backend.write_unless_ready(Record(task_id, "WRITING", b"later"))
        assert self.states(*ids) == [*final_states, "WRITING", "WRITING"]

    def test_nothing_replaces_a_success_within_a_batch(self) -> None:
        self.write_all([Record("a", "SUCCESS", b"first"), Record("a", "FAILURE", b"later")])
        assert (self.states("a"), self.payload("a")) == (["SUCCESS"], b"first")

    def test_a_write_ignored_after_a_success_does_not_affect_the_rest_of_its_batch(self) -> None:
        self.write("a", "SUCCESS", b"first")
        self.write_all([Record("b", "STARTED", b"1"), Record("a", "FAILURE", b"x"), Record("c", "STARTED", b"2")])
        assert self.states("a", "b", "c") == ["SUCCESS", "STARTED", "STARTED"]

    def test_forgotten_records_are_gone_and_unknown_ids_are_ignored(self) -> None:
        self.write("a")
        self.write("b")
        self.backend.forget(["a", "never"])
        assert self.states("a", "b") == [None, "SUCCESS"]

    def test_after_forgetting_even_a_success_is_written_anew(self) -> None:
        self.write("a", "SUCCESS", b"first")
        self.backend.forget(["a"])
        self.write("a", "FAILURE", b"second")
        assert (self.states("a"), self.payload("a")) == (["FAILURE"], b"second")

    # ---------------------------------------------------------------- expiry

    def test_a_record_expires_after_its_lifetime_and_not_before_if_the_backend_expires(self) -> None:
        began = time.monotonic()
        self.write("short", expires_s=_SHORT_LIFE_S)
        self.write("hour", expires_s=3600.0)
        self.write("ever")
        states = self.states("short")
        assert states == ["SUCCESS"] or time.monotonic() - began >= _SHORT_LIFE_S, "it expired early"
        sleep_for(_SHORT_LIFE_S + 0.1)
        if self.facts.expires:
            wait_until(lambda: self.states("short") == [None], prompt_s(), "the record expires")
        else:
            assert self.states("short") == ["SUCCESS"], "a record expired although facts.expires is false"
        assert self.states("hour", "ever") == ["SUCCESS", "SUCCESS"]

    def test_an_expired_success_can_be_written_anew(self) -> None:
        self.needs(self.facts.expires, "does not expire records")
        self.write("a", "SUCCESS", b"first", expires_s=0.05)
        wait_until(lambda: self.states("a") == [None], prompt_s(), "the record expires")
        self.write("a", "STARTED", b"second")
        assert (self.states("a"), self.payload("a")) == (["STARTED"], b"second")

    def test_the_lifetime_is_that_of_the_last_record(self) -> None:
        self.needs(self.facts.expires, "does not expire records")
        self.write("kept", "STARTED", expires_s=_SHORT_LIFE_S)
        self.write("kept", "RETRY")
        self.write("short", "STARTED")
        self.write("short", "RETRY", expires_s=_SHORT_LIFE_S)
        wait_until(lambda: self.states("short") == [None], prompt_s() + _SHORT_LIFE_S, "the record expires")
        assert self.states("kept") == ["RETRY"]

    # ---------------------------------------------------------------- facts and lifecycle

    def test_facts_are_known_before_opening_and_name_the_store(self) -> None:
        backend = self.make(self.url)
        assert backend.facts == self.facts
        assert self.facts.store_id
        assert self.make(self.fresh_url()).facts.store_id != self.facts.store_id

    def test_two_fresh_stores_share_nothing_and_two_objects_of_one_store_do(self) -> None:
        self.write("a")
        assert list(self.open_backend(self.fresh_url()).read(["a"])) == [None]
        assert self.open_backend().read(["a"])[0] is not None

    def test_other_processes_reach_the_same_records_if_and_only_if_the_backend_is_shared(self) -> None:
        client = self.client().ready()
        self.write("ours")
        client.call("write", [Record("theirs", "SUCCESS", b"2", reply_to=self.reply_to)])
        found = client.call("read", ["ours"])[0]
        assert (found is not None) == (self.facts.shared and not self.facts.addressed)
        assert (self.states("theirs") == ["SUCCESS"]) == self.facts.shared

    def test_records_are_there_after_closing_and_opening_if_the_backend_is_durable(self) -> None:
        self.needs(self.facts.durability != "none", "is not durable")
        self.write("a", payload=b"kept")
        self.backend.close()
        self.backend = self.open_backend()
        assert self.payload("a") == b"kept"

    def test_the_death_of_a_writer_loses_nothing_that_was_confirmed(self) -> None:
        self.needs(self.facts.shared and self.facts.durability != "none", "is not both shared and durable")
        client = self.client().ready()
        client.ask("write_on", "m", self.reply_to)
        confirmed: list[str] = []
        while len(confirmed) < 30:
            confirmed.extend(client.confirmed())
        client.kill()
        confirmed.extend(client.remaining_confirmed())
        found = self.backend.read(confirmed)
        assert [each and each.payload for each in found] == [name.encode() for name in confirmed]

    def test_opening_and_closing_twice_do_nothing_more_and_open_works_again(self) -> None:
        self.backend.open()
        self.backend.close()
        self.backend.close()
        self.backend.open()
        self.write("a")
        assert self.states("a") == ["SUCCESS"]

    def test_closing_releases_descriptors_and_threads(self) -> None:
        def use(backend: Backend) -> None:
            backend.write([Record("a", "SUCCESS", b"1")])
            if backend.waits is not None:
                backend.waits.wait(["a", "b"], 0.01)
                backend.waits.wait(["b"], 0.01)

        self.backend.close()
        self.assert_releases(self.adapter, use)

    def test_after_close_every_method_works_or_raises_our_own_error(self) -> None:
        self.backend.close()
        for call in (lambda: self.write("a"), lambda: self.states("a"), lambda: self.backend.forget(["a"])):
            try:
                call()
            except OperationalError as exc:
                assert str(exc), "the error has no message"  # noqa: PT017 - succeeding is also allowed

    def test_an_address_that_cannot_work_is_refused_with_our_own_error(self) -> None:
        self.needs(bool(self.bad_urls), "the suite sets no bad_urls")
        for url in self.bad_urls:
            with pytest.raises(CeleriacError):
                self.open_backend(url.format(folder=self.folder))

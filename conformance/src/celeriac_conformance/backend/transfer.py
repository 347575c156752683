"""Backend contract tests: listing and filling the whole store (`Backend.transfer`)."""
# ruff: noqa: D102 - the test names are descriptive

from __future__ import annotations

import json

import pytest

from celeriac._core.model.message import Record
from celeriac._core.model.ports.transfer import BackendTransfer, StoredKey
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac_conformance.backend.base import BackendTestBase

_DAY_S = 86400.0
_SEVERAL_PAGES = 450


class BackendTransferTests(BackendTestBase):
    """Tests that keys, results and chords are listed with their lifetimes."""

    @property
    def transfer(self) -> BackendTransfer:
        """The result of the backend's `transfer`. Skips the test if it has none."""
        if not self.facts.is_movable:
            pytest.skip(f"{self.facts.name} cannot be moved")
        return self.backend.transfer()

    def test_a_transfer_writes_and_lists_the_keys_with_their_lifetimes(self) -> None:
        transfer = self.transfer
        assert self.backend.kv is not None
        self.backend.kv.set("größe", b"old", None)
        lasting = {StoredKey(f"key-{number}", b"", None) for number in range(_SEVERAL_PAGES)}
        transfer.write_keys([*lasting, StoredKey("größe", b"\xff", _DAY_S)])
        found = {entry.key: entry for entry in transfer.entries()}
        assert found.pop("größe").ttl_s == pytest.approx(_DAY_S, abs=600)
        assert set(found.values()) == lasting
        for read in (transfer.read_keys, self.backend.kv.get_many):
            assert list(read(["größe", "absent"])) == [b"\xff", None]

    def test_a_transfer_loads_and_lists_results_and_groups_with_their_times(self) -> None:
        transfer = self.transfer
        fields = {"status": "SUCCESS", "result": 7, "date_done": "2020-01-02T03:04:05+00:00", "task_id": "a"}
        group = Record("celery-taskset-meta-g", "GROUP", b'{"result": [["g", null], []]}')
        transfer.load_records([Record("a", "SUCCESS", json.dumps(fields).encode(), _DAY_S), group])
        task, saved = sorted(transfer.records(), key=lambda record: record.id)
        assert (task.id, task.state) == ("a", "SUCCESS")
        assert task.expires_s == pytest.approx(_DAY_S, abs=600)
        assert json.loads(task.payload).items() >= fields.items()
        assert (saved.id, saved.payload, saved.expires_s) == (group.id, group.payload, None)

    def test_a_transfer_lists_open_failed_and_complete_chords(self) -> None:
        transfer = self.transfer
        chords = self.backend.chords
        assert chords is not None
        chords.register_chords([ChordHeader(name, 2, b"saved", _DAY_S) for name in ("open", "failed", "done")])
        chords.add_header_task("open", "added", _DAY_S)
        parts = {
            "open": [HeaderResult("open", "added", None, b"1"), HeaderResult("open", "b:c", 1, b"2")],
            "failed": [
                HeaderResult("failed", "a", 0, b"1", is_failure=True, keep_s=_DAY_S),
                HeaderResult("failed", "b", 1, b"2"),
            ],
            "done": [HeaderResult("done", "b", 1, b"1"), HeaderResult("done", "a", 0, b"2")],
        }
        for first, second in parts.values():
            chords.add_result(first)
            chords.add_result(second)
        found = {chord.header.group_id: chord for chord in transfer.chords()}
        assert {name: chord.completed_by for name, chord in found.items()} == {"open": None, "failed": "b", "done": "a"}
        assert {(chord.header.size, chord.header.saved) for chord in found.values()} == {(2, b"saved")}
        assert list(found["open"].added_ids) == ["added"]
        for name in ("open", "failed"):
            assert set(found[name].results) == set(parts[name])
            assert found[name].header.expires_s == pytest.approx(_DAY_S, abs=600)
        assert {part.index: part.entry for part in found["done"].results} == {0: b"2", 1: b"1"}

"""The file of --statedb."""

from __future__ import annotations

from pathlib import Path

import pytest

from celeriac.exceptions import ImproperlyConfigured
from celeriac.worker.control.state_file import StateFile


def test_the_latest_ids_are_kept_and_a_torn_line_is_skipped(tmp_path: Path):
    name, path = str(tmp_path / "state"), tmp_path / "state.jsonl"
    state = StateFile(name, 3)
    for number in range(20):
        state.add([f"id{number}"])
        assert len(path.read_text().splitlines()) <= 6
    path.write_text(path.read_text() + '"torn')
    StateFile(name, 3).add(["last"])
    assert StateFile(name, 3).ids == ["id18", "id19", "last"]


def test_a_file_that_cannot_be_written_is_refused(tmp_path: Path):
    with pytest.raises(ImproperlyConfigured, match="--statedb"):
        StateFile(str(tmp_path / "missing" / "state"), 3)

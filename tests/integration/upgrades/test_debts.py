"""A worker finds the debts that an earlier format has left, without any command."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from celeriac._features.durable.journals.index import scan_debts
from integration.upgrades import dumps
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

TASK_ID = "cancelled job"
"""It has failed with the error of a member, which owes an undo."""


@pytest.mark.parametrize("number", [1, 2, 3])
def test_a_task_that_has_failed_in_an_earlier_format_is_listed_without_its_kept_failure(tmp_path, number):
    folder = Path(__file__).with_name(f"format-{number}")
    url = f"sqlite:///{tmp_path}/store.sqlite3"
    dumps.load_sqlite(url, (folder / "sqlite.sql").read_text())

    with closing(Site(tmp_path, folder / "stored_shop.py", url)) as site:
        operations = site.app.operations
        assert operations.failures.deleting(TASK_ID).run().count == 1
        site.start_worker("-c", "1", "-Q", "empty")
        eventually(lambda: TASK_ID in {entry.task_id for entry in scan_debts(site.app, None, 99)}, WAIT_S)

        (row,) = [row for row in operations.workflows.list().workflows if row.id == TASK_ID]
        assert (row.state, row.can_retry) == ("FAILURE", True)
        assert "Error" in row.error.text

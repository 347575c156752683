"""`Task.replace` ends a task by an exception, so the manual puts it after the block of a transaction."""

import sqlite3
from contextlib import closing

import pytest

from celeriac.testing import Sandbox


@pytest.mark.parametrize(("place", "saved"), [("after", [(1,)]), ("inside", [])])
def test_replace_keeps_the_writes_of_a_block_that_has_ended_and_rolls_back_an_open_one(app, tmp_path, place, saved):
    def connect():
        return closing(sqlite3.connect(tmp_path / "pages.db"))

    @app.task(name="finish")
    def finish():
        return "done"

    @app.task(name="import_page", bind=True)
    def import_page(self):
        with connect() as connection, connection:
            connection.execute("INSERT INTO pages VALUES (1)")
            if place == "inside":
                return self.replace(finish.s())
        return self.replace(finish.s())

    with connect() as connection:
        connection.execute("CREATE TABLE pages (number)")
        with Sandbox(app):
            assert import_page.delay().get() == "done"
        assert connection.execute("SELECT * FROM pages").fetchall() == saved

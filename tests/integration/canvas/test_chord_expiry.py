"""The header results of a completed chord leave the store when results expire, even if no other chord follows."""

import sqlite3
from contextlib import closing

import pytest

from celeriac._core.model.message import Record
from celeriac._core.model.workflows.chords import ChordHeader, CompletedHeader, HeaderResult
from celeriac.adapters.sql.backend import SqlBackend
from celeriac.adapters.sqlite.backend import SqliteBackend
from celeriac.adapters.sqlite.broker import SqliteBroker
from support.brokers import opened
from support.waiting import eventually

pytestmark = pytest.mark.slow

LAST = HeaderResult("g", "t", 0, b"result", 0.001)


def rows(path, table):
    with closing(sqlite3.connect(path)) as conn:
        return conn.execute(f"select * from {table}").fetchall()


def test_a_sweep_deletes_them_on_sqlite(tmp_path):
    url = f"sqlite:///{tmp_path}/q.db"
    with opened(SqliteBackend(url, {})) as store, opened(SqliteBroker(url, {})) as broker:
        store.chords.register_chords([ChordHeader("g", 1)])
        store.chords.add_result(LAST)
        eventually(lambda: broker.sweep() == 0 and not rows(tmp_path / "q.db", "chord_part"))
        assert store.chords.add_result(LAST) == CompletedHeader(())


def test_they_are_deleted_with_the_expired_results_of_a_sql_database(tmp_path):
    url = f"db+sqlite:///{tmp_path}/r.db"

    def are_deleted():
        with opened(SqlBackend(url, {"result_expires_s": 1.0})) as other:
            other.write([Record("other", "SUCCESS", b'{"status": "SUCCESS", "result": 1}')])
        return not rows(tmp_path / "r.db", "celeriac_chord_part")

    with opened(SqlBackend(url, {})) as store:
        store.chords.register_chords([ChordHeader("g", 1)])
        store.chords.add_result(LAST)
        eventually(are_deleted)
        assert store.chords.add_result(LAST) == CompletedHeader(())

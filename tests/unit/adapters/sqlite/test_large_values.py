"""A large value in the state store does not make the searches for other keys slow.

SQLite stores a table without rowids as one index of whole rows. To compare a key with a row that is larger than a page,
it reads all of that row (seen with 3.40.1; https://www.sqlite.org/withoutrowid.html advises against large rows). While
a durable task waited for 10,000 members, each read of a neighbouring key therefore took 9 ms instead of 4 microseconds.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing

from celeriac import Celeriac


def test_keys_are_searched_in_an_index_that_has_no_values(tmp_path):
    with Celeriac("shop", broker=f"sqlite:///{tmp_path}/q.db", set_as_current=False) as app:
        app._celeriac.state_store.open("a test").set("key", b"value", None)

    with closing(sqlite3.connect(tmp_path / "q.db")) as connection:
        query = "select xinfo.name from pragma_index_list('kv') as list, pragma_index_xinfo(list.name) as xinfo"
        indexed_columns = {name for (name,) in connection.execute(query)}

    assert "key" in indexed_columns
    assert "value" not in indexed_columns

"""The import of Celery's state file. tests/shim/test_revocations.py reads one that Celery has written."""

from __future__ import annotations

import pickle
import uuid
import zlib
from fractions import Fraction

import pytest

from celeriac.exceptions import ImproperlyConfigured
from celeriac.worker.control.celery_state import import_revoked


def entry_of(items, protocol=4):
    return pickle.dumps(zlib.compress(pickle.dumps(items, protocol)), protocol)


def save(path, entry, module="dbm.dumb"):
    with pytest.importorskip(module, exc_type=ImportError).open(str(path), "c") as database:
        database[b"zrevoked"] = entry


def imported(path, *, is_stored=True):
    ids = []
    import_revoked(str(path), lambda new_ids: ids.extend(new_ids) or is_stored)
    return ids


@pytest.mark.parametrize("module", ["dbm.dumb", "dbm.gnu", "dbm.ndbm", "dbm.sqlite3"])
def test_each_version_of_the_file_is_imported_until_it_was_stored(tmp_path, module):
    path = tmp_path / "state"
    assert imported(path) == []
    save(path, entry_of(["a"]), module)
    assert [imported(path, is_stored=False), imported(path), imported(path)] == [["a"], ["a"], []]
    task_id = uuid.uuid4()
    save(path, entry_of([task_id], protocol=2), module)
    assert imported(path) == [str(task_id)]


@pytest.mark.parametrize(
    ("entry", "cause"),
    [
        (pickle.dumps(Fraction(1, 2)), "fractions.Fraction"),
        (entry_of([Fraction(1, 2)]), "fractions.Fraction"),
        (entry_of(["a"])[:-5], "move it away"),
    ],
    ids=["outer class", "inner class", "truncated"],
)
def test_other_classes_and_damage_are_refused(tmp_path, entry, cause):
    save(tmp_path / "state", entry)
    with pytest.raises(ImproperlyConfigured, match=f"--statedb.*{cause}"):
        imported(tmp_path / "state")

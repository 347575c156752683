"""Programs that query the SQL result tables through `celery.backends.database`, as Airflow does."""

import subprocess

import pytest

from shim.conftest import PYTHON

pytestmark = pytest.mark.slow

PROGRAM = """
from celery import Celery
from celery.backends.database import DatabaseBackend, Task, retry, session_cleanup
from celery.backends.database.session import ResultModelBase
from sqlalchemy import select

assert set(ResultModelBase.metadata.tables) == {"celery_taskmeta", "celery_tasksetmeta"}
assert not isinstance(Celery(broker="memory://").backend, DatabaseBackend)

@retry
def states(backend, ids, **kwargs):
    model, session = backend.task_cls, backend.ResultSession()
    with session_cleanup(session):
        rows = session.scalars(select(model).where(model.task_id.in_(ids))).all()
    return {meta["task_id"]: meta["status"] for meta in (backend.meta_from_decoded(row.to_dict()) for row in rows)}

for names in (None, {"task": "outcomes"}):
    app = Celery(broker="memory://", backend="db+sqlite:///results.db")
    app.conf.database_table_names = names
    assert isinstance(app.backend, DatabaseBackend)
    assert (app.backend.task_cls is Task) == (names is None)
    app.backend.mark_as_done("a", 1)
    app.backend.mark_as_failure("b", ValueError())
    assert states(app.backend, ["a", "b", "c"]) == {"a": "SUCCESS", "b": "FAILURE"}
"""


def test_the_states_of_many_tasks_can_be_read_with_one_query(tmp_path):
    done = subprocess.run([PYTHON, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr

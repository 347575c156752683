"""A test worker has the pool that it is given."""

import pytest

from celeriac._core.system.processes import FORK_IS_SAFE
from support.processes import run_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not FORK_IS_SAFE, reason="a test worker forks only where that is safe"),
]

TESTS = """
import os, sys, pytest
from celeriac import bootsteps, chord, shared_task
from celeriac.exceptions import WorkerLostError
from celeriac.testing import start_worker

POOL = {pool!r}

@pytest.fixture
def celery_config():
    return dict(broker_url="sqlite:///test.db")

@pytest.fixture
def celery_worker_pool():
    return POOL

@shared_task
def place():
    return os.getpid(), "gevent" in sys.modules and bool(sys.modules["gevent"].getcurrent().parent)

@shared_task(acks_late=False)
def crash():
    os._exit(1)

def test_pool(celery_app, celery_worker):
    pid, is_greenlet = place.delay().get(timeout=30)
    assert pid != os.getpid() and is_greenlet == (POOL == "gevent")
    with pytest.raises(WorkerLostError):
        crash.delay().get(timeout=30)
    count = celery_app.task(name="count")(lambda values: len(values))
    celery_worker.reload()
    assert chord([place.s(), place.s()])(count.s()).get(timeout=30) == 2

def test_failed_start(celery_app):
    class Broken(bootsteps.StartStopStep):
        def start(self, worker):
            raise ValueError

    celery_app.steps["worker"].add(Broken)
    with pytest.raises(RuntimeError, match="did not start"), start_worker(celery_app, pool=POOL):
        pass

def test_no_process_is_left():
    with pytest.raises(ChildProcessError):
        os.waitpid(-1, os.WNOHANG)
"""


@pytest.mark.parametrize("pool", ["prefork", pytest.param("gevent", marks=pytest.mark.proof)])
def test_tasks_run_in_the_processes_of_the_pool(tmp_path, pool):
    if pool == "gevent":
        pytest.importorskip("gevent")
    (tmp_path / "test_it.py").write_text(TESTS.format(pool=pool))
    done = run_python(["-m", "pytest", "-q", "-p", "no:cacheprovider"], cwd=tmp_path)
    assert "3 passed" in done.stdout, done.stdout + done.stderr

"""Loading new code into a running worker: ``--autoreload`` and `pool_restart`."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from celeriac import Celeriac
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

APP = """
import time
from pathlib import Path
from celeriac import Celeriac
from parts import answers

app = Celeriac("changing")

@app.task
def answer(wait=False):
    with open("runs", "a") as file:
        file.write("run\\n")
    while wait and not Path("go").exists():
        time.sleep(0.02)
    return answers.ANSWER
"""


@contextmanager
def changing(folder: Path, *options: str) -> Iterator[tuple[Celeriac, Worker, Path]]:
    (folder / "changing.py").write_text(APP)
    (folder / "parts").mkdir()
    source = folder / "parts" / "answers.py"
    source.write_text("ANSWER = 1")
    worker = Worker(folder, "-c", "1", *options, app="changing", new_interpreter=True)
    app = Celeriac("client", broker=f"sqlite:///{folder}/celeriac.db", set_as_current=False)
    try:
        yield app, worker.ready(), source
    finally:
        worker.kill_all()
        app.close()


@pytest.mark.never_rerun
@pytest.mark.skipif(importlib.util.find_spec("watchfiles") is None, reason="watchfiles is not installed")
@pytest.mark.parametrize(
    "pool", ["prefork", *(pytest.param(name, marks=pytest.mark.proof) for name in ("solo", "gevent", "eventlet"))]
)
def test_autoreload_lets_running_tasks_finish_and_survives_broken_code(tmp_path, pool):
    with changing(tmp_path, "--autoreload", "-P", pool) as (app, worker, source):
        running = app.send_task("changing.answer", (True,))
        eventually(lambda: lines(tmp_path / "runs"))
        source.write_text("ANSWER = 2")
        eventually(lambda: "warm shutdown" in worker.output().lower())
        waiting = app.send_task("changing.answer")
        (tmp_path / "go").touch()
        assert (running.get(WAIT_S), waiting.get(WAIT_S)) == (1, 2)
        assert len(lines(tmp_path / "runs")) == 2

        source.write_text("ANSWER = (")
        eventually(lambda: "because of a syntax error" in worker.output())
        assert app.send_task("changing.answer").get(WAIT_S) == 2

        source.write_text("ANSWER = undefined")
        eventually(lambda: "until a source file changes again" in worker.output())
        assert "NameError" in worker.output()
        waiting = app.send_task("changing.answer")
        source.write_text("ANSWER = 3")
        assert waiting.get(WAIT_S) == 3
        assert worker.stop() == 0


def test_pool_restart_loads_changed_code_and_new_modules(tmp_path):
    with changing(tmp_path, "--", "worker_pool_restarts=true") as (app, worker, source):

        def restart(**arguments):
            (reply,) = app.control.broadcast("pool_restart", arguments, reply=True, timeout=WAIT_S, limit=1)
            return next(iter(reply.values()))

        source.write_text("ANSWER = (")
        assert "syntax error" in restart()["error"]
        source.write_text("ANSWER = 2")
        (tmp_path / "more.py").write_text("from changing import app\n@app.task\ndef added(): return 'added'")
        assert restart(modules=["more", "missing"], reload=True) == {"ok": "reload started"}
        eventually(lambda: worker.output().count(" ready.") == 2)
        assert app.send_task("changing.answer").get(WAIT_S) == 2
        assert app.send_task("more.added").get(WAIT_S) == "added"
        assert "the module missing cannot be imported" in worker.output()

"""An idle worker polls rarely, until it has found a message whose sender could not wake it."""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from celeriac._core.model.message import Message
from celeriac.adapters.sqlite import bus
from celeriac.adapters.sqlite.broker import SqliteBroker
from celeriac.adapters.sqlite.channels import POLL_INTERVAL_S
from support.processes import run_python
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = [pytest.mark.slow, pytest.mark.posix("another runtime directory stands for another user")]

STRANGER = """
import sys
from celeriac import Celeriac

app = Celeriac("stranger", broker=sys.argv[1])
"""


def run_as_stranger(url: str, folder: Path, code: str) -> str:
    """Run code in a process with its own runtime directory, whose wakeups therefore reach nobody."""
    with tempfile.TemporaryDirectory(dir="/tmp") as short:  # a long path would not be used
        done = run_python(["-c", STRANGER + code, url], cwd=folder, env={"XDG_RUNTIME_DIR": short})
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path / 'polls.db'}"


@pytest.fixture
def idle(url: str) -> Iterator[SqliteBroker]:
    with closing(SqliteBroker(url, {})) as broker:
        broker.open()
        broker.wakeups.listen(["q"])
        broker.wakeups.has_changed()
        assert not broker.take(["q"], 1, 0)
        yield broker


def test_a_task_that_was_announced_leaves_the_polls_rare(idle: SqliteBroker) -> None:
    idle.publish([Message(id="a", task="t", queue="q", headers=b"{}", body=b"[]")])
    assert idle.wakeups.drain_wakeups()
    assert idle.take(["q"], 1, 0)
    assert idle.wakeups.idle_s() == 0.5


def test_only_an_unannounced_task_of_its_own_queues_makes_a_node_poll_often(
    idle: SqliteBroker, url: str, tmp_path: Path
) -> None:
    for queue, interval_s in (("other", 0.5), ("q", POLL_INTERVAL_S)):
        run_as_stranger(url, tmp_path, f"app.send_task('t', queue={queue!r})")
        assert not idle.wakeups.drain_wakeups()
        assert idle.wakeups.has_changed()

        idle.take(["q"], 1, 0)
        assert idle.wakeups.idle_s() == interval_s


def test_an_unannounced_broadcast_makes_a_node_poll_often(idle: SqliteBroker, url: str, tmp_path: Path) -> None:
    code = "broker = app._celeriac.make_broker(); broker.open(); broker.bus.publish_topic('news', b'1')"
    sender = threading.Timer(0.1, run_as_stranger, (url, tmp_path, code))

    with closing(idle.bus.subscribe(["news"])) as subscription:
        sender.start()
        assert subscription.receive(WAIT_S) == [("news", b"1")]
    sender.join()
    assert idle.wakeups.idle_s() == POLL_INTERVAL_S


def test_a_worker_that_polls_rarely_answers_the_first_inspect_of_a_stranger(url: str, tmp_path: Path) -> None:
    worker = Worker(tmp_path, "-c", "1", "-n", "w@here", program=("-m", "celeriac", "-b", url))
    try:
        worker.ready()
        rare_at = time.monotonic() + bus._NEW_FOR_S
        eventually(lambda: time.monotonic() > rare_at)
        assert run_as_stranger(url, tmp_path, "print(*app.control.inspect().ping())") == "w@here\n"
    finally:
        worker.kill_all()

"""The task signals of a test worker's node reach the test, whichever pool it has."""

import os

import pytest

from celeriac import Celeriac, signals
from celeriac.bootsteps import StartStopStep
from celeriac.testing import start_worker
from support.processes import run_python
from support.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.not_macos("a test worker is not forked there")]


@pytest.fixture
def app(tmp_path):
    with Celeriac(broker=f"sqlite:///{tmp_path}/store.db", set_as_current=False) as made:
        made.task(name="pid")(lambda *_: os.getpid())
        yield made


@pytest.fixture
def connect(request):
    def connect(signal, receiver):
        signal.connect(receiver, weak=False)
        request.addfinalizer(lambda: signal.disconnect(receiver))

    return connect


@pytest.mark.parametrize("pool", ["solo", "prefork"])
def test_receivers_that_are_connected_to_a_running_worker_are_called_in_the_test(app, connect, pool):
    seen = []
    with start_worker(app, pool=pool, perform_ping_check=False) as worker:
        worker.reload()
        connect(signals.task_received, lambda request, **_: seen.append(request.args[0]))
        connect(signals.task_revoked, lambda sender, expired, **_: seen.append((sender.name, expired)))
        connect(signals.task_unknown, lambda name, **_: seen.append(name))
        connect(signals.task_rejected, lambda message, **_: seen.append(message.payload))
        pid = app.send_task("pid", ["tea"]).get(timeout=WAIT_S)
        assert seen == ["tea"]
        assert (pid == os.getpid()) == (pool == "solo")
        app.send_task("pid", expires=-1)
        app.send_task("unknown")
        with app.producer_or_acquire() as producer:
            producer.publish("plain", "celery")
        eventually(lambda: len(seen) == 4)
    assert set(seen) == {"tea", ("pid", True), "unknown", "plain"}


def test_a_receiver_is_called_only_in_the_process_that_connected_it(app, connect, tmp_path):
    calls = tmp_path / "calls"
    test_pid = os.getpid()

    def note(owner):
        with calls.open("a") as file:
            file.write(f"{owner} {os.getpid() == test_pid}\n")

    class Listener(StartStopStep):
        def start(self, parent):
            connect(signals.task_received, lambda **_: note("step"))

    app.steps["consumer"].add(Listener)
    connect(signals.task_received, lambda **_: note("test"))
    with start_worker(app, pool="prefork", ping_task_timeout=WAIT_S):
        eventually(lambda: "step" in calls.read_text())
    assert sorted(calls.read_text().splitlines()) == ["step False", "test True"]


PATCHED_TEST = """
from gevent import monkey
monkey.patch_all()
from celeriac import Celeriac, signals
from celeriac.testing import start_worker

app = Celeriac(broker="sqlite:///store.db")
task = app.task(name="ignore")(lambda text: None)
sizes = []
signals.task_received.connect(lambda request, **_: sizes.append(len(request.args[0])), weak=False)
with start_worker(app, pool="gevent", perform_ping_check=False):
    task.delay("x" * 900_000).get(60)
    assert sizes == [900_000]
"""


@pytest.mark.proof
def test_a_large_message_reaches_a_test_that_gevent_has_patched(tmp_path):
    pytest.importorskip("gevent")
    done = run_python(["-c", PATCHED_TEST], cwd=tmp_path, new_interpreter=True)
    assert done.returncode == 0, done.stderr

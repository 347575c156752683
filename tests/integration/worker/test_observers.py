"""What the observers of a running node are told, and in which order."""

from __future__ import annotations

import time
from collections import defaultdict
from itertools import chain

import pytest

from celeriac import Celeriac
from celeriac.exceptions import Reject
from celeriac.signals import task_received
from celeriac.testing import start_worker
from celeriac.worker.node import build
from celeriac.worker.observers.base import NodeObserver
from support.waiting import eventually

pytestmark = pytest.mark.slow


class Recorder(NodeObserver):
    def __init__(self):
        self.node = []
        self.tasks = defaultdict(list)
        self.summaries = {}

    def on_node_start(self):
        self.node.append("start")

    def on_node_stopping(self, signal_name, request, is_cold):
        self.node.append(f"stopping {signal_name} {'cold' if is_cold else 'warm'}")

    def on_node_stop(self):
        self.node.append("stop")

    def close(self):
        self.node.append("close")

    def on_received(self, delivery, head):
        self.tasks[head.id].append("received")

    def on_started(self, job, pid, at):
        self.tasks[job.head.id].append("started")

    def on_interrupting(self, job, interrupt):
        self.tasks[job.head.id].append(f"interrupting {interrupt.how}")

    def on_interrupted(self, job, done):
        self.tasks[job.head.id].append("interrupted")

    def on_finished(self, job, done):
        self.tasks[job.head.id].append(f"finished {done.state}")
        self.summaries[job.head.id] = done.summary.text

    def on_ended(self, head, delivery, final):
        self.tasks[head.id].append(f"ended {final.error}")

    def on_settled(self, item, delivery):
        self.tasks[delivery.message.id].append(f"settled {type(item.verdict).__name__}")


@pytest.fixture
def recorder(monkeypatch):
    recorder, built_in = Recorder(), build.make_observers
    monkeypatch.setattr(build, "make_observers", lambda *arguments: chain(built_in(*arguments), [recorder]))
    return recorder


@pytest.fixture
def app(tmp_path):
    with Celeriac("observed", broker=f"sqlite:///{tmp_path}/queue.db", set_as_current=False) as app:

        @app.task(name="act", bind=True, shared=False)
        def act(self, how):
            if how == "raise":
                raise KeyError(how)
            if how == "retry" and not self.request.retries:
                raise self.retry(countdown=0)
            if how == "reject":
                raise Reject("no", requeue=False)
            while how == "spin":
                time.sleep(0.01)
            return how

        yield app


RUN = ["received", "started"]


@pytest.mark.parametrize(
    ("how", "options", "expected"),
    [
        ("return", {}, [*RUN, "finished SUCCESS", "settled Ack"]),
        ("raise", {}, [*RUN, "finished FAILURE", "settled Bury"]),
        ("retry", {}, [*RUN, "finished RETRY", "settled Ack", *RUN, "finished SUCCESS", "settled Ack"]),
        ("reject", {}, [*RUN, "finished FAILURE", "settled Bury"]),
        ("spin", {"soft_time_limit": 0.1}, [*RUN, "interrupting soft", "finished FAILURE", "settled Bury"]),
        (
            "spin",
            {"time_limit": 0.1},
            [*RUN, "interrupting hard", "interrupted", "ended TimeLimitExceeded", "settled Bury"],
        ),
        ("return", {"expires": -1}, ["received", "ended TaskRevokedError", "settled Ack"]),
    ],
)
def test_an_observer_is_notified_of_each_run_and_of_one_outcome(app, recorder, how, options, expected):
    with start_worker(app, perform_ping_check=False):
        told = recorder.tasks[app.send_task("act", (how,), **options).id]
        eventually(lambda: len(told) >= len(expected))
    assert told == expected
    assert recorder.node == ["start", "stopping SIGTERM warm", "stop", "close"]


def test_an_observer_can_begin_to_watch_while_the_node_runs(app, recorder):
    recorder.watches_tasks = False
    with start_worker(app, perform_ping_check=False):
        app.send_task("act", ("first",)).get(timeout=30)
        recorder.watches_tasks = True
        second = app.send_task("act", ("second",))
        second.get(timeout=30)
    assert recorder.summaries == {second.id: "'second'"}


def test_a_receiver_that_is_connected_while_the_node_runs_is_called(app):
    seen = []

    def receiver(request, **_):
        seen.append(request.id)

    with start_worker(app):
        task_received.connect(receiver)
        try:
            result = app.send_task("act", ("return",))
            result.get(timeout=30)
        finally:
            task_received.disconnect(receiver)
    assert seen == [result.id]


def test_an_observer_that_raises_is_logged_and_costs_no_task(app, recorder, caplog):
    recorder.summaries = None
    with start_worker(app, perform_ping_check=False):
        results = [app.send_task("act", (how,)) for how in ("one", "two")]
        assert [result.get(timeout=30) for result in results] == ["one", "two"]
    assert [record.message for record in caplog.records if record.exc_info] == ["Recorder.on_finished failed"]

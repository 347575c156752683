"""A delayed task reaches its worker up to a second early. That time is no wait for a slot."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

import pytest

from celeriac import Celeriac
from support.servers.rabbit import Vhost
from support.servers.vhosts import declare_delays
from support.waiting import eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow

CALLS = 60
JOBS = """
from celeriac import Celeriac

app = Celeriac("jobs", broker={url!r}, backend={backend!r})


@app.task(bind=True)
def note(self):
    with open("attempts", "a") as file:
        print(self.request.attempt, file=file)
"""


@pytest.mark.proof
@pytest.mark.alone
@pytest.mark.delays
def test_two_idle_workers_do_not_mark_countdowns_on_a_classic_queue_as_repeats(
    rabbit_vhost: Vhost, redis_url: str, tmp_path: Path
) -> None:
    """A classic queue marks each task that a worker returns, so none may be returned without a real wait."""
    declare_delays(rabbit_vhost)
    (tmp_path / "jobs.py").write_text(JOBS.format(url=rabbit_vhost.url(), backend=redis_url))
    with ExitStack() as stack:
        for name in "ab":
            worker = Worker(tmp_path, "-c", "2", "-n", name)
            stack.callback(worker.kill_all)
            worker.ready()
        app = stack.enter_context(Celeriac(broker=rabbit_vhost.url(), backend=redis_url, set_as_current=False))
        for number in range(CALLS):
            app.send_task("jobs.note", countdown=1 + number % 3)
        eventually(lambda: len(lines(tmp_path / "attempts")) == CALLS, 30)
    assert lines(tmp_path / "attempts") == ["1"] * CALLS

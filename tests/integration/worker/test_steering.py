"""Steps, commands and signal receivers change the prefetch and the rate limits of a running worker."""

import pytest

from support.projects import SampleProject
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow

JOBS = """
import os, time
from celeriac import Celeriac, signals
from celeriac.worker.control import control_command

app = Celeriac("jobs")

@app.task
def block():
    while not os.path.exists("go"):
        time.sleep(0.02)

@app.task
def limited():
    pass

@signals.worker_ready.connect
def steer(sender, **_):
    sender.qos.decrement_eventually(2)
    limited.rate_limit = "1/h"
    sender.reset_rate_limits()

@control_command()
def prefetch(state, method, n):
    getattr(state.consumer.qos, method)(n)
    return state.consumer.qos.update()

@control_command()
def limit(state, rate):
    limited.rate_limit = rate
    state.consumer.reset_rate_limits()
"""


@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_user_code_changes_the_prefetch_and_a_rate_limit(tmp_path, pool):
    source = tmp_path / "source"
    source.mkdir()
    (source / "jobs.py").write_text(JOBS)
    with SampleProject(source, tmp_path / "site") as site:
        app = site.app

        def ask(command, **arguments):
            replies = site.wait_for(lambda: app.control.ask(command, arguments, timeout=WAIT_S).replies)
            return replies[0].answer

        site.start_worker("jobs", "-P", pool)
        site.call("jobs.limited")
        held_back = app.send_task("jobs.limited")
        blocked = [app.send_task("jobs.block") for _ in range(8)]
        site.wait_for(lambda: ask("active") and len(ask("reserved")) == 1)
        assert ask("prefetch", method="increment_eventually", n=3) == 5
        site.wait_for(lambda: len(ask("reserved")) == 4)
        assert "use an integer" in ask("prefetch", method="set", n="many")["error"]
        assert ask("prefetch", method="set", n=0) == 4
        (site.folder / "go").touch()
        site.wait_for(lambda: all(result.successful() for result in blocked))

        assert held_back.state == "PENDING"
        assert "jobs.limited.rate_limit" in ask("limit", rate="often")["error"]
        ask("limit", rate=None)
        site.wait_for(held_back.successful)

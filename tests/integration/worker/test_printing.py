"""What a task prints reaches the log by the end of its run."""

import pytest

from support.projects import SampleProject

pytestmark = pytest.mark.slow

JOBS = """
import asyncio, sys, time
from celeriac import Celeriac

app = Celeriac("jobs")

@app.task
def plain(text, steps):
    sys.stdout.encoding = "ascii"
    print(text.upper(), end="")
    for _ in range(steps):
        time.sleep(0.1)

@app.task
async def coroutine(text, steps):
    print(text.upper(), end="", file=sys.stderr)
    await asyncio.sleep(0.1 * steps)
"""


@pytest.mark.parametrize("pools", ["prefork", "threads,asyncio"])
def test_an_unfinished_line_is_logged_after_a_return_and_after_a_time_limit(tmp_path, pools):
    source = tmp_path / "source"
    source.mkdir()
    (source / "jobs.py").write_text(JOBS)
    with SampleProject(source, tmp_path / "site") as site:
        site.start_worker("jobs", "-P", pools)
        for task in "plain", "coroutine":
            assert site.call(f"jobs.{task}", f"{task} returns", 0) is None
            assert f"{task} returns".upper() in site.log("worker")
            site.call(f"jobs.{task}", f"{task} stalls", 10_000, time_limit=1)
            assert f"{task} stalls".upper() in site.log("worker")

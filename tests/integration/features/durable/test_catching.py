"""A body that catches everything, on a real worker and with a real time limit."""

import shutil
import sys
from contextlib import closing

import pytest

from support import catching
from support.paths import APPS
from support.waiting import WAIT_S
from support.workers import Site

pytestmark = pytest.mark.slow


def test_the_soft_limit_of_a_step_can_be_caught_but_not_its_retry(tmp_path):
    ways = ["under_except", "under_finally", "in_gather", "on_thread"]
    if sys.version_info >= (3, 11):
        ways.append("in_task_group")
    shutil.copy(catching.__file__, tmp_path)
    with closing(Site(tmp_path, APPS / "catching_jobs.py")) as site:
        site.start_worker("-P", "asyncio")
        notes = {way: site.send("agent", way).get(WAIT_S) for way in ways}
    assert notes == {way: ["sent", "SoftTimeLimitExceeded"] for way in ways}

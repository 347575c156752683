"""A backlog of large calls does not fill a node, even if short calls before it have raised the prefetch."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path

import pytest

from support.waiting import eventually
from support.workers import APPS, Site, require_proc

pytestmark = [pytest.mark.slow, pytest.mark.clean_store]

LARGE_COUNT = 250


def peak_mb(pid):
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


@pytest.mark.parametrize(
    "store", ["sqlite", *(pytest.param(name, marks=pytest.mark.proof) for name in ("redis", "postgres", "rabbit"))]
)
def test_a_node_of_two_slots_stays_under_150_mb(store, request, tmp_path):
    require_proc()
    url = "" if store == "sqlite" else request.getfixturevalue(f"{store}_url")
    # RabbitMQ pushes a whole prefetch window whatever its size, so there the large calls come first.
    short_count = 0 if store == "rabbit" else 2000
    document = os.urandom(500_000).hex()

    with closing(Site(tmp_path, APPS / "large_jobs.py", url)) as site:
        for text in [""] * short_count + [document] * LARGE_COUNT:
            site.send("store", text, ignore_result=True)
        worker = site.start_worker("-c", "2", "--loglevel", "WARNING", is_awaited=False)

        eventually(lambda: len(site.lines("stored")) >= LARGE_COUNT, 60)
        assert peak_mb(worker.node) < 150

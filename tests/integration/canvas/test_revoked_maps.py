"""Revoking a map reaches the calls that have replaced it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from support.apps.map_jobs import make_app
from support.large_stores import STORES
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sqlite", "redis", "rabbitmq", pytest.param("postgres", marks=pytest.mark.proof)])
def site(request, tmp_path) -> Iterator[Site]:
    is_rabbitmq = request.param == "rabbitmq"
    with STORES["redis" if is_rabbitmq else request.param](tmp_path) as store:
        broker = request.getfixturevalue("rabbit_url") if is_rabbitmq else store.url
        client = make_app(broker, store.url)
        with closing(Site(tmp_path, APPS / "map_jobs.py", broker, store.url, client=client)) as site:
            yield site


@pytest.mark.one_store
def test_only_the_items_of_a_chunk_that_is_not_revoked_run(site):
    app = site.app
    worker = site.start_worker("-c", "1", "-Q", "celery")
    ours, celerys, spared = app.tasks["charge"].chunks([(number,) for number in range(6)], 2).delay().results
    eventually(lambda: worker.output().count("] ignored") == 3)

    ours.revoke()
    assert app.control.broadcast("revoke", {"task_id": celerys.id}, reply=True, limit=1, timeout=WAIT_S)
    site.start_worker("-c", "1", "-Q", "items", "-n", "later@host")

    assert spared.get(timeout=WAIT_S) == [4, 5]
    for chunk in (ours, celerys):
        eventually(lambda chunk=chunk: app.AsyncResult(chunk.id).state == "REVOKED")
    assert sorted(site.lines("charged")) == ["4", "5"]

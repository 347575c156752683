"""Revoking many durable tasks takes few requests, and reaches each of them."""

from __future__ import annotations

import os
import socket
import sys
from contextlib import closing
from functools import partial

import pytest

from celeriac import group
from celeriac._features.durable.journals.store import StoredJournal, journals_of
from celeriac._features.durable.rules.admission import revoked
from support.databases import new_url
from support.sql_probe import SqlProbe
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

STORES = ["redis", *(pytest.param(name, marks=pytest.mark.proof) for name in ("sqlite", "postgres"))]
COUNT = 120
JOBS = """
from celeriac import Celeriac, durable

app = Celeriac("jobs")

@app.task(durable=True)
def file():
    durable.wait_for("review")

@app.task
def close():
    pass
"""


@pytest.fixture
def site(request, tmp_path):
    kind = request.param
    url = request.getfixturevalue("redis_url") if kind == "redis" else new_url(request, kind, tmp_path)
    (tmp_path / "jobs.py").write_text(JOBS)
    with closing(Site(tmp_path, "jobs", url, url)) as site:
        yield site


def suspended_uploads(site, upload_count, file_count):
    """Return the results of some chords and the ids of their files, which wait. No worker is left running."""
    app = site.app
    uploads = []
    for _ in range(upload_count):
        files = group(app.signature("jobs.file") for _ in range(file_count))
        result = (files | app.signature("jobs.close", immutable=True)).delay()
        uploads.append((result, [member.id for member in result.parent.results]))

    worker = site.start_worker("-c", "1")
    all_ids = [task_id for _, ids in uploads for task_id in ids]
    eventually(lambda: sum(stored.journal.wait is not None for stored in journals_of(app, all_ids)) == len(all_ids))
    worker.stop()
    return uploads


@pytest.fixture
def count_requests(site, monkeypatch):
    """A function that returns a running count: of SQLite's flushes, Redis's round trips or PostgreSQL's transactions."""
    if site.app.conf.broker_url.startswith("postgres"):
        return SqlProbe(site.app._celeriac.state_store.backend("test")).count

    calls = []

    def counted(function):
        def call(*args, **options):
            calls.append(None)
            return function(*args, **options)

        return call

    monkeypatch.setattr(socket.socket, "send", counted(socket.socket.send))
    monkeypatch.setattr(socket.socket, "sendall", counted(socket.socket.sendall))
    monkeypatch.setattr(os, "fdatasync", counted(os.fdatasync))
    return partial(len, calls)


@pytest.mark.skipif(sys.platform != "linux", reason="other systems flush otherwise")
@pytest.mark.parametrize("site", STORES, indirect=True)
def test_journals_are_written_together(site, count_requests):
    (_, listed_ids), (canvas, member_ids) = suspended_uploads(site, 2, COUNT)

    for revoke, ids, revocation in (
        (partial(site.app.control.revoke, listed_ids), listed_ids, "cancel"),
        (partial(canvas.revoke, terminate=True), member_ids, "terminate"),
    ):
        count_before = count_requests()
        revoke()
        assert 0 < count_requests() - count_before < COUNT / 2
        assert [stored.journal.revocation for stored in journals_of(site.app, ids)] == [revocation] * COUNT

    site.start_worker("-c", "1")
    eventually(lambda: {site.app.AsyncResult(task_id).state for task_id in listed_ids + member_ids} == {"REVOKED"})


@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
def test_a_journal_that_another_process_has_changed_keeps_that_change(site):
    ((_, ids),) = suspended_uploads(site, 1, 3)
    read_earlier = [*journals_of(site.app, ids)]
    site.app.control.revoke(ids[1], terminate=True)

    StoredJournal.change_together(read_earlier, partial(revoked, revocation="cancel"))
    assert [stored.journal.revocation for stored in journals_of(site.app, ids)] == ["cancel", "terminate", "cancel"]

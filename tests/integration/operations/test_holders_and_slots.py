"""With a real worker, `why` and the list of limits name the calls that have a permit or the slots."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from celeriac import Celeriac, Limit
from celeriac.console import console_app
from celeriac.result import diagnosis
from celeriac.testing import start_worker
from support.console import serving
from support.deploy import url_of
from support.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_store]

LOCK = Limit("lock", max_concurrency=1, by="tenant")


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def jobs(tmp_path, monkeypatch, request):
    """An app whose tasks run until the test ends, on a worker with two slots. `begin` returns once its call runs."""
    monkeypatch.setattr(diagnosis, "REPLY_TIMEOUT_S", WAIT_S)
    may_end = threading.Event()
    started = []

    def body(tenant):
        started.append(tenant)
        may_end.wait(10 * WAIT_S)

    def begin(task, tenant):
        count = len(started)
        result = task.delay(tenant)
        eventually(lambda: len(started) > count)
        return result

    with ExitStack() as stack:
        app = stack.enter_context(Celeriac("jobs", broker=url_of(request, request.param, tmp_path)))
        tasks = {
            "sync": {"limits": [LOCK]},
            "transfer": {"limits": [LOCK], "durable": True},
            "export": {"fair_by": "tenant"},
            "crawl": {"limits": [Limit("crawlers", max_concurrency=2)]},
        }
        defined = {name: app.task(name=name, shared=False, **options)(body) for name, options in tasks.items()}
        stack.enter_context(start_worker(app, concurrency=2, pool="threads", perform_ping_check=False, hostname="w@x"))
        stack.callback(may_end.set)
        yield SimpleNamespace(app=app, begin=begin, why=lambda result: app.operations.tasks.why(result.id), **defined)


@pytest.mark.parametrize("name", ["sync", "transfer"])
def test_the_running_call_that_has_a_lock_is_named_once(jobs, name):
    holder = jobs.begin(getattr(jobs, name), "acme")
    jobs.begin(jobs.sync, "globex")
    waiting = jobs.sync.delay("acme")

    eventually(lambda: jobs.why(waiting).holder_ids == (holder.id,))
    assert f"'acme' (1 at a time), which is in use by {name}[{holder.id}] on w@x; " in jobs.why(waiting).text
    (listed,) = jobs.app.operations.limits.use("lock", "acme").holders
    assert (listed.task, listed.task_id, listed.worker) == (name, holder.id, "w@x")

    with serving(console_app(jobs.app)) as client:
        assert client.get("/api/task", params={"id": waiting.id}).json()["why"]["holder_ids"] == [holder.id]
        (line,) = client.get("/api/queues/why", params={"key": "tenant=acme"}).json()["reasons"]
        assert (line["task_id"], line["holder_ids"]) == (waiting.id, [holder.id])


def test_a_call_without_a_lane_learns_the_holders_too(jobs):
    holders = [jobs.begin(jobs.crawl, tenant) for tenant in ("acme", "globex")]
    reason = jobs.why(jobs.crawl.delay("initech"))

    assert (reason.kind, set(reason.holder_ids)) == ("limited", {holder.id for holder in holders})


def test_a_call_that_lacks_only_a_slot_learns_that_and_its_place(jobs):
    jobs.begin(jobs.export, "acme")
    jobs.begin(jobs.export, "globex")
    *_, last = [jobs.export.delay("acme") for _ in range(5)]

    reason = jobs.why(last)
    assert reason.kind == "queued"
    assert "; 4 calls are ahead of it in that line. All 2 slots of its workers are busy: " in reason.text
    assert "1 with tenant=acme" in reason.text

    reason = jobs.why(jobs.sync.delay("acme"))
    assert reason.kind == "queued"
    assert "All 2 slots of its workers are busy: " in reason.text


def test_a_call_without_a_slot_learns_which_other_key_has_them(jobs):
    for _ in range(2):
        jobs.begin(jobs.export, "globex")

    assert jobs.why(jobs.export.delay("acme")).text.endswith(
        "All 2 slots of its workers are busy: 2 with tenant=globex"
    )

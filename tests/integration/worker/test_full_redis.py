"""Workers drain a Redis at ``maxmemory``, whichever features its backlog uses."""

from __future__ import annotations

import runpy
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

import pytest

from celeriac import chord
from celeriac.operations.workflows.debts import count_debts
from support.waiting import eventually
from support.workers import APPS, Site

pytestmark = [pytest.mark.slow, pytest.mark.clean_store]

MODULE = APPS / "full_server_jobs.py"


def send_backlog(jobs):
    """Send calls of every task. Return their results by final state, and the notes that they will write."""
    listening = jobs.listener.delay()
    listening.notify("sent", "heard")
    succeeding = [listening, jobs.sleeper.delay(), jobs.caller.delay(), jobs.durable_reporter.delay()]
    notes = ["heard", "slept", *["called"] * 3, "has called", "reported durably"]

    failing = [jobs.debtor.delay(), jobs.fail.s("failed").on_error(jobs.note.si("errback")).delay()]
    failing.append(chord([jobs.fail.s("member failed")], jobs.total.s()).delay())
    revoked = [jobs.undone.delay()]
    notes += ["undone", "failed", "errback", "member failed"]

    succeeding += [chord([jobs.note.s("member") for _ in range(3)], jobs.total.s()).delay(), jobs.replaced.delay()]
    notes += [*["member"] * 3, "chord of 3", *["replacement"] * 2, "chord of 2"]

    succeeding += [jobs.retried.delay(), jobs.batch.delay("item"), jobs.batch.delay("item"), jobs.tracked.delay()]
    notes += ["retried", "item", "item", "STARTED"]

    for name in jobs.OPTIONS:
        first, second = (jobs.app.tasks[f"full_server_jobs.{name}"].delay(name) for _ in range(2))
        (revoked if name == "debounced" else succeeding).append(first)
        succeeding.append(second)
        notes += [name] if name in {"unique", "debounced"} else [name, name]
    return {"SUCCESS": succeeding, "FAILURE": failing, "REVOKED": revoked}, Counter(notes)


def test_a_worker_drains_a_full_server_with_every_feature(make_redis, tmp_path):
    server = make_redis({"appendonly": "yes", "appendfsync": "no", "maxmemory-policy": "noeviction"})
    jobs = SimpleNamespace(**runpy.run_path(str(MODULE), run_name="full_server_jobs"))
    jobs.app.conf.update(broker_url=server.url(), result_backend=server.url())

    with closing(Site(tmp_path, MODULE, server.url(), client=jobs.app)) as site, server.client() as client:
        results, notes = send_backlog(jobs)
        reporting = jobs.reporter.delay()
        notes["reported"] += 1
        # The server stays full, however much the worker frees.
        client.setrange("ballast", 20_000_000, "x")
        client.config_set("maxmemory", 10_000_000)
        site.start_worker("-c", "2")

        eventually(lambda: Counter(site.lines("notes")) >= notes, 30)
        for state, each in results.items():
            eventually(lambda each=each: all(result.ready() for result in each))
            assert [result.state for result in each] == [state] * len(each)
        assert Counter(site.lines("notes")) == notes
        assert [event.value for event in reporting.stream() if event.kind == "value"] == ["value"]
        eventually(lambda: count_debts(jobs.app).by_task)

        assert site.worker.stop() == 0
        refusals = [line for line in site.worker.output().splitlines() if "has reached maxmemory" in line]
        assert all("the task history cannot be written" in line for line in refusals), refusals

"""Bundles with real workers on each store, through kills and an outage of the state store."""

import json
import os
import signal
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from support.campaigns import counts
from support.databases import new_url
from support.paths import APPS
from support.processes import run_python
from support.reruns import never_rerun
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

STORES = ["sqlite", "redis", "postgres", "mariadb", "rabbit"]
SETTINGS = {"worker_lease_s": 2}


def open_site(folder, broker, backend, **settings):
    client = Celeriac("client", broker=broker, backend=backend, set_as_current=False, **settings)
    environment = {"BUNDLE_SETTINGS": json.dumps(SETTINGS | settings)}
    return closing(Site(folder, APPS / "bundle_jobs.py", broker, backend, environment=environment, client=client))


@pytest.fixture
def site(request, store, tmp_path):
    if store in ("postgres", "mariadb"):
        broker = backend = new_url(request, store, tmp_path)
    else:
        backend = request.getfixturevalue("redis_url") if store == "redis" else f"sqlite:///{tmp_path}/celeriac.db"
        broker = request.getfixturevalue("rabbit_url") if store == "rabbit" else backend
    with open_site(tmp_path, broker, backend) as site:
        yield site


def block(site, name="campaign", **options):
    return site.app.bundle(name, on_end=site.app.signature("bundle_jobs.report"), **options)


def final_reports(site):
    """Return the reports, once there is one and the worker has run all that was sent by then."""
    eventually(lambda: site.lines("reports"), 40)
    site.send("add_two", "marker").get(30)
    eventually(lambda: site.app.bundle("marker").state == "ended", 20)
    return [json.loads(line) for line in site.lines("reports")]


@pytest.mark.parametrize("store", STORES)
def test_a_bundle_is_counted_paused_and_cancelled(site):
    with block(site) as bundle:
        for number in range(20):
            site.send("send", number)
        site.send("fail")
        site.send("add_two", "campaign")
        site.send("send", "expired", expires=-1)
    assert (bundle.state, bundle.counts()) == ("closed", counts(waiting=23))

    bundle.pause()
    site.send("send", "no member")
    site.start_worker("-c", "2")
    eventually(lambda: site.lines("sent"))
    assert site.lines("sent") == ['"no member"']

    bundle.resume()
    with never_rerun():
        assert final_reports(site) == [{**counts(succeeded=23, failed=1, cancelled=1), "sent": 23}], site.logs()

    with block(site, "cancelled", keep_open=True) as bundle:
        site.send("hold", "running")
        site.send("send", "delayed", countdown=3600)
    eventually(lambda: site.lines("held"))
    bundle.cancel(wait=False)
    assert bundle.counts() == counts(cancelled=2)
    eventually(lambda: len(site.lines("reports")) == 2)
    site.release("running")
    eventually(lambda: bundle.counts() == counts(succeeded=1, cancelled=1))


@pytest.mark.one_store
@pytest.mark.parametrize("store", STORES)
def test_a_cancelled_bundle_ends_after_its_running_call(site):
    site.start_worker("-c", "2")
    with block(site, keep_open=True) as bundle:
        site.send("hold", "running")
    eventually(lambda: site.lines("held"))
    bundle.pause()
    with bundle:
        site.send("send", "delayed", countdown=2)
    bundle.cancel()

    site.release("running")
    assert final_reports(site) == [{**counts(succeeded=1, cancelled=1), "sent": 0}]


@pytest.mark.parametrize("store", ["redis", "rabbit"])
def test_a_cancelled_bundle_ends_after_the_undos_of_a_call_that_has_failed(site):
    site.start_worker("-c", "2")
    with block(site, keep_open=True) as bundle:
        site.send("book_and_fail")
    eventually(lambda: bundle.counts()["failed"], 30)
    bundle.cancel()

    # A later bundle ends meanwhile, so the worker has run the note of the cancellation.
    eventually(lambda: site.lines("held"), 30)
    with site.app.bundle("later"):
        site.send("fail")
    eventually(lambda: site.app.bundle("later").state == "ended", 20)
    assert site.app.operations.bundles.get("campaign").ended_at is None

    site.release("undo")
    assert final_reports(site) == [{**counts(failed=1), "sent": 1}]


def fill(site, **environment):
    program = ["-c", "import bundle_jobs; bundle_jobs.fill()"]
    return run_python(program, cwd=site.folder, env=os.environ | site.environment | environment).returncode


@pytest.mark.one_store
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(("point", "calls"), [("after reserving", 0), ("after publishing", 3)])
def test_a_killed_sender_leaves_exactly_the_published_calls(site, point, calls):
    assert fill(site, KILL_POINT=point) == -signal.SIGKILL
    site.start_worker("-c", "2")
    bundle = site.app.bundle("campaign")
    eventually(lambda: bundle.counts() == counts(succeeded=calls))

    bundle.close()
    with never_rerun():
        assert final_reports(site) == [{**counts(succeeded=calls), "sent": calls}], site.logs()


@pytest.mark.one_store
@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("point", ["at a fan-out", "after the last count", "after the end of the root"])
def test_on_end_runs_once_after_a_worker_is_killed(site, point):
    assert fill(site) == 0
    site.start_worker("-c", "1", environment={"KILL_POINT": point}, is_awaited=False)

    with never_rerun():
        (report,) = final_reports(site)
        assert (site.folder / "killed").exists()
        assert report.pop("sent") >= 3
        assert report == counts(succeeded=3), site.logs()


@pytest.mark.clean_store("it stops the state store")
@pytest.mark.parametrize("broker", ["sqlite", "rabbit"])
def test_other_outcomes_are_committed_while_the_state_store_is_down(request, tmp_path, make_redis, broker):
    server = make_redis({"appendonly": "yes", "appendfsync": "always"})
    if broker == "rabbit":
        opened = open_site(tmp_path, request.getfixturevalue("rabbit_url"), server.url())
    else:
        url = f"sqlite:///{tmp_path}/celeriac.db"
        opened = open_site(tmp_path, url, url, state_backend=server.url())

    with opened as site:
        site.start_worker("-c", "1")
        with block(site):
            site.send("hold", "member")
        eventually(lambda: site.lines("held"))

        server.stop()
        site.release("member")
        site.send("send_twice")  # its retry is sent by the commit of its first run
        eventually(lambda: site.lines("sent") == ["0", "1"], 30)
        assert not site.lines("reports")

        server.start()
        assert final_reports(site) == [{**counts(succeeded=1), "sent": 2}], site.logs()
        assert site.lines("held") == ['"member"']


@pytest.mark.clean_store("it moves the store")
def test_a_bundle_ends_in_the_store_that_it_was_moved_to(tmp_path, redis_url):
    old_url = f"sqlite:///{tmp_path}/old.db"
    with open_site(tmp_path, old_url, old_url) as old:
        with block(old):
            old.send("send", "moved")
        assert main(["migrate", old_url, redis_url], app=old.app) == 0

    with open_site(tmp_path, redis_url, redis_url) as new:
        assert new.app.bundle("campaign").counts() == counts(waiting=1)
        new.start_worker("-c", "1")
        assert final_reports(new) == [{**counts(succeeded=1), "sent": 1}]


@pytest.mark.parametrize("store", ["sqlite"])
def test_a_call_that_is_lost_with_its_worker_waits_until_the_bundle_is_cancelled(site):
    with block(site) as bundle:
        site.send("hold_at_most_once", "lost")
    site.start_worker("-c", "1")
    eventually(lambda: site.lines("held"))
    site.kill_workers()

    site.start_worker("-c", "1")
    site.send("add_two", "first").get(30)
    assert bundle.counts() == counts(waiting=1)
    bundle.cancel()
    assert [report["cancelled"] for report in final_reports(site)] == [1]


@pytest.mark.parametrize("store", ["postgres"])
def test_the_bundle_waits_for_the_calls_that_an_atomic_task_has_added(site):
    with block(site):
        site.send("add_atomically", "campaign", 3)
    site.start_worker("-c", "1")
    assert final_reports(site) == [{**counts(succeeded=4), "sent": 4}], site.logs()

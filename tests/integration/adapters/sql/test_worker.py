"""A real worker whose broker and result backend are one SQL database."""

import json
import os
import signal
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from celeriac import Celeriac, chord, group
from celeriac._core.model.message import Message
from celeriac.exceptions import BackendRejected, TaskRevokedError
from celeriac.result import GroupResult
from support.databases import clean_url, new_url, variants, working
from support.servers.sql import PostgresServer, sql
from support.waiting import SCALE, WAIT_S, eventually
from support.workers import lines

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=variants("mariadb", "mysql", "pgbouncer", "psycopg2"))
def site(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    url = new_url(request, request.param, folder)
    app = Celeriac("client", broker=url, set_as_current=False)
    with working(folder, url) as worker:
        yield SimpleNamespace(app=app, url=url, worker=worker, folder=folder, s=app.signature)
    app.close()


def test_results_and_failures_come_back(site):
    assert site.app.send_task("add", (2, 3)).get(WAIT_S) == 5
    assert site.app.send_task("second_try").get(WAIT_S) == 1
    failed = site.app.send_task("fail")
    with pytest.raises(ValueError, match="boom"):
        failed.get(WAIT_S)
    assert "sql_jobs.py" in failed.traceback


def test_a_delayed_task_does_not_run_early(site):
    due_at = time.time() + 0.3
    result = site.app.send_task("add", (1, 1), countdown=0.3)
    assert result.get(WAIT_S) == 2
    assert result.date_done.timestamp() >= due_at


@pytest.mark.never_rerun
def test_a_chord_runs_its_body_once_and_leaves_no_message(site):
    flow = chord([site.s("add", (n, n)) for n in range(20)], site.s("total")) | site.s("add", (1,))
    assert flow.apply_async().get(WAIT_S) == 381
    assert len(lines(site.folder / "totals")) == 1
    # The failure of an earlier test is kept in the same table.
    assert sql(site.url, "SELECT count(*) FROM celeriac_message WHERE task <> 'fail'") == [(0,)]


@pytest.mark.never_rerun
def test_a_saved_group_can_be_saved_again_and_restored(site):
    result = group(site.s("add", (n, 1)) for n in range(3)).apply_async()
    result.save()
    result.save()
    assert GroupResult.restore(result.id, app=site.app).get(WAIT_S) == [1, 2, 3]


def test_a_result_of_ten_megabytes_is_stored(site):
    assert len(site.app.send_task("text", (10 << 20,)).get(WAIT_S)) == 10 << 20


def test_remote_control_and_events_work(site):
    assert len(site.app.control.ping(timeout=WAIT_S, limit=1)) == 1
    site.app.control.enable_events(reply=True, timeout=WAIT_S, limit=1)
    seen = []

    def on_event(event):
        seen.append(event["type"])
        if len(seen) == 1:
            site.app.send_task("add", (1, 2))
        receiver.should_stop = "task-succeeded" in seen

    with site.app.connection() as connection:
        receiver = site.app.events.Receiver(connection, handlers={"*": on_event})
        receiver.capture(timeout=WAIT_S, wakeup=True)
    assert "task-succeeded" in seen


def test_a_task_that_is_revoked_in_a_paused_queue_never_runs(site):
    broker = site.app._celeriac.producer.broker()
    broker.admin.pause("celery", True)
    result = site.app.send_task("add", (1, 1))
    result.revoke()
    broker.admin.pause("celery", False)
    with pytest.raises(TaskRevokedError):
        result.get(WAIT_S)


@pytest.mark.never_rerun
def test_the_task_of_a_killed_child_runs_again(site):
    result = site.app.send_task("hold", ("first",))
    eventually(lambda: result.state == "HOLDING", WAIT_S)
    pid = result.info["pid"]
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: result.state == "HOLDING" and (result.info or {}).get("pid") != pid, WAIT_S)
    (site.folder / "first").touch()
    assert result.get(WAIT_S) != pid


@pytest.mark.proof
def test_a_result_that_the_server_cannot_take_fails_its_task(mariadb_server, make_app, tmp_path):
    url = mariadb_server.new_database()
    with working(tmp_path, url):
        app = make_app(url)
        with pytest.raises(BackendRejected, match="max_allowed_packet"):
            app.send_task("text", (17 << 20,)).get(WAIT_S)
        assert app.send_task("add", (1, 1)).get(WAIT_S) == 2


def test_the_first_tutorial_runs_with_celerys_urls(make_app, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    broker, backend = "sqla+sqlite:///queue.sqlite3", "db+sqlite:///db.sqlite3"
    sql(f"sqlite:///{tmp_path}/queue.sqlite3", "CREATE TABLE kombu_queue (id INTEGER PRIMARY KEY AUTOINCREMENT)")
    with working(tmp_path, broker, backend):
        app = make_app(broker, backend)
        assert app.send_task("add", (4, 4)).get(WAIT_S) == 8
    assert sql(f"sqlite:///{tmp_path}/db.sqlite3", "SELECT status, result FROM celery_taskmeta") == [("SUCCESS", b"8")]


@pytest.mark.never_rerun
@pytest.mark.proof
def test_a_crash_of_the_server_loses_no_task_and_repeats_none(make_app, tmp_path):
    with PostgresServer() as server, working(tmp_path, server.root) as worker:
        app = make_app(server.root)
        running = app.send_task("hold", ("go",))
        eventually(lambda: running.state == "HOLDING", WAIT_S)
        pid = running.info["pid"]
        waiting = [app.send_task("add", (n, 1), countdown=2) for n in range(20)]
        server.kill()
        eventually(lambda: "lease could not be renewed" in worker.output(), WAIT_S)
        time.sleep(7)  # longer than the lease
        server.start()
        assert [each.get(WAIT_S) for each in waiting] == list(range(1, 21))
        assert sql(server.root, "SELECT attempt FROM celeriac_message") == [(1,)]
        (tmp_path / "go").touch()
        assert running.get(WAIT_S) == pid


@pytest.mark.never_rerun
@pytest.mark.proof
@pytest.mark.parametrize("database", ["postgres", "mariadb", "mysql"])
def test_chaos_passes_and_leaves_nothing(request, database, tmp_path):
    url = clean_url(request, database, tmp_path)  # creating a trigger waits for open transactions
    small = ["--tasks", "500", "--workers", "2", "--kill-each", "2.5s", "--task-time", "100ms", "--seed", "5"]
    done = subprocess.run(
        [sys.executable, "-m", "celeriac", "-b", url, "chaos", *small, "--recovery-max", f"{10 * SCALE}s", "--json"],
        env={**os.environ, "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert json.loads(done.stdout)["kills_felt"] >= 2
    assert sql(url, "SELECT table_name FROM information_schema.tables WHERE table_name LIKE '%chaos%'") == []
    assert sql(url, "SELECT trigger_name FROM information_schema.triggers WHERE trigger_name LIKE '%chaos%'") == []
    assert sql(url, "SELECT count(*) FROM celery_taskmeta") == [(0,)]


def test_a_queue_beyond_the_bounded_count_is_counted_in_full(site):
    broker = site.app._celeriac.producer.broker()
    broker.publish([Message(f"m{number}", "t", "long", b"{}", b"[]") for number in range(5001)])
    assert [depth.ready for depth in broker.admin.depth(["long"])] == [5001]

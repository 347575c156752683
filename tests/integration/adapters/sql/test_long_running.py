"""Schedules, limits across workers and the size of the tables, with a SQL database as the only server."""

import time
from datetime import datetime
from itertools import pairwise
from types import SimpleNamespace

import pytest

from celeriac import Celeriac
from celeriac._core.model.message import Ack, ClaimRequest, Message, Record, Settlement
from celeriac.adapters.sql.broker import SqlBroker
from support.databases import new_url, working
from support.processes import start_python
from support.servers.sql import PostgresServer, sql
from support.waiting import WAIT_S, eventually
from support.workers import lines

pytestmark = pytest.mark.proof


@pytest.fixture(scope="module", params=["postgres", "mariadb", "mysql"])
def site(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    url = new_url(request, request.param, folder)
    with Celeriac("client", broker=url, set_as_current=False) as app, working(folder, url), working(folder, url):
        yield SimpleNamespace(app=app, url=url, folder=folder)


def test_a_global_rate_holds_for_two_workers(site):
    began_at = time.time()
    starts = sorted(each.get(WAIT_S) for each in [site.app.send_task("twice_a_second") for _ in range(10)])
    # A busy machine can only delay a start. With a limit for each worker, the last one would be at 2 seconds.
    assert all(start - began_at >= 0.5 * number - 0.05 for number, start in enumerate(starts))


def test_max_concurrency_holds_for_two_workers(site):
    runs = sorted(each.get(WAIT_S) for each in [site.app.send_task("one_at_a_time") for _ in range(6)])
    assert all(first[1] <= second[0] for first, second in pairwise(runs))


def test_equal_calls_of_a_unique_task_give_one_task(site):
    def declare(app):
        return app.task(name="add", unique_for=600, shared=False)(lambda x, y: None)

    with Celeriac(broker=site.url, set_as_current=False) as one, Celeriac(broker=site.url, set_as_current=False) as two:
        first, second = declare(one), declare(two)
        results = [first.apply_async((1, 2), countdown=3), second.delay(1, 2), second.delay(1, 3)]
        assert results[0].id == results[1].id != results[2].id
        assert [each.get(WAIT_S) for each in results] == [3, 3, 4]


@pytest.mark.never_rerun
def test_two_schedulers_start_each_run_once(site):
    def sent():
        return len(lines(site.folder / "ticks"))

    command = ["-m", "celeriac", "-A", "sql_jobs", "-b", site.url, "beat", "-l", "info"]
    logs = [site.folder / f"beat-{number}.log" for number in range(2)]
    schedulers = [
        start_python([*command, "--logfile", log], cwd=site.folder, log=log.with_suffix(".out")) for log in logs
    ]
    try:
        eventually(lambda: all(map(lines, logs)) and sent() >= 12, WAIT_S)
        began_at = min(datetime.fromisoformat(lines(log)[0][1:20]).timestamp() for log in logs)
        assert sent() <= time.time() - began_at + 1, "more than one run a second since the first scheduler started"
        assert [each.poll() for each in schedulers] == [None, None]
    finally:
        for each in schedulers:
            each.kill()
            each.wait()


def churn(broker, batches):
    """Send and acknowledge batches of 500 messages of 1 KB, with results that expire at once."""
    for batch in batches:
        broker.publish([Message(f"{batch}-{n}", "add", "q", b"{}", b"x" * 1000) for n in range(500)])
        done = [
            Settlement(each.receipt, Ack(), (Record(each.message.id, "SUCCESS", b"1", 0.001),))
            for each in broker.take(["q"], 500, 0)
        ]
        assert len(done) == 500
        broker.settle(done, ClaimRequest(("q",), 1))


def test_the_tables_stay_small_under_churn():
    size = "SELECT pg_total_relation_size('celeriac_message')"
    vacuums = "SELECT autovacuum_count FROM pg_stat_user_tables WHERE relname = 'celeriac_message'"
    with PostgresServer() as server:
        url, sizes = server.root, []
        sql(url, "ALTER SYSTEM SET autovacuum_naptime = 1")  # each round then stands for the default, one minute
        sql(url, "SELECT pg_reload_conf()")
        for number in range(8):
            broker = SqlBroker(url, {"result_expires_s": 0.001})  # a new one deletes expired results at once
            broker.open()
            before = sql(url, vacuums)
            churn(broker, range(4 * number, 4 * number + 4))
            broker.close()
            sizes.append(sql(url, size)[0][0])
            eventually(lambda: sql(url, vacuums) > before, WAIT_S)  # noqa: B023 - called in this round
        assert sql(url, "SELECT count(*) FROM celeriac_message") == [(0,)]
        assert sql(url, "SELECT count(*) FROM celery_taskmeta")[0][0] <= 2 * 2000
    print(sizes)
    # A round writes each of its 2,000 messages twice. If nothing were reclaimed, eight rounds would need over 32 MB.
    assert max(sizes) < 12 << 20

"""Tasks on each main store that has a driver. The nox session `lowest-main` runs this with the lowest drivers."""

from contextlib import closing

import pytest

from celeriac import chord
from support.databases import clean_url
from support.paths import APPS
from support.waiting import WAIT_S
from support.workers import Site

pytestmark = pytest.mark.slow


def assert_tasks_run(folder, url, backend=""):
    with closing(Site(folder, APPS / "sql_jobs.py", url, backend)) as site:
        site.start_worker("-c", "1")
        app = site.app

        assert app.send_task("add", (2, 3)).get(WAIT_S) == 5
        assert app.send_task("second_try").get(WAIT_S) == 1
        with pytest.raises(ValueError, match="boom"):
            app.send_task("fail").get(WAIT_S)

        header = [app.signature("add", (number, number)) for number in range(3)]
        assert chord(header, app.signature("total")).apply_async().get(WAIT_S) == 6
        assert len(app.control.ping(timeout=WAIT_S, limit=1)) == 1


def test_redis_runs_tasks(tmp_path, redis_url):
    assert_tasks_run(tmp_path, redis_url)


@pytest.mark.delays
def test_rabbitmq_runs_tasks(tmp_path, rabbit_url):
    assert_tasks_run(tmp_path, rabbit_url, backend=f"sqlite:///{tmp_path}/results.db")


@pytest.mark.parametrize("name", ["postgres", "mariadb", "sqlite"])
def test_a_sql_database_runs_tasks(request, tmp_path, name):
    url = clean_url(request, name, tmp_path)
    assert_tasks_run(tmp_path, f"sqla+{url}" if name == "sqlite" else url)

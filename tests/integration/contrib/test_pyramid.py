from pathlib import Path

import pytest

from support.projects import SampleProject

pytestmark = pytest.mark.slow

APP = "celeriac.contrib.pyramid"
INI = ("--ini", "site.ini", "--ini-var", "store=celeriac.db")
DESCRIPTION = {
    "notes": ["seen"],
    "url": "https://shop.example/order/x",
    "currency": "EUR",
    "root": "Active",
    "acks_late": False,
}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SampleProject(Path(__file__).parent / "projects/pyramid", tmp_path_factory.mktemp("pyramid")) as site:
        site.start_worker(APP, *INI)
        site.serve_wsgi("wsgi:application")
        yield site


def test_a_view_sends_only_after_its_commit_and_each_task_has_a_new_request(site):
    site.post("/order/refused", status=409)
    for name in ("first", "second"):
        site.post(f"/order/{name}")
        assert site.value(name) == DESCRIPTION
    assert site.app.AsyncResult("refused").state == "PENDING"


@pytest.mark.parametrize(
    ("ending", "commits"), [("return", True), ("replace", True), ("raise", False), ("doom", False)]
)
def test_a_task_commits_only_if_it_succeeds(site, ending, commits):
    assert isinstance(site.call("shop_tasks.write", ending), Exception) == (ending == "raise")
    assert site.call("shop_tasks.report") == (["committed", "finished"] if commits else ["finished"])
    assert site.app.AsyncResult(f"after-{ending}").state == ("SUCCESS" if commits else "PENDING")


def test_only_a_transaction_that_was_opened_after_a_check_began_counts(site):
    assert site.call("shop_tasks.check_transactions") == [None, "a transaction of PyramidIntegration"]


def test_an_eager_run_and_a_plain_call_use_the_callers_request(site):
    assert site.post("/eager") == ["seen", "seen"]


def test_the_worker_logs_as_the_ini_file_says(site):
    site.call("shop_tasks.report")
    site.wait_for(lambda: "from the ini file: Task shop_tasks.report" in site.log("worker"))


def test_the_workers_settings_can_be_inspected(site):
    site.call("shop_tasks.report")
    (settings,) = site.app.control.inspect(timeout=60, limit=1).conf().values()
    assert settings["task_routes"] == {"shop_tasks.routed": {"queue": "reports"}}


def test_a_missing_variable_is_named(site):
    printed = site.run("-m", "celeriac", "-A", APP, "worker", "--ini", "site.ini", code=2)
    assert "uses the variable store" in printed


@pytest.mark.proof
def test_children_that_are_not_forked_load_the_ini_file(tmp_path):
    with SampleProject(Path(__file__).parent / "projects/pyramid", tmp_path) as site:
        site.start_worker(APP, *INI, "--pool", "gevent")
        assert site.call("shop_tasks.describe") == DESCRIPTION


@pytest.mark.proof
def test_other_commands_take_the_ini_file(site):
    task_id = site.run("-m", "celeriac", "-A", APP, "call", "shop_tasks.describe", *INI).split()[-1]
    assert site.value(task_id) == DESCRIPTION


@pytest.mark.proof
def test_the_schedule_comes_from_the_ini_file(site):
    assert "yearly" in site.run("-m", "celeriac", "-A", APP, "schedule", *INI, "list")


@pytest.mark.proof
def test_the_settings_can_come_from_celeryconfig(tmp_path):
    with SampleProject(Path(__file__).parent / "projects/pyramid", tmp_path) as site:
        ini = tmp_path / "site.ini"
        ini.write_text(ini.read_text().replace("[celery]", "[celery]\nuse_celeryconfig = true"))
        (tmp_path / "celeryconfig.py").write_text("imports = ['shop_tasks']\ntask_acks_late = True")
        site.start_worker(APP, *INI)
        assert site.call("shop_tasks.describe")["acks_late"] is True

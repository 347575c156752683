"""A Tryton server with a module of our own, called through its JSON-RPC."""

import base64
import datetime as dt

import pytest

from ecosystem.conftest import PROJECTS, install_python
from support.projects import SampleProject

PASSWORD = "a password for tests"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    python = install_python("tryton", "trytond==8.2.5")
    folder = tmp_path_factory.mktemp("tryton")
    (folder / "shop.sqlite").touch()
    (folder / "password").write_text(PASSWORD)
    (folder / "trytond.conf").write_text(f"[database]\nuri = sqlite://\npath = {folder}\n")
    environment = {"TRYTOND_CONFIG": "trytond.conf", "TRYTONPASSFILE": "password"}
    with SampleProject(PROJECTS / "tryton", folder, python, environment) as site:
        options = ["--database=shop", "--update=shop", "--activate-dependencies", "--email=admin@example.com"]
        site.run(str(python.with_name("trytond-admin")), *options)
        site.start_worker("shop_tasks")
        site.serve_wsgi("trytond.application:app")
        yield site


@pytest.fixture(scope="module")
def call_order(site):
    login = {"id": 1, "method": "common.db.login", "params": ["admin", {"password": PASSWORD}]}
    user, session = site.post("/shop/rpc/", login)["result"][:2]
    headers = {"Authorization": "Session " + base64.b64encode(f"admin:{user}:{session}".encode()).decode()}

    def call(method, name):
        body = {"id": 1, "method": f"model.shop.order.{method}", "params": [name, {"language": "fr"}]}
        return site.post("/shop/rpc/", body, headers)

    return call


def test_a_task_is_sent_after_the_commit_with_the_user_and_context_of_the_call(site, call_order):
    assert "error" in call_order("place", "refused")
    assert "error" not in call_order("place", "lamp")
    assert site.value("lamp") == {"orders": 1, "user": 1, "language": "fr", "due": dt.date(2030, 1, 2)}
    assert site.app.AsyncResult("refused").state == "PENDING"


def test_retries_later_steps_and_error_callbacks_keep_the_user_and_context(site, call_order):
    task_id = call_order("place_in_steps", "desk")["result"]
    assert site.value(task_id) == {"orders": 0, "user": 1, "language": "fr", "due": None}
    assert site.value("after-error") == site.value(task_id)


def test_a_plain_call_and_an_eager_run_use_the_callers_transaction(call_order):
    assert call_order("place_locally", "bed")["result"] == [1, 1]


def test_a_task_from_outside_runs_as_root_in_the_default_database(site):
    assert site.call("shop_tasks.describe", "none") == {"orders": 0, "user": 0, "language": None, "due": None}


@pytest.mark.parametrize(("ending", "orders"), [("return", 1), ("replace", 1), ("queue", 1), ("raise", 0)])
def test_a_task_commits_only_if_it_succeeds(site, ending, orders):
    assert isinstance(site.call("shop_tasks.write", ending), Exception) == (ending == "raise")
    assert site.call("shop_tasks.describe", ending)["orders"] == orders
    assert site.app.AsyncResult(f"after-{ending}").state == ("SUCCESS" if orders else "PENDING")


@pytest.mark.parametrize("cause", ["conflict", "lock"])
def test_a_transaction_is_repeated_after_a_conflict_and_for_a_lock(site, cause):
    assert site.call("shop_tasks.write", cause) == 2
    assert site.value(f"after-{cause}")["orders"] == 1

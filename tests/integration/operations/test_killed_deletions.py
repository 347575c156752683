"""A deletion that is killed before it has stored the states of its tasks is completed without an operator."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac.cli import main
from support.apps.order_jobs import make_app, recorded
from support.deploy import url_of
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.one_store, pytest.mark.clean_store("a whole queue is deleted")]

KILLED = """
import os, sys
import celeriac.operations
from celeriac.cli import main
sys.setprofile(lambda frame, *_: frame.f_code.co_name == "forget_calls" and os.kill(os.getpid(), 9))
main(sys.argv[1:])
"""


@pytest.fixture(params=["sqlite", "redis", "postgres"])
def orders(request, tmp_path) -> Iterator[Site]:
    url = url_of(request, request.param, tmp_path)
    environment = {"ORDER_SETTINGS": json.dumps({"broker": url, "backend": url})}
    client = make_app(broker=url, backend=url)
    with closing(Site(tmp_path, APPS / "order_jobs.py", url, url, environment=environment, client=client)) as site:
        yield site


def kill_deletion(orders: Site, queue: str) -> None:
    command = ["-b", orders.url, "--result-backend", orders.url, "queues", "delete", queue, "--all", "--yes"]
    assert subprocess.run([sys.executable, "-c", KILLED, *command], check=False, timeout=WAIT_S).returncode == -9


def left_ids(orders: Site) -> set[str]:
    return {each.message.id for each in orders.app.operations.queues.search("celeriac.deleting").tasks}


@pytest.mark.parametrize("occasion", ["start", "cleanup"])
def test_a_worker_ends_the_deleted_tasks_of_its_app_and_runs_none(orders, occasion):
    app = orders.app
    mail = app.tasks["shop.mail"]
    if occasion == "cleanup":
        orders.start_worker("-c", "1", "-Q", "celery")
    ready = mail.apply_async(("acme", 0), queue="slow")
    delayed = mail.apply_async(("acme", 1), queue="slow", countdown=3600)
    last_step = (mail.si("acme", 2).set(queue="slow") | mail.si("acme", 3)).delay()
    of_other_app = app.send_task("billing.invoice", queue="slow")
    kill_deletion(orders, "slow")
    assert {ready.state, delayed.state, last_step.state} == {"PENDING"}

    if occasion == "start":
        orders.start_worker("-c", "1", "-Q", "celery")
    else:
        app.send_task("celery.backend_cleanup")
    eventually(lambda: left_ids(orders) == {of_other_app.id}, WAIT_S)
    assert {ready.state, delayed.state, last_step.state} == {"REVOKED"}
    assert of_other_app.state == "PENDING"

    mail.delay("globex", 0).get(WAIT_S)
    assert recorded(orders.folder, "mail") == [("globex", 0)]


def test_the_tools_say_that_a_task_was_deleted_and_name_the_command_that_ends_it(orders, capsys):
    app = orders.app
    results = [app.tasks["shop.mail"].apply_async(("acme", 0), countdown=delay_s) for delay_s in (None, 3600)]
    kill_deletion(orders, "celery")
    remedy = "queues delete celeriac.deleting --all"

    for result in results:
        assert main(["why", result.id], app=app) == 0
        said = "".join(capsys.readouterr())
        assert "It was deleted and will not run" in said
        assert remedy in said
    (warning,) = [each for each in app.operations.health.warnings() if each.kind == "no_consumer"]
    assert remedy in warning.text

    assert main([*remedy.split(), "--yes"], app=app) == 0
    assert {each.state for each in results} == {"REVOKED"}

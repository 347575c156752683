"""Every place that searches gives the same answer, acts only on yes, and counts the calls about which it cannot tell."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator

import pytest
from django.db.models import TextChoices

from celeriac import Celeriac
from celeriac._core.model.calls.hidden import MASK
from celeriac._core.model.message import Bury, Settlement
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.operations import FailureFilter, WaitingFilter, WorkflowFilter
from celeriac.operations.tasks.listing import TaskFilter
from celeriac.operations.waiting.selection import UNREADABLE
from support.apps.filter_jobs import Tenant, make_app
from support.console import runs_of, serving
from support.memory_app import plain_environment
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site
from support.workflow_states import rows_of

pytestmark = [pytest.mark.slow, pytest.mark.clean_store("the tests count all failures")]

__all__ = ["plain_environment"]

SECRET = "example-password"
ACME = "tenant=acme"


@pytest.fixture
def app(tmp_path) -> Iterator[Celeriac]:
    with make_app(f"sqlite:///{tmp_path}/q.db") as app:
        app.conf.worker_enable_remote_control = False
        yield app


@pytest.fixture
def site(app, tmp_path) -> Iterator[Site]:
    site = Site(tmp_path, APPS / "filter_jobs.py", broker=app.conf.broker_url, client=app)
    yield site
    site.close()


def chunk(app: Celeriac, *tenants: str) -> str:
    return app.tasks["mail"].chunks([("hi", tenant) for tenant in tenants], len(tenants)).delay().results[0].id


def send_calls(app: Celeriac) -> tuple[set[str], int]:
    """Send calls of all kinds. Return the ids of acme's, and the number of those that may be acme's."""
    mail = app.tasks["mail"]
    sync = app.tasks["sync"]
    selected = {
        mail.delay("hi", Tenant.ACME).id,
        mail.delay("hi").id,
        sync.delay(1, "acme").id,
        chunk(app, "acme", "acme"),
    }

    mail.delay("acme", Tenant.GLOBEX)
    sync.delay("acme", "globex")
    chunk(app, "globex", "initech")

    undecided = [
        mail.apply_async(("hi", "acme"), argsrepr="a greeting"),
        mail.delay("x" * 5000, "acme"),
        app.tasks["sign_up"].delay("acme", SECRET, True),
        chunk(app, "acme", "globex"),
    ]
    return selected, len(undecided)


def found_in(app: Celeriac, tab: str) -> tuple[set[str], int]:
    page = app.operations.task_list.page(tab, TaskFilter(search=ACME))
    return {task.id for task in page.tasks}, page.unreadable


def test_waiting_claimed_and_dead_calls_get_the_same_answers(app, capsys):
    selected, undecided = expected = send_calls(app)
    assert found_in(app, "waiting") == expected
    preview = app.operations.queues.deleting("celery", WaitingFilter(search=ACME)).preview()
    assert (preview.count, preview.warnings) == (len(selected), {UNREADABLE: undecided})

    broker = app._celeriac.producer.broker()
    deliveries = broker.take(["celery"], 100, 0)
    assert found_in(app, "running") == expected

    broker.settle([Settlement(each.receipt, Bury("given up")) for each in deliveries])
    assert main(["failures", "list", "--match", ACME, "--ids"], app=app) == 0
    printed = capsys.readouterr()
    assert set(printed.out.split()) == selected
    assert f"{undecided} tasks may match" in printed.err

    assert main(["failures", "list", "--match", ACME, "--ids", "-n", "1"], app=app) == 0
    assert "-n 0 shows all" in capsys.readouterr().err


def test_failures_and_the_history_get_them_too_and_show_no_shifted_password(app, site):
    selected, undecided = send_calls(app)
    unmasked = app.send_task("sign_up", ("acme", SECRET, True), argsrepr=repr(("acme", SECRET, True)))
    site.start_worker("-c", "1", "-l", "info", "--task-history")
    eventually(lambda: len(app.history.search(state="FAILURE").runs) == 12, WAIT_S)
    eventually(lambda: len(app.operations.failures.list().tasks) == 12, WAIT_S)
    site.worker.stop()

    expected = selected, undecided + 1
    assert found_in(app, "failed") == found_in(app, "runs") == expected

    assert runs_of(app, unmasked.id)[0].args == repr((MASK,) * 3)
    with serving(console_app(app)) as client:
        pages = [client.get(f"/api/{page}").text for page in ("tasks?tab=failed", f"task?id={unmasked.id}")]
    shown = [*pages, site.cli("failures", "list", "--json").stdout, site.cli("task", unmasked.id).stdout]
    assert [(MASK in text, SECRET in text) for text in shown] == [(True, False)] * len(shown)
    assert SECRET not in site.logs()

    by_name = app.operations.failures.deleting(FailureFilter(task="mail", search=ACME)).preview()
    assert (by_name.count, by_name.warnings) == (2, {UNREADABLE: 4})
    assert app.operations.failures.deleting(FailureFilter(task="mail")).preview().warnings == {UNREADABLE: 3}
    assert sum(group.count for group in app.operations.failures.groups(FailureFilter(task="mail")).groups) == 5

    report = app.operations.failures.retrying(FailureFilter(search=ACME)).run()
    assert report.warnings[UNREADABLE] == undecided + 1
    assert {task.message.id for task in app.operations.queues.search("celery").tasks} == selected


def test_suspended_calls_get_them_too(app, site):
    approve = app.tasks["approve"]
    selected = {approve.delay("hi").id, approve.delay("hi", Tenant.ACME).id}
    approve.delay("acme", Tenant.GLOBEX)
    approve.delay("x" * 5000, "acme")
    site.start_worker("-c", "1")
    eventually(lambda: len(rows_of(app, state="suspended")) == 4, WAIT_S)

    page = app.operations.workflows.list(WorkflowFilter(search=ACME))
    assert ({row.id for row in page.workflows}, page.unreadable) == (selected, 1)


@pytest.mark.parametrize(
    ("args", "kwargs", "texts", "answer"),
    [
        (("hi", "globex"), {}, {"argsrepr": "('hi',)"}, (0, 1)),
        (("hi",), {"tenant": "globex"}, {"kwargsrepr": "{}"}, (0, 1)),
        (("hi", "acme"), {}, {"argsrepr": "('hi', 'someone')"}, (0, 1)),
        (("hi", "globex"), {}, {"argsrepr": "('hi', 'acme')"}, (0, 1)),
        (("hi", "acme"), {}, {"argsrepr": "(<hidden>, 'acme')"}, (1, 0)),
        ((), {"text": "hi", "tenant": "acme"}, {"kwargsrepr": "{'tenant': 'acme'}"}, (1, 0)),
        (("hi", "globex"), {}, {"argsrepr": "('***', 'globex')"}, (0, 0)),
    ],
)
def test_a_text_of_the_sender_counts_only_where_the_message_agrees(app, args, kwargs, texts, answer):
    app.tasks["mail"].apply_async(args, kwargs, **texts)

    page = app.operations.queues.search("celery", WaitingFilter(search=ACME))

    assert (len(page.tasks), page.unreadable) == answer


def test_a_member_of_djangos_choices_is_found_by_its_value(app):
    tenants = TextChoices("Tenants", [("ACME", "acme"), ("GLOBEX", "globex")])
    selected = {app.tasks["sync"].delay(1, tenants.ACME).id, app.tasks["sync"].delay(1, tenant=tenants.ACME).id}
    app.tasks["sync"].delay(1, tenants.GLOBEX)

    assert found_in(app, "waiting") == (selected, 0)


@pytest.mark.parametrize("words", [ACME, "acme"])
def test_a_chunk_is_deleted_only_if_all_its_items_match_however_long_it_is(app, words):
    chunk(app, *["acme"] * 300)
    mixed = chunk(app, *["acme"] * 299, "globex")
    other = chunk(app, *["globex"] * 300)

    report = app.operations.queues.deleting("celery", WaitingFilter(search=words)).run()

    assert (report.count, report.warnings) == (1, {UNREADABLE: 1})
    assert {task.message.id for task in app.operations.queues.search("celery").tasks} == {mixed, other}


def test_a_chunk_is_counted_under_the_name_of_its_task_and_by_the_value_that_its_items_share(app):
    chunk(app, "acme", "acme")
    chunk(app, "acme", "globex")
    queues = app.operations.queues

    assert [queues.search("celery", WaitingFilter(task=name)).unreadable for name in ("mail", "sync")] == [2, 0]
    counted = queues.count("celery", by="tenant")
    assert (counted.counts, counted.unreadable) == ({"acme": 1}, 1)


@pytest.mark.parametrize(
    ("conditions", "count"),
    [([ACME, "text=news"], 1), (["text=news", ACME], 1), ([ACME, "tenant=globex"], 0), ([f"{ACME} tenant=globex"], 0)],
)
def test_repeated_conditions_all_apply(app, capsys, conditions, count):
    for call in (("news", "acme"), ("invoice", "acme"), ("news", "globex")):
        app.tasks["mail"].delay(*call)

    words = [word for condition in conditions for word in ("--match", condition)]
    assert main(["queues", "delete", "celery", *words, "--yes", "--json"], app=app) == 0

    assert json.loads(capsys.readouterr().out)["count"] == count
    assert len(app.operations.queues.search("celery").tasks) == 3 - count


@pytest.mark.parametrize(
    ("spelling", "remaining"), [("one value with spaces", "Globex"), ("a value and further words", "Globex Enterprise")]
)
def test_a_value_that_has_lost_its_quotes_is_refused_with_two_spellings_that_work(app, capsys, spelling, remaining):
    ids = {tenant: app.tasks["mail"].delay("enterprise", tenant).id for tenant in ("Globex", "Globex Enterprise")}
    delete = ["queues", "delete", "celery", "--yes"]

    assert main([*delete, *shlex.split('--match tenant="Globex Enterprise"')], app=app) != 0
    assert len(app.operations.queues.search("celery").tasks) == 2

    (advice,) = re.findall(f"For {spelling}, write: (.*)", capsys.readouterr().err)
    assert main([*delete, *shlex.split(advice)], app=app) == 0
    assert [each.message.id for each in app.operations.queues.search("celery").tasks] == [ids[remaining]]


def test_a_purge_spares_every_excluded_queue(app):
    app.conf.task_queues = {"first": {}, "second": {}, "third": {}}
    for queue in ("first", "second", "third"):
        app.tasks["mail"].apply_async(("hi",), queue=queue)

    assert main(["purge", "-f", "-X", "first", "-X", "second"], app=app) == 0

    assert {each.queue for each in app.operations.queues.list() if each.waiting} == {"first", "second"}


def test_the_console_refuses_a_repeated_filter(app):
    app.tasks["mail"].delay("news", "globex")
    body = '{"queue": "celery", "match": {"search": "tenant=acme", "search": "text=news"}}'

    with serving(console_app(app)) as client:
        answers = [
            client.get("/api/tasks?tab=waiting&search=tenant%3Dacme&search=text%3Dnews"),
            client.post("/api/queues/delete", content=body, headers={"content-type": "application/json"}),
        ]

    assert [(each.status_code, "given 2 times" in each.text) for each in answers] == [(400, True)] * 2
    assert len(app.operations.queues.search("celery").tasks) == 1


def test_the_console_counts_the_schedules_about_which_it_cannot_tell(app):
    app.schedules.add("short", "mail", 60, args=["hi"])
    app.schedules.add("long", "mail", 60, args=["x" * 5000, "acme"])

    with serving(console_app(app)) as client:
        answer = client.get("/api/schedules", params={"search": ACME}).json()

    assert ([entry["name"] for entry in answer["schedules"]], answer["unreadable"]) == (["short"], 1)

"""``celeriac doctor`` compares stored work with the code that is about to be deployed."""

import os
import re
import sqlite3
from contextlib import closing

import pytest

from celeriac import chord
from celeriac.operations import WorkflowFilter
from support.doctor import doctor, messages, write
from support.processes import run_on_terminal
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

WEEK_S = 7 * 86400
CODE = """
    from dataclasses import dataclass
    from pathlib import Path
    from celeriac import Celeriac, Task, durable

    app = Celeriac("jobs")

    @dataclass
    class Order:
        total: int

    class Supplying(Task):
        def __call__(self):
            return self.run("session")

    @app.task
    def remind(user, language): ...

    @app.task(bind=True)
    def echo(self, value): ...

    @app.task
    def ship(order: Order): ...

    @app.task(base=Supplying)
    def query(session): ...

    @app.task(base=Supplying, typing=False)
    def prune(session): ...

    @app.task(durable=True)
    def subscribe(user):
        durable.step("charge", Path("charge").touch)
        durable.sleep("moment", 0.01)
        durable.step("thank", str)
        durable.wait_for("week", timeout=604800)
"""


@pytest.fixture
def site(request, tmp_path):
    broker = getattr(request, "param", "sqlite")
    url = f"sqlite:///{tmp_path}/celeriac.db" if broker == "sqlite" else request.getfixturevalue(f"{broker}_url")
    write(tmp_path, jobs=CODE)
    with closing(Site(tmp_path, "jobs", url)) as site:
        yield site


def report(site, options="", code=1):
    return messages(doctor(site.folder, f"-A jobs doctor -t 0 --json {options}", code, **site.environment), "release")


@pytest.mark.filterwarnings("ignore::celeriac.exceptions.CeleriacWarning")
@pytest.mark.parametrize(
    "site", ["redis", *(pytest.param(name, marks=pytest.mark.proof) for name in ("sqlite", "postgres"))], indirect=True
)
def test_doctor_names_the_stored_calls_that_the_code_cannot_run(site):
    def step(name, *args):
        return site.app.signature(f"jobs.{name}", args)

    (step("echo", 1) | step("remind", "fr") | step("ship")).delay()
    site.send("removed", countdown=WEEK_S).revoke()
    site.send("query")
    site.send("prune")
    site.app.send_task("billing.charge", queue="billing")
    site.app.schedules.add("paused", "jobs.removed", 3600, enabled=False)
    found = report(site, code=0)
    assert "warning: this code may be unable to run 1 call of jobs.query" in found
    assert "the queue billing may be that of another app" in found
    assert "jobs.prune" not in found
    assert "read 5 of 5 stored calls" in found

    first = site.send("remind", "ann")
    site.send("remind", "bob", countdown=WEEK_S)
    chord([step("echo", 1), step("echo", 2)], step("remind")).delay()
    site.send("ship", {"sum": 1}, link_error=step("apologize"))
    site.send("echo", 1, serializer="pickle")
    site.app.schedules.add("nightly", "jobs.renamed", 3600)
    site.app.schedules.add("hourly", "jobs.remind", 3600, args=["ann"])
    errors = [line for line in report(site).splitlines() if line.startswith("error")]
    expected = [
        f"3 calls of jobs.remind (1 waiting, 1 in workflows, 1 delayed; for example {first.id})",
        "jobs.ship: argument order",
        "1 call of jobs.apologize (1 in workflows",
        "its message cannot be decoded",
        "'hourly': args and kwargs: jobs.remind(user, language)",
        "1 call of jobs.renamed (1 scheduled; for example nightly): no task has this name",
    ]
    for text, error in zip(expected, errors, strict=True):
        assert text in error


def test_doctor_checks_the_items_of_a_map(site):
    site.app.send_task("celery.starmap", kwargs={"task": {"task": "jobs.remind"}, "it": [("ann", "fr"), ("bob",)]})
    assert "cannot run 1 call of jobs.remind (1 in workflows" in report(site)


def test_doctor_checks_the_arguments_of_error_callbacks(site):
    site.send("echo", 1, link_error=[site.app.signature("jobs.remind", ["fr"]), site.app.signature("jobs.echo")])
    report(site, code=0)
    site.send("echo", 1, link_error=site.app.signature("jobs.remind"))
    assert "cannot run 1 call of jobs.remind (1 in workflows" in report(site)


def test_doctor_reads_only_a_sample(site):
    for _ in range(50):
        site.send("removed")
    assert "read 5 of 50 stored calls: a sample of up to 5" in report(site, "--sample 5")


def test_the_timers_of_finished_tasks_do_not_crowd_a_call_out_of_the_sample(site):
    worker = site.start_worker("-c", "1")
    results = [site.send("subscribe", f"user {number}") for number in range(12)]
    waiting = WorkflowFilter(awaits="week")
    eventually(lambda: len(site.app.operations.workflows.list(waiting).workflows) == len(results))
    for result in results:
        result.notify("week")
    eventually(lambda: all(result.successful() for result in results))
    assert worker.stop() == 0

    site.app.send_task("jobs.removed", countdown=WEEK_S)
    found = report(site, "--sample 4")
    assert re.search(r"read (\d\d) of \1 stored calls", found)
    assert "1 call of jobs.removed (1 delayed" in found


@pytest.mark.parametrize("site", ["rabbit"], indirect=True)
def test_on_rabbitmq_doctor_reads_waiting_calls_on_request(site):
    write(site.folder, jobs=CODE.replace("durable=True", ""))  # there is no state store
    site.send("remind", "ann")
    assert "waiting and delayed calls were not checked" in report(site, code=0)
    assert "1 call of jobs.remind (1 waiting" in report(site, "--peek")


def test_doctor_replays_journals_without_a_step_or_a_write(site):
    def rows():
        with closing(sqlite3.connect(site.folder / "celeriac.db")) as database:
            return [
                line for line in database.iterdump() if result.id in line or result.id.encode().hex().upper() in line
            ]

    worker = site.start_worker("-c", "1")
    result = site.send("subscribe", "ann")
    site.send("removed")
    eventually(
        lambda: (
            site.app.operations.workflows.list(WorkflowFilter(awaits="week")).workflows
            and "unregistered" in worker.output()
        )
    )
    assert worker.stop() == 0
    found = report(site, "--replay")
    assert "1 call of jobs.removed (1 parked" in found
    assert "replayed 1 journal" in found
    assert "jobs.subscribe" not in found

    before = rows()
    write(site.folder, jobs=CODE.replace("charge", "pay"))
    assert f"error: this code cannot continue 1 journal of jobs.subscribe (for example {result.id})" in report(
        site, "--replay"
    )
    assert not (site.folder / "pay").exists()
    assert rows() == before != []

    site.app._celeriac.state_store.open("a test").set(f"durable:{result.id}", b"another format", 60)
    assert f"error: this code cannot read 1 journal (for example {result.id})" in report(site, "--replay")


def test_doctor_names_the_changes_that_would_keep_an_undo_from_running(site):
    code = CODE.replace(
        '        durable.wait_for("week"',
        '        with durable.undo("thank", remind.s(user, "en")):\n            durable.wait_for("week"',
    )
    write(site.folder, jobs=code)
    worker = site.start_worker("-c", "1")
    site.send("subscribe", "ann")
    eventually(lambda: site.app.operations.workflows.list(WorkflowFilter(awaits="week")).workflows)
    assert worker.stop() == 0

    added = 'with durable.undo("charge", echo.s(user)):\n            durable.step("thank", str)\n            with'
    wider = code.replace('durable.step("thank", str)\n        with', added).replace("durable.wait", "    durable.wait")
    # Python reuses its compiled file if the source has the same size and was written in the same second.
    for new_code, text in [
        (
            code.replace("remind", "send_reminder"),
            "it owes the undo jobs.remind; keep a task registered under that name",
        ),
        (code.replace("(durable=True)", ""), "and it owes the undos of ['thank']"),
    ]:
        write(site.folder, jobs=new_code)
        assert text in report(site, "--replay")

    # The task goes on in a wider block, so that does not stop the deploy.
    write(site.folder, jobs=wider)
    assert "the block of 'charge' is new or wider" in report(site, "--replay", code=0)


def test_doctor_and_failures_show_a_mismatch_with_its_whole_remedy_on_lines_of_its_own(site):
    worker = site.start_worker("-c", "1")
    result = site.send("subscribe", "ann")
    eventually(lambda: site.app.operations.workflows.list(WorkflowFilter(awaits="week")).workflows)
    assert worker.stop() == 0
    write(site.folder, jobs=CODE.replace("charge", "pay"))
    command = ["-m", "celeriac", "-A", "jobs", "doctor", "--replay"]
    foreseen = run_on_terminal(command, cwd=site.folder, env=os.environ | site.environment)[1].decode()
    (piped,) = [line for line in site.cli("doctor", "--replay").stdout.splitlines() if "error:" in line]
    assert "deploy the code that" in piped

    site.start_worker("-c", "1")
    result.notify("week")
    eventually(lambda: site.app.operations.failures.find(result.id))
    for output in (foreseen, site.cli("failures").stdout):
        lines = [line.strip() for line in output.splitlines()]
        remedies = [line for line in lines if line.startswith("deploy the code that")]
        assert any(line.endswith("retry the task.") for line in remedies), output
        assert "If the code has not changed, it depends on a value that has to come from a step" in lines


def test_failures_marks_an_error_text_that_the_worker_has_shortened(site):
    write(site.folder, jobs=f"{CODE}\n    @app.task\n    def fail(size):\n        raise ValueError('x' * size)\n")
    site.start_worker("-c", "1")
    result = site.send("fail", 601)
    eventually(lambda: site.app.operations.failures.find(result.id))
    assert f"ValueError: {'x' * 600}...\n" in site.cli("failures").stdout


@pytest.mark.parametrize(
    ("site", "option"),
    [("rabbit", "ordered_by='user'"), ("rabbit", "durable=True"), ("sqlite", "atomic=True"), ("sqlite", "Request=int")],
    indirect=["site"],
)
def test_doctor_reports_an_option_for_which_a_worker_would_not_start(site, option):
    write(site.folder, jobs=f"from celeriac import Celeriac\napp = Celeriac()\n@app.task({option})\ndef job(user): ...")
    found = messages(doctor(site.folder, "-A jobs doctor -t 0 --json", 1, **site.environment), "app")
    assert "error: a worker would not start" in found
    assert option.partition("=")[0] in found


@pytest.mark.parametrize("site", ["redis"], indirect=True)
@pytest.mark.parametrize(
    ("queue", "level"), [("'urgent'", "warning"), ("name, link=echo.s().set(queue='urgent')", "note")]
)
def test_doctor_names_a_renamed_queue_and_a_transaction_that_the_broker_refuses(site, queue, level):
    write(
        site.folder, views=f"from jobs import echo\ndef view(name, db): echo.apply_async(transaction=db, queue={queue})"
    )
    for name in ("celery", "urgent", "ingest", "ingest"):
        site.send("echo", 1, queue=name)
    site.app.send_task("billing.charge", queue="billing")
    findings = doctor(site.folder, "-A jobs doctor -t 0 --json", 0, **site.environment)
    assert f"{level}: calls wait in queues that this code does not name: ingest (2 calls);" in messages(
        findings, "release"
    )
    assert "this broker refuses transaction=" in messages(findings, "server")


@pytest.mark.parametrize(("site", "is_reported"), [("rabbit", True), ("sqlite", False)], indirect=["site"])
def test_doctor_finds_a_listing_of_delayed_tasks_that_the_broker_cannot_give(site, is_reported):
    write(site.folder, jobs="from celeriac import Celeriac\napp = Celeriac()\n@app.task\ndef remind(): ...")
    write(site.folder, views="from jobs import app\ndef reminders(): return app.control.inspect().scheduled()")
    findings = doctor(site.folder, "-A jobs doctor -t 0 --json", 0, **site.environment)
    assert ("cannot list delayed tasks" in messages(findings, "server")) is is_reported

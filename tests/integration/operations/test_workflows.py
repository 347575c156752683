"""Open and failed workflows, in Python, on the command line and in the console, with a real worker."""

from __future__ import annotations

import json
import re
import uuid
from collections.abc import Iterator

import pytest

from celeriac import Celeriac, chain, chord, group
from celeriac.cli import main
from celeriac.console import console_app
from celeriac.operations import FailureFilter, InvalidArgument, WaitingFilter, WorkflowFilter, WorkflowSummary
from celeriac.result import Progress
from celeriac.testing.worker import start_worker
from support.apps.shop_jobs import make_app
from support.console import serving, shop_on
from support.databases import new_url
from support.waiting import WAIT_S, eventually
from support.workflow_states import rows_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("_generous_wait"), pytest.mark.one_store]


@pytest.fixture
def _generous_wait(monkeypatch):
    monkeypatch.setattr("celeriac.result.diagnosis.REPLY_TIMEOUT_S", WAIT_S)


@pytest.fixture(
    params=["sqlite", "redis", *(pytest.param(name, marks=pytest.mark.proof) for name in ("postgres", "mysql"))]
)
def url(request, tmp_path) -> str:
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/celeriac.db"
    return (
        request.getfixturevalue("redis_url") if request.param == "redis" else new_url(request, request.param, tmp_path)
    )


@pytest.fixture
def shop(url, tmp_path) -> Iterator[Celeriac]:
    with shop_on(tmp_path, url) as (app, _):
        yield app


def listed(app: Celeriac, state=None) -> dict[str, WorkflowSummary]:
    return rows_of(app, state=state)


def shapes(app: Celeriac, step) -> dict[str, tuple]:
    """Workflows in which `step()` stands once, each with its numbers of tasks that succeed without that step, and of all."""

    def add(**options):
        return app.signature("add", (1, 1), immutable=True, **options)

    def own_id(signature):
        return signature.set(task_id=str(uuid.uuid4()))

    return {
        "first step": (chain(step(), add(), add()), 0, 3),
        "middle step": (chain(add(), step(), add()), 1, 3),
        "last step": (chain(add(), step()), 1, 2),
        "long chain": (chain(add(), step(), *(add() for _ in range(40))), 1, 42),
        "chord": (chord([add(), step(), add()], add()), 2, 4),
        "large chord": (chord([step(), *(add() for _ in range(20))], add() | add()), 20, 23),
        "chord's body": (chord([add(), add()], step()), 2, 3),
        "chord of chains": (chord([add() | add(), step() | add()], add()), 2, 5),
        "chord in a chain": (chain(add(), chord([add(), step()], add()), add()), 2, 5),
        "group": (group(add(), step(), add()), 2, 3),
        "group of chains": (group(add() | add(), step() | add()), 2, 4),
        "chain before a group": (chain(step(), group(add(), add())), 0, 3),
        "chosen ids": (chain(own_id(add()), own_id(step()), own_id(add()), own_id(add())), 1, 4),
    }


def test_a_failed_workflow_is_listed_and_explained_until_its_step_is_retried(shop, tmp_path):
    stock, operations, sent = tmp_path / "stock", shop.operations, {}
    cases = shapes(shop, lambda: shop.signature("reviewed", (str(stock),), immutable=True))
    for label, (workflow, _, _) in cases.items():
        sent[label] = workflow.delay().id
    fine = [each.delay() for each, _, _ in shapes(shop, lambda: shop.signature("add", (0, 0), immutable=True)).values()]
    for result in fine:
        result.get(timeout=WAIT_S)

    def seen():
        found = listed(shop)
        rows = {label: found.pop(task_id, None) for label, task_id in sent.items()}
        return {label: row and (row.state, row.progress) for label, row in rows.items()} | found

    # Where the rejected step is the last, the id of the workflow is that of its dead letter.
    expected = {
        label: ("DEAD" if label in {"last step", "chord's body"} else "FAILURE", Progress(succeeded, total))
        for label, (_, succeeded, total) in cases.items()
    }
    with pytest.MonkeyPatch.context() as patch:  # the events alone must close the others
        patch.setattr("celeriac.operations.workflows.canvases._awaited_ids", lambda _: [])
        becomes(seen, expected)

    steps = []
    for label, task_id in sent.items():
        row = listed(shop, "failed")[task_id]
        graph, details = operations.workflows.graph(task_id), operations.tasks.describe(task_id)
        (step,) = graph.failed
        assert (step.name, step.can_retry, "FileNotFoundError" in step.error) == ("reviewed", True, True), label
        assert (row.error.task_id, row.can_retry, "FileNotFoundError" in row.error.text) == (step.id, True, True), label
        assert (graph.total, graph.is_group) == (cases[label][2], "group" in label), label
        assert step.id in {node.id for node in graph.nodes}, label
        assert (graph.name, graph.is_group) == (details.name, details.is_group), label
        assert graph.name in {"add", "reviewed"}, label
        assert step.id == task_id or (details.why.failed_id == step.id and step.name in details.why.text), label
        for node in graph.nodes[:3]:
            assert operations.workflows.graph(node.id).failed == [step], label
        steps.append(step.id)

    stock.write_text("1")
    operations.queues.pause("celery")
    eventually(lambda: not operations.workers.running(), WAIT_S)
    assert operations.failures.retry(steps).count == len(steps)
    assert listed(shop, "failed") == {}
    operations.queues.resume("celery")
    becomes(lambda: listed(shop), {})


def becomes(read, expected) -> None:
    """Wait until `read()` equals `expected`, and show the difference if it never does."""
    try:
        eventually(lambda: read() == expected, WAIT_S)
    except pytest.fail.Exception:
        assert read() == expected


def test_an_open_workflow_is_listed_from_its_first_step_and_why_knows_when_waiting_is_useless(shop, tmp_path):
    gate, stock, add = tmp_path / "gate", tmp_path / "stock", shop.signature("add", (1, 1), immutable=True)
    hold = shop.signature("hold", (str(gate),))
    hanging = chain(hold, add).delay()
    becomes(
        lambda: {key: (each.state, each.name) for key, each in listed(shop).items()},
        {hanging.id: ("RUNNING", "hold")},
    )

    late = shop.signature("add", (1, 1), queue="nowhere")
    body = chord([late, shop.signature("reviewed", (str(stock),), queue="celery")], add).delay()
    members = group(add, late).delay()
    becomes(lambda: set(listed(shop, "failed")), {body.id})
    reason = shop.operations.tasks.why(body.id)
    assert (body.state, reason.kind, reason.failed_id) == ("PENDING", "step_failed", body.parent[1].id)
    assert shop.operations.tasks.why(body.parent[0].id).kind == "no_worker"
    becomes(
        lambda: shop.operations.tasks.why(members.id).text,
        "it is a group, whose workflow has these tasks: 1 waiting, 1 succeeded",
    )

    stock.write_text("1")
    shop.operations.failures.retry(reason.failed_id)
    assert set(listed(shop, "running")) == {hanging.id, body.id, members.id}
    assert shop.operations.tasks.why(body.id).kind == "earlier_step"
    gate.touch()
    becomes(lambda: set(listed(shop)), {body.id, members.id})


def test_the_commands_and_the_console_show_the_same_workflows_and_runs(tmp_path, capsys, monkeypatch):
    url = f"sqlite:///{tmp_path}/celeriac.db"

    def run(*arguments: str, code: int = 0) -> tuple[str, str]:
        assert main(arguments) == code
        return tuple(capsys.readouterr())

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CELERY_BROKER_URL", url)
    for command in ("workflows", "history"):
        assert "--task-history" in run(command)[1]
    with shop_on(tmp_path, url) as (app, _), serving(console_app(app)) as client:
        steps = [
            app.signature("add", (1, 1)),
            app.signature("reviewed", ("nothing",), immutable=True),
            app.signature("total"),
        ]
        ends = [chain(*(step.clone() for step in steps)).delay() for _ in range(3)]
        becomes(lambda: [each.progress for each in listed(app, "failed").values()], [Progress(1, 3)] * 3)
        last, step = ends[0].id, ends[0].parent.id

        page = json.loads(run("workflows", "--json", "-n", "2")[0])
        assert main(["workflows", "--json", "-n", "2"], app=app) == 0  # with the app, arguments have their names
        printed = json.loads(capsys.readouterr().out)
        served = client.get("/api/workflows", params={"limit": 2}).json()
        for row in (*printed["workflows"], *served["workflows"]):  # the console adds a percentage
            row["progress"] = (row["progress"]["done"], row["progress"]["total"])
        assert printed == served
        rest = json.loads(run("workflows", "--json", "--cursor", page["cursor"])[0])
        assert sorted(each["id"] for each in page["workflows"] + rest["workflows"]) == sorted(end.id for end in ends)
        assert re.search(rf"{last} +add\(1, 1\) +failed +1 of 3", run("workflows")[0])
        assert run("workflows", "--state", "running")[0] == "No running workflows.\n"
        assert main(["workflows", last, "--json"], app=app) == 0
        assert json.loads(capsys.readouterr().out) == client.get("/api/workflow", params={"id": last}).json()
        shown = run("workflows", last)[0]
        assert shown.startswith("add(1, 1): a workflow of 3 tasks\n")
        assert shown.endswith(f" retry {step}\n")
        assert json.loads(run("why", last, "--json")[0])["failed_step"] == step
        assert run("task", last)[1].endswith(f" workflows {last}\n")
        assert "No workflow was found" in run("workflows", "unknown", code=1)[1]

        failures = ("history", "--state", "failure", "--since", "1h", "--match", "nothing filenotfound", "--json")
        page = json.loads(run(*failures, "-n", "2")[0])
        rest = json.loads(run(*failures, "--before", str(page["next_before_at"]))[0])
        assert sorted(each["id"] for each in page["runs"] + rest["runs"]) == sorted(end.parent.id for end in ends)
        assert run("history", "--task", "add")[0].count("succeeded  add(1, 1)") == 3
        assert run("history", "--queue", "other")[0] == "No runs match.\n"
        assert "Traceback" in run("history", step)[0]
        assert "--since" in run("history", "--since", "soon", code=2)[1]
        assert client.get("/api/workflows", params={"state": "stuck"}).status_code == 400
        assert run("failures", "delete", last)[0] == "Deleted the failures of 1 workflow.\n"
        with pytest.raises(InvalidArgument, match="state"):
            app.operations.workflows.list(WorkflowFilter(state="stuck"))


def test_without_the_history_the_id_of_a_workflow_still_leads_to_its_kept_step(url):
    with make_app(broker=url) as app:
        last = chain(app.signature("add", (1, 1)), app.signature("fail"), app.signature("total")).delay()
        with start_worker(app, perform_ping_check=False, task_history=False):
            eventually(lambda: app.operations.tasks.why(last.id).failed_id == last.parent.id, WAIT_S)
        graph = app.operations.workflows.graph(last.id)
        assert (graph.name, [step.name for step in graph.failed], graph.has_history) == ("total", ["fail"], False)
        assert "--task-history" in app.operations.workflows.list().notes[0]


@pytest.mark.parametrize("url", ["sqlite"], indirect=True)
def test_the_lists_go_on_over_pages_and_0_means_all(shop, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("celeriac.cli.admin._PAGE_SIZE", 2)
    for _ in range(5):
        chain(shop.signature("reviewed", (str(tmp_path / "stock"),)), shop.signature("add", (1,))).delay()
    eventually(lambda: len(listed(shop, "failed")) == len(shop.history.search().runs) == 5, WAIT_S)
    for command, key, cursor in (("history", "runs", "next_before_at"), ("workflows", "workflows", "cursor")):
        for limit, expected in (("0", (5, True)), ("3", (3, False))):
            assert main([command, "-n", limit, "--json"], app=shop) == 0
            page = json.loads(capsys.readouterr().out)
            assert (len({each["id"] for each in page[key]}), page[cursor] is None) == expected


@pytest.mark.parametrize("broker", ["sqlite", pytest.param("rabbit", marks=pytest.mark.proof)])
def test_a_dismissed_workflow_leaves_the_list_unless_its_failure_is_kept(request, tmp_path, broker):
    store = f"sqlite:///{tmp_path}/celeriac.db"
    settings = {"state_backend": store, "result_backend": store, "task_acks_on_failure": False}
    with shop_on(tmp_path, store if broker == "sqlite" else request.getfixturevalue("rabbit_url"), **settings) as (
        app,
        _,
    ):
        steps = app.signature("reviewed", (str(tmp_path / "stock"),)), app.signature("add", (1, 1), immutable=True)
        first, second = (chain(*(step.clone() for step in steps)).delay() for _ in range(2))
        eventually(
            lambda: (
                len(listed(app, "failed")) == len(app.operations.failures.list(FailureFilter(dead=True)).tasks) == 2
            ),
            WAIT_S,
        )
        expired = chain(steps[1].clone().set(expires=-1), steps[1].clone()).delay()
        eventually(lambda: expired.id in listed(app, "failed"), WAIT_S)
        assert [listed(app)[each.id].can_retry for each in (first, expired)] == [True, False]
        assert app.operations.workflows.graph(first.id).failed[0].can_retry
        assert [main(["workflows", expired.id, "--dismiss"], app=app) == 0 for _ in range(2)] == [True, False]
        assert set(listed(app)) == {first.id, second.id}
        (tmp_path / "stock").write_text("1")
        assert app.operations.failures.retry([first.parent.id, second.parent.id]).count == 2
        assert [first.get(WAIT_S), second.get(WAIT_S)] == [2, 2]
        eventually(lambda: not listed(app), WAIT_S)


def test_without_the_history_the_id_of_a_group_is_not_blamed(redis_url, capsys):
    with make_app(broker=redis_url) as app:
        members = group(app.signature("add", (1, 1)), app.signature("add", (1, 2))).delay()
        assert main(["task", members.id], app=app) == 0
        assert capsys.readouterr().out.split()[:3] == ["Group", "of:", "add"]
        with start_worker(app, perform_ping_check=False):
            members.get(WAIT_S)
        assert "it is an id from a workflow: that of a group" in app.operations.tasks.why(members.id).text


def test_a_workflow_whose_last_runs_were_not_recorded_leaves_the_list_or_fails(tmp_path):
    with make_app(broker=f"sqlite:///{tmp_path}/celeriac.db") as app:
        first, other = (
            app.signature("add", (1, 1), immutable=True),
            app.signature("add", (1, 1), queue="other", immutable=True),
        )
        results = [chain(first, other).delay(), group(first, other).delay(), chord([first, other], other).delay()]
        broken = chain(first, app.signature("fail", queue="other"), other).delay()
        with start_worker(app, perform_ping_check=False):
            becomes(lambda: set(listed(app, "running")), {result.id for result in (*results, broken)})
        with start_worker(app, perform_ping_check=False, task_history=False, queues=["other"]):
            for result in results:
                result.get(timeout=WAIT_S)
            broken.get(timeout=WAIT_S, propagate=False)
        assert {key: each.state for key, each in listed(app).items()} == {broken.id: "FAILURE"}
        assert app.operations.tasks.why(broken.id).failed_id == broken.parent.id
        assert app.history.workflow_index().newest("open", None, 10) == []
        app.operations.failures.retrying(broken.parent.id).run()
        assert {key: each.state for key, each in listed(app).items()} == {broken.id: "RUNNING"}


def test_a_revoked_delayed_task_keeps_its_name_and_is_marked_in_its_queue(url):
    with make_app(broker=url) as app:
        result = app.send_task("add", (1, 2), countdown=3600)
        other = app.send_task("add", (3, 4), countdown=3600)
        app.operations.tasks.revoke(result.id)
        queues = app.operations.queues
        for tasks in (queues.peek("celery"), queues.search("celery", WaitingFilter(state="delayed")).tasks):
            assert {task.message.id: task.is_revoked for task in tasks} == {result.id: True, other.id: False}
        details = app.operations.tasks.describe(result.id)
        assert (details.name, details.args, details.state) == ("add", "(1, 2)", "REVOKED")


def test_a_workflow_whose_messages_the_node_cannot_decode_is_listed_under_one_of_its_steps(tmp_path):
    settings = {"task_blob_store": str(tmp_path / "blobs"), "task_blob_bytes_min": 1}
    with make_app(broker=f"sqlite:///{tmp_path}/celeriac.db", **settings) as app:
        add = app.signature("add", (1, 1), immutable=True)
        fine, last = chain(add, chord([add, add], add)).delay(), chain(add, app.signature("fail"), add).delay()
        with start_worker(app, perform_ping_check=False):
            fine.get(timeout=WAIT_S)
            becomes(lambda: {key: each.state for key, each in listed(app).items()}, {last.parent.id: "FAILURE"})
            becomes(lambda: app.operations.tasks.why(last.id).failed_id, last.parent.id)

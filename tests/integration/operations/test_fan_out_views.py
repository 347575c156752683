"""What an operator sees of tasks that wait for many others, and of cancelled workflows, with a real worker."""

import json

import pytest

from celeriac import chain, chord, durable, group
from celeriac.cli import main
from celeriac.result import Progress
from celeriac.testing.worker import start_worker
from support.apps.shop_jobs import make_app
from support.databases import new_url
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(request, tmp_path):
    store = getattr(request, "param", "sqlite")
    if store == "sqlite":
        url = f"sqlite:///{tmp_path}/celeriac.db"
    else:
        url = request.getfixturevalue("redis_url") if store == "redis" else new_url(request, store, tmp_path)
    with make_app(broker=url) as app:

        @app.task(name="calls", durable=True, shared=False)
        def calls(workflow):
            return durable.call("parts", app.signature(workflow))

        @app.task(name="replaces", bind=True, shared=False)
        def replaces(self, workflow):
            return self.replace(app.signature(workflow))

        yield app


def working(app, task_history=True, **options):
    """The history is complete when the block has ended."""
    return start_worker(app, perform_ping_check=False, task_history=task_history, **options)


def add(app, **options):
    return app.signature("add", (1, 1), immutable=True, **options)


def listed(app):
    return {each.id: each.state for each in app.operations.workflows.list().workflows}


@pytest.mark.parametrize(
    "shop",
    ["sqlite", *(pytest.param(name, marks=pytest.mark.proof) for name in ("redis", "postgres", "mysql"))],
    indirect=True,
)
def test_the_commands_show_how_many_members_have_ended(shop, capsys):
    parts = [add(shop), add(shop, queue="other")]
    results = [shop.tasks["replaces"].delay(shape) for shape in (group(parts), chord(parts, add(shop)))]
    results.append(shop.tasks["calls"].delay(group(parts)))
    with working(shop):
        eventually(lambda: {result.progress() for result in results} == {Progress(1, 2)}, WAIT_S)
    task_id = results[0].id
    assert sorted(each.name for each in shop.operations.workflows.list().workflows) == ["calls", "replaces", "replaces"]
    for command in ("task", "result"):
        main([command, task_id], app=shop)
        assert "50%  1/2" in "".join(capsys.readouterr())
    main(["result", task_id, "--follow", "--json", "--wait", "1"], app=shop)
    assert Progress(1, 2).as_meta() in [json.loads(line)["result"] for line in capsys.readouterr().out.splitlines()]


def test_internal_tasks_are_in_no_list_or_graph(shop):
    results = {name: shop.tasks[name].delay(group(add(shop) for _ in range(10))) for name in ("calls", "replaces")}
    failed = shop.tasks["calls"].delay(
        group(shop.signature("fail", ("no",)), add(shop), shop.signature("fail", ("never",)))
    )
    with working(shop):
        for result in (*results.values(), failed):
            result.get(WAIT_S, propagate=False)
    assert listed(shop) == {failed.id: "FAILURE"}
    assert {run.name for run in shop.history.search(limit=100).runs} == {"add", "fail", "calls", "replaces"}
    assert shop.history.search(name="celery.accumulate").runs
    assert [step.name for step in shop.operations.workflows.graph(failed.id).failed] == ["fail", "fail", "calls"]
    for name, result in results.items():
        graph = shop.operations.workflows.graph(result.id)
        assert (graph.name, graph.states) == (name, {"SUCCESS": 11})
        assert sorted(node.name for node in graph.nodes) == [*["add"] * 6, name]
        assert shop.operations.tasks.describe(result.id).name == name


def test_a_cancellation_is_no_failure_but_an_expiry_is(shop):
    steps = chain(add(shop), add(shop), add(shop)).delay()
    body = chord([add(shop), add(shop)], add(shop)).delay()
    members = group(add(shop), add(shop)).delay()
    unfinished = group(add(shop), add(shop, queue="other")).delay()
    broken = group(add(shop), shop.signature("fail", ("no",))).delay()
    expired = chain(add(shop, expires=-1), add(shop)).delay()
    expired_durable = chain(shop.tasks["calls"].s(None).set(expires=-1), add(shop)).delay()
    revoked = [each.id for each in (steps.parent, body.parent[0], members[1], unfinished[0], broken[0])]
    shop.operations.tasks.revoke(revoked)
    awaited = [*revoked, broken[1].id, expired.parent.id, expired_durable.parent.id]
    with working(shop):
        eventually(lambda: all(map(shop.history.runs, awaited)), WAIT_S)
    failed = dict.fromkeys([broken.id, expired.id, expired_durable.id], "FAILURE")
    assert listed(shop) == {unfinished.id: "RUNNING", **failed}
    graph = shop.operations.workflows.graph(steps.id)
    assert (graph.failed, "REVOKED" in graph.states) == ([], True)
    assert "of its workflow was cancelled" in shop.operations.tasks.why(body.id).text


def test_a_cancellation_that_no_worker_has_recorded_is_no_failure_either(shop):
    parts = [add(shop), add(shop, queue="nowhere")]
    cancelled = [each.delay() for each in (chain(parts), group(parts), chord(parts, add(shop)))]
    expired = chain(add(shop), add(shop, queue="other", expires=-1), add(shop)).delay()
    with working(shop):
        eventually(lambda: len(shop.history.search().runs) == len(listed(shop)) == 4, WAIT_S)
    for result in cancelled:
        result.revoke()
    with working(shop, task_history=False, queues=["other"]):
        expired.get(WAIT_S, propagate=False)
    assert listed(shop) == {expired.id: "FAILURE"}

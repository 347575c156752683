"""The commands that change weights and bursts, and what `why` says about them."""

from __future__ import annotations

import json

import pytest

from celeriac import Celeriac, Limit, durable
from celeriac.cli import main
from celeriac.testing import Sandbox

pytestmark = pytest.mark.slow

DAILY = Limit("daily", rate="24/d", burst=2)


@pytest.fixture
def app(tmp_path):
    with Celeriac("shares", broker=f"sqlite:///{tmp_path}/store.db", set_as_current=False) as app:
        app.task(name="index", fair_by="tenant", then_by="upload", shared=False)(lambda tenant, upload=1: None)
        app.task(name="look_up", fair_by="tenant", limits=[DAILY], shared=False)(lambda tenant: None)
        app.task(name="call", fair_by="api_token", shared=False)(lambda api_token: None)
        yield app


@pytest.fixture
def run(app, capsys):
    def run(command, status=0):
        assert main(command.split(), app=app) == status
        return "".join(capsys.readouterr())

    return run


def test_a_weight_is_set_listed_and_cleared(app, run):
    assert "No key has a weight" in run("weights")
    assert "The weight of tenant=acme is now 3; it was 1." in run("weights set tenant=acme 3")
    assert "No change" in run("weights set tenant=acme 3")
    assert run("weights list").split() == ["key", "weight", "tenant=acme", "3"]
    assert json.loads(run("weights --json")) == [{"key": "tenant=acme", "weight": 3}]

    app.tasks["index"].delay("acme")
    assert "tenant=acme (weight 3)" in run("queues keys celery")
    assert "is now 1; it was 3." in run("weights clear tenant=acme")
    assert app.operations.queues.weights() == {}


def test_a_secret_key_is_not_shown(run):
    assert "s3cr3t" not in run("weights set api_token=s3cr3t 2") + run("weights")


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("tenant=acme 0", "expected a whole number from 1 to 1000"),
        ("tenant=acme 1.5", "not a valid integer"),
        ("acme 2", "tenant=acme"),
        ("tennant=acme 2", "did you mean 'tenant'?"),
    ],
)
def test_a_wrong_weight_changes_nothing(app, capsys, arguments, text):
    assert main(["weights", "set", *arguments.split()], app=app) != 0
    assert text in capsys.readouterr().err
    assert app.operations.queues.weights() == {}


def test_a_burst_is_changed_and_reset(app, run):
    assert "burst 2 of 2 left" in run("limits")
    assert "burst 50 of 50 left, changed" in run("limits set daily --burst 50")
    assert "is not a whole number from 1" in run("limits set daily --burst 0", status=2)
    assert "burst 2 of 2 left" in run("limits reset daily")


def why(app, result):
    return app.operations.tasks.why(result.id).text


def test_why_names_the_weights_the_nested_turn_and_a_higher_priority(app):
    index = app.tasks["index"]
    with Sandbox(app):
        acme, globex = index.delay("acme"), index.delay("globex")
        assert why(app, acme).endswith(
            "takes turns with the other keys; within tenant=acme, the values of upload take turns"
        )

        app.operations.queues.set_weight("tenant=acme", 3)
        assert "keys; tenant=acme has the weight 3; within" in why(app, acme)
        assert "keys; tenant=globex has the weight 1, and another key that it takes turns with has 3; within" in why(
            app, globex
        )

        urgent = index.apply_async(["acme"], priority="high")
        assert "keys; a call of index with tenant=acme has a higher priority; tenant=acme" in why(app, acme)
        assert "priority" not in why(app, urgent) + why(app, globex)


def test_why_names_a_spent_burst_and_an_urgent_call_at_the_same_limit(app):
    look_up = app.tasks["look_up"]
    with Sandbox(app) as sandbox:
        app.operations.queues.set_weight("tenant=acme", 3)
        *_, late = (look_up.delay("acme") for _ in range(4))
        sandbox.advance(600)
        spent = "'daily' (24/d, a burst of 2), because its burst is spent; it is"
        assert spent in why(app, late)
        assert why(app, late).endswith(
            "with tenant=acme; tenant=acme has the weight 3; 1 call is ahead of it in that line. "
            "At this rate it starts in about 1 hour 50 minutes"
        )

        urgent = look_up.apply_async(["globex"], priority="high")
        sandbox.advance(1)
        assert "a call of look_up with a higher priority waits for the limit 'daily' too" in why(app, late)
        assert "priority" not in why(app, urgent)


def test_why_names_an_urgent_step_at_the_same_limit(app):
    @app.task(durable=True, shared=False)
    def sync():
        for page in range(3):
            durable.step(durable.Step(f"page {page}", limits=[DAILY]), int)

    with Sandbox(app) as sandbox:
        sync.apply_async(priority="high")
        sandbox.advance(1)
        late = app.tasks["look_up"].delay("acme")
        sandbox.advance(1)
        assert "its burst is spent, where work of a higher priority is next" in why(app, late)


def test_why_names_a_permit_that_a_durable_task_keeps_while_its_step_waits(app):
    @app.task(durable=True, limits=[Limit("lock", max_concurrency=1, by="account")], shared=False)
    def sync(account):
        for page in range(3):
            durable.step(durable.Step(f"page {page}", limits=[DAILY]), int)

    with Sandbox(app) as sandbox:
        first = sync.delay("a")
        sandbox.advance(1)
        second = sync.delay("a")
        sandbox.advance(600)
        assert f"(1 at a time), which is in use by the durable task {sync.name}[{first.id}]; " in why(app, second)
        assert why(app, second).endswith("A durable task keeps its permit until it ends or its own code waits")
        assert app.operations.tasks.why(second.id).holder_ids == (first.id,)


def test_a_key_under_which_nothing_waits_is_reported_with_the_nearest(app, run):
    app.tasks["index"].delay("acme")

    assert "waits" not in run("weights set tenant=acme 3") + run("weights clear tenant=acmee")
    assert "No task waits under that key now; did you mean 'tenant=acme'?" in run("weights set tenant=acmee 3")
    for key in ("tenant==acme", "tenant_id=acme"):
        assert run(f"weights set {key} 3").count("did you mean 'tenant=acme'?") == 1

"""Pausing one task by its name, with the sandbox as the worker."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.cli import main
from celeriac.operations import NotFound
from celeriac.testing import Sandbox


@pytest.fixture
def app(tmp_path):
    with Celeriac("pauses", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as opened:
        yield opened


def define(app, **options):
    runs = []

    @app.task(name="index", shared=False, **options)
    def index(tenant, number):
        runs.append(number)

    return index, runs


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"acks_late": False},
        {"rate_limit": "1/s"},
        {"rate_limit": "1/m", "limit_by": "tenant"},
        {"max_concurrency": 1},
        {"fair_by": "tenant"},
        {"ordered_by": "tenant"},
        {"durable": True},
    ],
    ids=str,
)
def test_the_calls_of_a_paused_task_wait_in_order_while_others_run(app, sandbox, options):
    index, runs = define(app, **options)
    other = app.task(name="other", shared=False)(lambda: "ran")
    queues = app.operations.queues
    for _ in range(2):
        results = [index.delay("acme", number) for number in range(5)]
        queues.pause_task("index")
        assert other.delay().get() == "ran"
        sandbox.advance(600)
        assert not runs
        assert queues.paused_tasks() == ["index"]
        (counts,) = queues.list("celery", exact=True)
        assert (counts.ready, counts.blocked) == (0, 5)
        assert app.operations.tasks.why(results[-1].id).kind == "task_paused"
        queues.resume_task("index")
        sandbox.advance(600)
        assert runs == [0, 1, 2, 3, 4]
        runs.clear()


def test_a_key_that_is_paused_meanwhile_stays_paused_when_its_task_is_resumed(app, sandbox):
    index, runs = define(app, fair_by="tenant")
    queues = app.operations.queues
    queues.pause_task("index")
    index.delay("acme", 1)
    index.delay("globex", 2)
    sandbox.advance(1)
    queues.pause("celery", key="tenant=acme")
    queues.resume_task("index")
    sandbox.advance(1)
    assert runs == [2]


def test_a_task_that_is_registered_after_a_pause_runs(app, sandbox):
    index, runs = define(app)
    app.operations.queues.pause_task("index")
    index.delay("acme", 1)
    sandbox.advance(1)
    assert app.task(name="later", shared=False)(lambda: "ran").delay().get() == "ran"
    assert not runs


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "args", "expected"),
    [("map", ([1, 2],), "[1, 2]"), ("starmap", ([(1,), (2,)],), "[1, 2]"), ("chunks", ([(1,), (2,)], 1), "[[1], [2]]")],
)
def test_a_map_of_a_paused_task_waits_and_then_continues_its_workflow(app, sandbox, method, args, expected):
    runs = []
    note = app.task(name="note", shared=False)(lambda number: runs.append(number) or number)
    show = app.task(name="show", shared=False)(lambda value: f"{value}")
    app.operations.queues.pause_task("note")
    result = (getattr(note, method)(*args) | show.s()).delay()
    sandbox.advance(900)
    assert not runs
    app.operations.queues.resume_task("note")
    sandbox.advance(31)
    assert (sorted(runs), result.get()) == ([1, 2], expected)


@pytest.mark.parametrize("method", ["map", "starmap"])
def test_why_names_the_pause_that_holds_a_map(app, capsys, tmp_path, method):
    app.conf.broker_url = f"sqlite:///{tmp_path}/tasks.db"
    index, _ = define(app)
    app.operations.queues.pause_task("index")
    result = getattr(index, method)([("acme", 1)]).delay()
    assert main(["why", result.id], app=app) == 0
    out, err = capsys.readouterr()
    assert "paused task 'index'" in out
    assert "queues resume --task index" in err


def test_a_map_that_is_applied_locally_ignores_the_pause(app, sandbox):
    index, runs = define(app)
    app.operations.queues.pause_task("index")
    index.starmap([("acme", 1)]).apply()
    assert runs == [1]


def test_calls_count_as_ready_until_a_worker_moves_them_to_the_lane(app):
    index, _ = define(app)
    app.operations.queues.pause_task("index")
    index.delay("acme", 1)
    assert app.operations.queues.get("celery").ready == 1


def test_the_commands_tell_a_task_from_a_queue(app, capsys, tmp_path):
    app.conf.broker_url = f"sqlite:///{tmp_path}/tasks.db"
    index, _ = define(app)
    for words, code, text in [
        ("pause celery index", 2, "use `queues pause --task index`"),
        ("resume --task index", 0, "The task index was not paused."),
        ("pause --task index", 0, "Paused the task"),
        ("resume --task index", 0, "Resumed the task"),
    ]:
        assert main(["queues", *words.split()], app=app) == code
        assert text in "".join(capsys.readouterr())
    assert not any(each.paused for each in app.operations.queues.list())
    index.apply_async(("acme", 1), queue="index")
    assert main(["queues", "pause", "index"], app=app) == 0


def test_a_misspelled_name_is_refused(app, sandbox):
    define(app)
    for change in (app.operations.queues.pause_task, app.operations.queues.resume_task):
        with pytest.raises(NotFound, match="did you mean 'index'"):
            change("indx")

"""A task that has used up its retries gets them again, once for each retry by hand."""

from __future__ import annotations

import pytest

from celeriac import Celeriac, durable
from celeriac._core.model.marks.retry_rounds import ROUND_HEADER, grant_for, grant_key
from celeriac.signals import before_task_publish
from celeriac.testing import Sandbox

RETRIES = {"autoretry_for": (KeyError,), "max_retries": 2, "retry_backoff": 10, "retry_jitter": False}


@pytest.fixture
def app():
    with Celeriac("rounds", broker="memory://", set_as_current=False) as app:
        yield app


def failing(app, kind="plain", **options):
    """Return a task that always fails, and the counts of retries that its attempts see."""
    seen = []

    def attempt(task, key):
        seen.append(task.request.retries)
        if kind == "new headers":
            task.retry(countdown=1, max_retries=2, headers={"own": 1})
        if kind == "cleared headers":
            task.request.headers.clear()
        raise KeyError(key)

    async def on_loop(task, key):
        attempt(task, key)

    def in_step(task, key):
        durable.step("attempt", lambda: attempt(task, key))

    body = {"coroutine": on_loop, "step": in_step}.get(kind, attempt)
    return app.task(name="job", bind=True, **RETRIES | options)(body), seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("plain", {}),
        ("coroutine", {}),
        ("new headers", {"max_retries": 9}),
        ("cleared headers", {}),
        ("plain", {"max_retries": 9, "retry_kwargs": {"max_retries": 2}}),
        ("plain", {"acks_late": False}),
        ("plain", {"acks_on_failure": False}),
        ("plain", {"unique_for": 3600}),
        ("plain", {"debounce": 1}),
        ("plain", {"ordered_by": "key"}),
        ("plain", {"durable": True}),
        ("step", {"durable": True}),
    ],
    ids=str,
)
def test_each_retry_by_hand_gives_one_more_round(app, kind, options):
    task, seen = failing(app, kind, **options)
    with Sandbox(app) as sandbox:
        result = task.delay("key")
        for rounds in (1, 2, 3):
            sandbox.advance(35)  # enough only if the backoff starts again too
            assert (len(seen), result.state) == (3 * rounds, "FAILURE")
            assert app.operations.failures.retry(result.id).count == 1
    if kind != "step":  # a step has a count of its own
        assert seen == [0, 1, 2, 2, 1, 2, 2, 1, 2]


def test_an_item_of_a_batch_gets_its_retries_again(app):
    seen = []

    @app.batch_task(size=2, wait=1, **RETRIES)
    def job(items):
        seen.extend(items)
        raise KeyError

    with Sandbox(app) as sandbox:
        results = [job.delay(item) for item in "ab"]
        sandbox.advance(100)
        app.operations.failures.retry(results[0].id)
        sandbox.advance(100)
    assert (seen.count("a"), seen.count("b")) == (6, 3)


def test_a_receiver_that_removes_headers_causes_no_endless_retries(app, request):
    def remove(headers, **_):
        headers.pop(ROUND_HEADER, None)

    before_task_publish.connect(remove)
    request.addfinalizer(lambda: before_task_publish.disconnect(remove))
    task, seen = failing(app)
    with Sandbox(app) as sandbox:
        result = task.delay("key")
        sandbox.advance(100)
        app.operations.failures.retry(result.id)
        sandbox.advance(100)
    assert seen == [0, 1, 2, 2, 1, 2]


def test_a_later_call_with_the_same_id_gets_no_further_round(app):
    task, seen = failing(app)
    with Sandbox(app) as sandbox:
        task.apply_async(["key"], task_id="same")
        sandbox.advance(100)
        app.operations.failures.retry("same")
        sandbox.advance(100)
        seen.clear()
        task.apply_async(["key"], task_id="same")
        sandbox.advance(100)
    assert seen == [0, 1, 2]


@pytest.mark.parametrize("obstacle", ["protocol 1", "over a week in the queue"])
def test_a_task_without_a_grant_runs_once_more(app, obstacle):
    app.conf.task_protocol = 1 if obstacle == "protocol 1" else 2
    task, seen = failing(app)
    with Sandbox(app) as sandbox:
        result = task.delay("key")
        sandbox.advance(100)
        app.operations.queues.pause("celery")
        app.operations.failures.retry(result.id)
        sandbox.advance(1 if obstacle == "protocol 1" else "8 days")
        app.operations.queues.resume("celery")
        sandbox.advance(100)
    assert seen == [0, 1, 2, 2]


def test_a_forged_grant_changes_nothing_for_a_task_that_has_retries_left(app):
    task, seen = failing(app)
    with Sandbox(app) as sandbox:
        result = task.delay("key")
        sandbox.drain()
        app._celeriac.state_store.open("test").set(grant_key(result.id), grant_for(sandbox.sent[-1].message), None)
        sandbox.advance(100)
    assert seen == [0, 1, 2]

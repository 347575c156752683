"""Batch tasks in the sandbox, in eager mode and as plain functions."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from dataclasses import dataclass

import pydantic
import pytest

from celeriac import Celeriac, Task, chain, chord
from celeriac._client.integration import Integration
from celeriac.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded
from celeriac.testing import Sandbox


@pytest.fixture
def app(tmp_path):
    with Celeriac("batches", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


@pytest.fixture
def sandbox(app):
    with Sandbox(app) as opened:
        yield opened


def doubled(items):
    return [2 * item for item in items]


@pytest.fixture(params=["def", "async def"])
def define(app, request):
    """A function that returns a batch task of each kind with a given body, and the list of its batches."""

    def make(body=doubled, **options):
        batches = []

        def plain(items):
            batches.append(list(items))
            return body(items)

        async def coroutine(items):
            await asyncio.sleep(0)
            return plain(items)

        decorate = app.batch_task(**{"name": "store", "size": 3, "wait": 2, **options})
        return decorate(plain if request.param == "def" else coroutine), batches

    return make


@pytest.mark.parametrize(
    ("options", "function", "text"),
    [
        *(({"size": size}, doubled, "^size: ") for size in (0, 10_001, 1.5, True)),
        *(({"wait": wait}, doubled, "^wait: ") for wait in (-1, 61, None)),
        *(
            ({name: value}, doubled, f"^{name}: ")
            for name, value in [("atomic", True), ("bind", 1), ("durable", True), ("pool", "threads"), ("pydantic", 1)]
        ),
        *(({}, function, "exactly one parameter") for function in (lambda: 0, lambda a, b: 0, lambda *a: 0)),
    ],
)
def test_an_invalid_definition_is_refused(app, options, function, text):
    with pytest.raises(ValueError, match=text):
        app.batch_task(**{"size": 1, "wait": 1, **options})(function)


def test_a_batch_runs_when_it_is_full_or_its_first_item_has_waited(sandbox, define):
    store, batches = define()
    results = [store.delay(number) for number in range(4)]
    sandbox.advance(1.5)
    results.append(store.delay(items=4))
    assert batches == [[0, 1, 2]]
    sandbox.advance(0.5)
    assert batches == [[0, 1, 2], [3, 4]]
    assert [result.get() for result in results] == [0, 2, 4, 6, 8]
    assert store.delay(5).get() == 10


@pytest.mark.slow
def test_a_large_batch_fills_and_other_tasks_keep_their_order(app, sandbox):
    threads, order = [], []
    store = app.batch_task(name="store", size=2000, wait=1)(lambda _: threads.append(threading.current_thread()))
    note = app.task(name="note")(lambda text: order.append(text) or (text == "a" and bool(urgent.delay())))
    urgent = note.s("urgent").set(priority="high")
    for number in range(2000):
        store.delay(number)
    for text in "abc":
        note.delay(text)
    sandbox.drain()
    assert threads == [threading.current_thread()]
    assert order == ["a", "urgent", "b", "c"]


@pytest.mark.parametrize(
    ("body", "outcomes"),
    [
        (lambda _: None, ["None"] * 3),
        (lambda _: (1, KeyError("own"), 3), ["1", "KeyError('own')", "3"]),
        (lambda _: 1 / 0, ["ZeroDivisionError"] * 3),
        (lambda _: [1, 2], ["returned 2 values for 3 items"] * 3),
        (lambda _: {1, 2, 3}, ["returned set; return a list"] * 3),
        (lambda items: [items.pop() for _ in range(3)], ["2", "1", "0"]),
    ],
)
def test_each_item_gets_its_own_outcome(sandbox, define, body, outcomes):
    store, _ = define(body)
    results = [store.delay(number) for number in range(3)]
    for result, outcome in zip(results, outcomes, strict=True):
        assert outcome in repr(result.get(propagate=False))
        assert outcome != "ZeroDivisionError" or "1 / 0" in result.traceback


def test_only_the_failed_items_are_retried_and_kept(app, sandbox, define):
    bad = {1}
    store, batches = define(
        lambda items: [KeyError(item) if item in bad else item for item in items],
        autoretry_for=(KeyError,),
        max_retries=1,
        keep_failures=True,
    )
    results = [store.delay(number) for number in range(3)]
    sandbox.advance(600)
    assert batches == [[0, 1, 2], [1]]
    assert [result.state for result in results] == ["SUCCESS", "FAILURE", "SUCCESS"]
    bad.clear()
    app.operations.failures.retry([results[1].id])
    assert app.AsyncResult(results[1].id).get() == 1


@pytest.mark.parametrize("throw", [True, False])
def test_retry_in_the_function_retries_each_call_by_its_own_count(sandbox, define, throw):
    def body(items):
        return [item or store.retry(exc=KeyError("down"), countdown=10, throw=throw) for item in items]

    store, batches = define(body, max_retries=2, size=2)
    results = [store.delay(0), store.delay(1)]
    sandbox.advance(9)
    assert len(batches) == 1
    sandbox.advance(60)
    assert batches == [[0, 1], *[[0, 1] if throw else [0]] * 2]
    assert [result.state for result in results] == ["FAILURE", "FAILURE" if throw else "SUCCESS"]
    assert type(results[0].result) is KeyError


def test_retry_without_an_exception_loses_no_call(sandbox, define):
    store, batches = define(lambda items: items if len(batches) > 1 else store.retry())
    assert store.delay(1).get() == 1


def test_retry_works_in_a_batch_of_one(app, define):
    store, batches = define(lambda items: items if len(batches) == 2 else store.retry(exc=KeyError(), countdown=0))
    assert store.apply((1,)).get() == 1
    with pytest.raises(KeyError):
        asyncio.run(store(1)) if store._celeriac.runs_on_loop else store(1)


def test_every_call_that_has_no_retries_left_shows_the_traceback(sandbox, define):
    def body(_):
        try:
            return 1 / 0
        except ZeroDivisionError:
            return store.retry()

    store, _ = define(body, max_retries=0)
    results = [store.delay(number) for number in range(3)]
    sandbox.drain()
    assert all("1 / 0" in result.traceback for result in results)


def test_the_backoff_of_a_batch_that_raises_grows(sandbox, define):
    options = {"autoretry_for": (ZeroDivisionError,), "retry_backoff": 10, "retry_jitter": False}
    store, batches = define(lambda _: 1 / 0, size=1, **options)
    store.delay(1)
    sandbox.advance(29)
    assert len(batches) == 2


def test_a_revoked_or_unusable_call_leaves_the_others(app, sandbox, define):
    store, batches = define()
    first, revoked, last = store.delay(1), store.delay(2), store.delay(3)
    revoked.revoke()
    unusable = app.send_task("store", (1, 2))
    assert (first.get(), last.get(), revoked.state, batches) == (2, 6, "REVOKED", [[1, 3]])
    assert "exactly one item" in str(unusable.result)


def test_each_item_continues_its_workflow(app, sandbox, define):
    store, batches = define()
    total = app.task(name="total")(lambda numbers: sum(numbers, 0))
    assert chord([chain(store.s(number), store.s()) for number in range(3)], total.s()).delay().get() == 12
    assert batches == [[0, 1, 2], [0, 2, 4]]


def test_an_item_that_crashes_the_process_is_buried_alone(sandbox, define):
    store, _ = define(lambda items: sandbox.kill() if 1 in items else items)
    results = [store.delay(number) for number in range(3)]
    sandbox.advance(60)
    assert [result.state for result in results] == ["SUCCESS", "FAILURE", "SUCCESS"]
    assert [letter.message.id for letter in sandbox.dead()] == [results[1].id]


@pytest.mark.parametrize(
    ("option", "error"), [("soft_time_limit", SoftTimeLimitExceeded), ("time_limit", TimeLimitExceeded)]
)
def test_a_time_limit_covers_the_body_but_not_the_wait(app, sandbox, option, error):
    @app.batch_task(size=3, wait=30, **{option: 10})
    def slow(seconds):
        sandbox.advance(sum(seconds))

    assert slow.delay(9).get() is None
    assert [type(result.get(propagate=False)) for result in [slow.delay(6), slow.delay(6)]] == [error] * 2


class Event(pydantic.BaseModel):
    number: int


@dataclass
class Row:
    number: int


def test_items_and_results_can_be_models(app, sandbox):
    @app.batch_task(size=3, wait=1)
    def store(events: list[Event]) -> list[Row | Exception] | None:
        return [Row(event.number) for event in events]

    assert [result.get() for result in [store.delay(Event(number=1)), store.delay({"number": 2})]] == [Row(1), Row(2)]
    with pytest.raises(TypeError, match="argument events"):
        store.delay({"number": "x"})


def test_eager_and_plain_calls_run_batches_of_one(app, define):
    store, batches = define(lambda items: [item or KeyError(item) for item in items])
    call = (lambda item: asyncio.run(store(item))) if store._celeriac.runs_on_loop else store
    app.conf.task_always_eager = True
    assert (store.delay([1]).get(), call(2), store.map([3]).delay().get()) == ([1], 2, [3])
    assert batches == [[[1]], [2], [3]]
    with pytest.raises(KeyError):
        call(0)


def test_an_integration_and_a_base_class_enclose_the_batch_once(app, sandbox):
    seen = []

    class Framework(Integration):
        def run(self, request, body):
            seen.append("integration")
            return body()

    class Base(Task):
        def __call__(self, *args):
            seen.append("base")
            return super().__call__(*args)

    app.integration = Framework()
    store = app.batch_task(name="store", size=2, wait=1, base=Base)(lambda items: seen.append([*items]))
    assert [result.get() for result in [store.delay(1), store.delay(2)]] == [None, None]
    assert seen == ["base", "integration", [1, 2]]


SHARED = """
from celeriac import Celeriac, shared_batch_task
from celeriac.testing import Sandbox

store = shared_batch_task(name="store", size=2, wait=1)(lambda items: [len(items)] * len(items))
with Sandbox(Celeriac(broker="memory://")):
    assert [result.get() for result in [store.delay(1), store.delay(2)]] == [2, 2]
"""


@pytest.mark.slow
def test_a_shared_batch_task_belongs_to_the_current_app():
    subprocess.run([sys.executable, "-c", SHARED], check=True)  # here it would join the apps of all later tests

"""One name for the steps of many items, which come in another order in a replay."""

import asyncio
from dataclasses import dataclass

import pytest

from celeriac import durable
from celeriac.durable import JournalMismatch


@dataclass
class Page:
    id: str


class Row:
    def __init__(self, name):
        self.id = name


@pytest.fixture
def save(did):
    """Return a function that saves an item, and fails the first time that it gets the item ``c``."""
    outages = [ConnectionError()]

    def save(item):
        name = getattr(item, "id", item)
        if name == "c" and outages:
            raise outages.pop()
        did(name)

    return save


def orders(first, later):
    """Return a function that gives one order of the items to the first run, and another to the replays."""
    runs = iter([first])
    return lambda: next(runs, later)


@pytest.mark.parametrize("form", ["argument", "lambda", "dataclass"])
@pytest.mark.parametrize("replayed", ["dcba", "cabd", "zabcd", "cd"])
def test_a_replay_stops_before_it_repeats_or_skips_an_item(app, sandbox, did, save, replayed, form):
    items = orders("abcd", replayed)

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    def crawl():
        for item in items():
            if form == "lambda":
                durable.step("save", lambda: save(item))  # noqa: B023 - called at once
            else:
                durable.step("save", save, Page(item) if form == "dataclass" else item)

    with pytest.raises(JournalMismatch, match=r'name each step by its item, as in f"save \{item.id\}"'):
        crawl.delay().get()
    assert did == ["a", "b"]


def test_a_replay_after_a_kill_stops_too(app, sandbox, did):
    items = orders("abc", "cba")

    @app.task(durable=True)
    def crawl():
        for item in items():
            durable.step("save", did, item)

    sandbox.crash_at("after_record", crawl, step="save")
    with pytest.raises(JournalMismatch, match="'save#3' has the function and arguments that 'save' had"):
        crawl.delay().get()
    assert did.count("a") == 1


def test_calls_are_checked_like_steps(app, sandbox, did):
    items = orders("ab", "ba")

    @app.task
    def save(item):
        did(item)

    @app.task(durable=True)
    def crawl():
        for item in items():
            durable.call("save", save.s(item))

    with pytest.raises(JournalMismatch, match="'save#2' has the function and arguments that 'save' had"):
        crawl.delay().get()
    assert did == ["a"]


@pytest.mark.parametrize("next_call", ["step", "replace"])
def test_a_loop_that_has_shrunk_stops_before_the_work_after_it(app, sandbox, did, save, next_call):
    @app.task
    def report():
        did("report")

    @app.task(durable=True, bind=True, autoretry_for=(ConnectionError,))
    def announce(self):
        for row in [row for row in "abcd" if row not in did]:
            durable.step("mail", save, row)
        return durable.step("report", did, "report") if next_call == "step" else self.replace(report.s())

    with pytest.raises(JournalMismatch, match="'mail' has the function and arguments that 'mail#3' had"):
        announce.delay().get()
    assert did == ["a", "b"]


def test_the_retry_of_a_failed_task_stops_if_its_loop_has_shrunk(app, sandbox, did, save):
    @app.task(durable=True)
    def announce():
        for row in [row for row in "abcd" if row not in did]:
            durable.step("mail", save, row)
        durable.step("report", did, "report")

    result = announce.delay()
    sandbox.drain()
    app.operations.failures.retry(result.id)
    sandbox.drain()

    assert isinstance(result.result, JournalMismatch)
    assert did == ["a", "b"]


@pytest.mark.parametrize("values_differ", [False, True])
def test_a_finished_loop_may_change_its_order_if_its_values_are_equal(app, sandbox, did, values_differ):
    items = orders("abc", "cab")

    @app.task(durable=True)
    def crawl():
        for item in items():
            durable.step("save", did, item, item if values_differ else None)
        durable.sleep("rest", 60)

    error = crawl.delay().get(propagate=False)
    assert isinstance(error, JournalMismatch) if values_differ else error is None
    assert did == ["a", "b", "c"]


@pytest.mark.parametrize("prices", [[10, 12, 12], [10, 12, 10], [10, 11, 12], [10, 10, 10]])
def test_arguments_that_have_only_changed_do_not_stop_a_replay(app, sandbox, did, prices):
    def charge(price):
        return did(price, len(did))

    @app.task(durable=True)
    def subscription():
        price = prices[min(len(did), 2)]
        for _ in range(3):
            durable.step("charge", charge, price)
            durable.sleep("month", 60)

    subscription.delay().get()
    assert did == prices


def test_steps_that_are_named_by_the_items_of_a_step_each_run_once(app, sandbox, did, save):
    items = orders("abcd", "dcba")

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    def crawl():
        for item in durable.step("find", items):
            durable.step(f"save {item}", save, Row(item))

    crawl.delay().get()
    assert did == ["a", "b", "c", "d"]


def test_steps_that_are_named_by_items_in_another_order_repeat_nothing(app, sandbox, did, save):
    items = orders("abcd", "dcba")

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    def crawl():
        for item in items():
            durable.step(f"save {item}", save, Row(item))

    with pytest.raises(JournalMismatch, match="it is new"):
        crawl.delay().get()
    assert did == ["a", "b"]


def test_a_branch_for_each_item_needs_no_order(app, sandbox, did, save):
    items = orders("abcd", "dcba")

    async def fetch_and_save(item):
        page = await durable.astep(f"fetch {item}", str, item)
        await durable.astep(f"save {item}", save, page)

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    async def crawl():
        await asyncio.gather(*map(fetch_and_save, items()))

    crawl.delay().get()
    assert sorted(did) == ["a", "b", "c", "d"]


def test_the_order_of_objects_is_not_checked(app, sandbox, did, save):
    items = orders("abcd", "dcba")

    @app.task(durable=True, autoretry_for=(ConnectionError,))
    def crawl():
        for item in items():
            durable.step("save", save, Row(item))

    crawl.delay().get()
    assert did == ["a", "b", "b", "a"]


def test_arguments_that_only_happen_to_move_stop_a_replay(app, sandbox, did):
    @app.task(durable=True)
    def book():
        today = len(did)
        for days in range(2):
            durable.step("book", str, today + days)
        durable.step("next day", did, "next day")
        durable.sleep("night", 60)

    with pytest.raises(JournalMismatch, match="'book' has the function and arguments that 'book#2' had"):
        book.delay().get()

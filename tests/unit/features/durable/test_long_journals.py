"""Long journals: their pages, and the races between a call that stays in its run and its relay."""

import itertools
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from celeriac import durable
from celeriac._features.durable import drivers
from celeriac._features.durable.journals.offers import accept_offer
from celeriac._features.durable.journals.views import read_journal
from celeriac.adapters.sqlite.kv import SqliteKv
from celeriac.exceptions import BackendUnavailable
from celeriac.testing import Sandbox, node


def lengthen_journal(entry_count=50):
    for _ in range(entry_count):
        durable.done("filler")
    durable.sleep("first", 1)


@pytest.fixture
def sandbox(app):
    with Sandbox(app, schedules=False) as sandbox:
        yield sandbox


@pytest.fixture
def stays(monkeypatch):
    """Let waits stay, as a worker with one slot does."""
    frame_of = node._frame_of
    monkeypatch.setattr(node, "_frame_of", lambda job: replace(frame_of(job), may_stay=True))


@pytest.fixture
def caller(app, stays):
    child = app.task(name="child")(lambda number: number)

    @app.task(durable=True)
    def caller(count, timeout=None):
        lengthen_journal()
        return [durable.call("child", child.s(number), timeout=timeout) for number in range(count)]

    return caller


def offer_ids(sandbox):
    return [sent.kwargs["offer"] for sent in sandbox.sent if "offer" in sent.kwargs]


def child_count(sandbox):
    return sum(sent.message.task == "child" for sent in sandbox.sent)


def test_in_the_sandbox_every_wait_suspends(app, sandbox):
    @app.task(durable=True)
    def task():
        lengthen_journal()
        durable.sleep("short", 0.01)

    task.delay().get()
    assert [run.state for run in sandbox.ran] == ["SUSPENDED", "SUSPENDED", "SUCCESS"]


@pytest.mark.usefixtures("stays")
@pytest.mark.parametrize("fault", ["kill", "revocation"])
def test_a_sleep_that_stays_keeps_its_deadline_and_can_be_cancelled(app, sandbox, monkeypatch, fault):
    began_times = []

    def sleep(_duration_s):
        began_times.append(sandbox.clock.wall())
        sandbox.clock.move_to(sandbox.clock.monotonic() + 0.05)
        if fault == "kill":
            sandbox.kill()
        result.revoke()

    @app.task(durable=True)
    def task():
        lengthen_journal(500)
        durable.sleep("short", 0.19)

    monkeypatch.setattr(drivers, "time", SimpleNamespace(sleep=sleep))
    result = task.delay()
    sandbox.advance("5 minutes")
    step = read_journal(app, result.id).steps[-1]
    assert [step.started_at] == began_times
    assert (step.outcome, result.state) == (("value", "SUCCESS") if fault == "kill" else ("cancelled", "REVOKED"))


@pytest.mark.parametrize(("timeout", "relay_count"), [(None, 1), (60, 0)])
def test_with_one_slot_only_the_first_call_stays_and_none_with_a_deadline(caller, sandbox, timeout, relay_count):
    assert caller.delay(3, timeout).get() == [0, 1, 2]
    assert (len(offer_ids(sandbox)), child_count(sandbox)) == (relay_count, 3)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill before", "kill after", "lost reply", "revocation"])
@pytest.mark.parametrize("fault_write", [1, 2])
@pytest.mark.parametrize("relay_write", [1, 2, 3])
def test_a_child_is_sent_once_whenever_its_relay_runs(
    app, caller, sandbox, monkeypatch, fault, fault_write, relay_write
):
    """After the relay is published, the run's writes are the withdrawal and the suspension.

    Before one write, the relay runs but is not committed. The sandbox delivers it again later.
    """
    writes = itertools.count(1)
    original = SqliteKv.compare_and_set
    relayed_messages = []

    def compare_and_set(store, *args):
        number = next(writes) if offer_ids(sandbox) else 0
        due_fault = fault if number == fault_write else None
        with monkeypatch.context() as patch:
            patch.setattr(SqliteKv, "compare_and_set", original)
            if number == relay_write:
                relayed_messages.extend(accept_offer(app, offer_ids(sandbox)[0]))
            if due_fault == "revocation":
                result.revoke()
        if due_fault == "kill before":
            sandbox.kill()
        is_written = original(store, *args)
        if due_fault == "kill after":
            sandbox.kill()
        if due_fault == "lost reply":
            raise BackendUnavailable("the reply was lost")
        return is_written

    monkeypatch.setattr(SqliteKv, "compare_and_set", compare_and_set)
    result = caller.delay(1)
    sandbox.advance("5 minutes")
    assert relayed_messages or relay_write > 1
    child_ids = [sent.id for sent in sandbox.sent if sent.message.task == "child"]
    assert len({*child_ids, *(message.id for message in relayed_messages)}) <= 1
    if fault == "revocation":
        assert result.state == "REVOKED"
        assert len(child_ids) <= 1
    else:
        assert (result.result, len(child_ids)) == ([0], 1)
    assert not accept_offer(app, offer_ids(sandbox)[0])


def test_a_journal_finds_each_page_by_its_name_and_goes_on_if_the_next_name_is_taken(app, sandbox):
    numbers = []

    @app.task(durable=True)
    def task():
        for number in range(40):
            durable.step("step", numbers.append, number)
            if number == 19:
                durable.wait_for("go")
        durable.sleep("last", 1)

    result = task.apply_async(task_id="id")
    sandbox.drain()
    store = app._celeriac.state_store.open("test")
    journal = msgspec.msgpack.decode(store.get_many(["durable:id"])[0])
    pages = store.get_many([f"page:{name}:durable:id" for name in journal["pages"]])
    steps = {key: step for page in pages for key, step in msgspec.msgpack.decode(page).items()}
    assert len(pages) > 1
    assert len(steps) + len(journal["steps"]) == 20

    # The pages that this replaces stay, and occupy the next short name.
    store.set("page:0123456789ab:durable:id", msgspec.msgpack.encode(steps), 60)
    store.set("durable:id", msgspec.msgpack.encode(journal | {"pages": ["0123456789ab"]}), 60)
    result.notify("go")
    result.get()
    assert numbers == [*range(40)]

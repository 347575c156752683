"""Tasks whose blocks or undos are changed by a deploy while they wait."""

from contextlib import nullcontext, suppress

import pytest

from celeriac import durable
from celeriac.exceptions import JournalMismatch
from support.undoing import WORKER_KINDS, Declined, Orders


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


@pytest.fixture
def release():
    """The edits that are deployed."""
    return set()


@pytest.fixture
def order(orders, release):
    async def order():
        if "new step" in release:
            await orders.step("fee")
        if "raises" in release:
            raise LookupError
        if "returns" in release:
            return

        name = "payment" if "renamed" in release else "charge"
        with nullcontext() if "removed" in release else orders.undo(name, "-new" * ("arguments" in release)):
            await orders.step("charge")
            await orders.wait()
            await orders.wait("stock")
            await orders.step("ship")

    return orders.task(order)


@pytest.mark.parametrize("edit", ["renamed", "removed", "new step", "returns"])
@pytest.mark.parametrize("then", ["cancel", "roll back"])
def test_code_that_cannot_leave_an_open_block_stops_before_any_work(orders, order, release, edit, then):
    orders.start(order)
    release.add(edit)
    assert orders.replay_problem() is not None

    orders.result.notify("stock")
    orders.approve()
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge"), JournalMismatch)

    if then == "cancel":
        orders.cancel()
        assert orders.outcome == ("REVOKED", "charge, -charge")
    else:
        release.clear()
        orders.retry()
        assert orders.outcome == ("SUCCESS", "charge, ship")


@pytest.mark.parametrize("edit", ["renamed", "removed", "new step", "raises", "returns", "arguments"])
@pytest.mark.parametrize("was_killed", [False, True])
def test_a_cancellation_runs_the_old_undo_once(orders, order, release, edit, was_killed):
    if was_killed:
        orders.during("charge", orders.revoke, lambda: release.add(edit), orders.sandbox.kill)
    orders.start(order)
    release.add(edit)
    orders.cancel()
    assert (orders.outcome[0], [each for each in orders.ledger if each != "charge"]) == ("REVOKED", ["-charge"])


def test_the_journal_keeps_the_first_signature(orders, order, release):
    orders.start(order)
    release.add("arguments")
    assert orders.replay_problem() is None
    orders.approve()
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge, -charge")


@pytest.mark.parametrize("has_run", [False, True])
def test_an_added_block_counts_from_the_next_run(orders, order, release, has_run):
    release.add("removed")
    orders.start(order)
    release.clear()
    assert "new or wider" in orders.replay_problem()

    if has_run:
        orders.approve()
        assert orders.replay_problem() is None
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge" + ", -charge" * has_run)


@pytest.fixture
def resized(orders, release):
    """An order whose two waits are inside its block only if that is wide."""

    async def order():
        with orders.undo("charge"):
            await orders.step("charge")
            if "wide" in release:
                await orders.wait()
                await orders.wait("stock")
        if "wide" not in release:
            await orders.wait()
            await orders.wait("stock")
        await orders.wait("review")

    return order


@pytest.mark.parametrize("has_run", [False, True])
def test_a_widened_block_counts_from_the_next_run(orders, resized, release, has_run):
    orders.start(resized)
    release.add("wide")
    assert "new or wider" in orders.replay_problem()

    if has_run:
        orders.approve()
        assert orders.replay_problem() is None
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge" + ", -charge" * has_run)


def test_a_narrowed_block_is_left_by_the_next_run(orders, resized, release):
    release.add("wide")
    orders.start(resized)
    release.clear()
    assert "ends sooner" in orders.replay_problem()
    orders.approve()
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge")


@pytest.mark.parametrize("edit", ["added", "renamed", "removed", "raises", "new step"])
def test_a_change_to_a_block_that_the_task_has_left_undoes_nothing(orders, release, edit):
    async def order():
        name = "payment" if "renamed" in release else "charge"
        has_block = "removed" not in release and (edit != "added" or release)
        with orders.undo(name) if has_block else nullcontext():
            await orders.step("charge")
            if "raises" in release:
                raise LookupError
            if "new step" in release:
                await orders.step("fee")
        await orders.step("ship")
        await orders.wait()
        await orders.wait("review")

    orders.start(order)
    release.add(edit)
    is_broken = edit in ("raises", "new step")
    assert (orders.replay_problem() is not None) == is_broken

    orders.approve()
    assert orders.outcome[0] == ("FAILURE" if is_broken else "WAITING")
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge, ship")


@pytest.mark.parametrize("where", ["before", "inside"])
def test_an_error_that_changed_code_raises_and_handles_in_a_replay_undoes_nothing(orders, release, where):
    async def order():
        with suppress(LookupError), orders.undo("charge"):
            if where == "before" and release:
                raise LookupError
            await orders.step("charge")
            if release:
                raise LookupError
            await orders.step("ship")
            await orders.wait()
        await orders.step("mail")

    orders.start(order)
    release.add("raises")
    orders.approve()
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge, ship"), JournalMismatch)


def test_a_replay_that_returns_from_a_handler_does_not_owe_a_block_that_was_left(orders, release):
    async def order():
        with suppress(LookupError):
            with orders.undo("charge"):
                await orders.step("charge")
                if release:
                    raise LookupError
                await orders.step("ship")
            await orders.wait()

    orders.start(order)
    release.add("raises")
    orders.approve()
    assert orders.outcome[1] == "charge, ship"


def test_a_version_check_gives_a_new_block_only_to_new_tasks(orders, release):
    async def order():
        with orders.undo("charge") if release and durable.changed("refund") else nullcontext():
            await orders.step("charge")
            await orders.wait()
            await orders.wait("stock")

    orders.start(order)
    release.add("block")
    assert orders.replay_problem() is None
    orders.approve()
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge")


@pytest.mark.parametrize("has_run", [False, True])
def test_a_changed_annotation_of_an_earlier_step_does_not_keep_the_undo_from_running(app, sandbox, release, has_run):
    orders = Orders(app, sandbox, "function")

    def old_quote() -> str:
        return "cheap"

    def new_quote() -> int:
        return 1

    async def order():
        durable.step("quote", new_quote if release else old_quote)
        with orders.undo("charge"):
            await orders.step("charge")
            await orders.wait()

    orders.start(order)
    release.add("annotation")
    if has_run:
        orders.approve()
        assert orders.outcome == ("FAILURE", "charge")
    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge, -charge")


def test_a_task_that_is_no_longer_durable_is_still_undone(app, orders, order):
    orders.start(order)
    del app.tasks["order"]
    app.task(name="order", shared=False)(lambda: orders.work("plain"))
    assert "['charge']" in orders.replay_problem()

    orders.cancel()
    assert orders.outcome == ("REVOKED", "charge, -charge")


def test_the_undo_of_a_renamed_task_is_parked_under_its_old_name(app, orders):
    refund = [app.task(name="refund", shared=False)(lambda: orders.work("refund"))]

    async def order():
        with durable.undo("charge", refund[-1].s()):
            await orders.step("charge")
            await orders.wait()

    orders.start(order)
    refund.append(app.task(name="pay_back", shared=False)(lambda: orders.work("pay back")))
    assert orders.replay_problem() is None
    del app.tasks["refund"]
    assert "the undo refund" in orders.replay_problem()

    orders.cancel()
    assert orders.outcome == ("WAITING", "charge")
    assert [letter.message.task for letter in orders.sandbox.dead()] == ["refund"]


@pytest.mark.parametrize("where", ["in the handler", "for the undo"])
def test_a_dry_run_calls_no_undo(orders, release, where):
    async def order():
        try:
            with durable.undo("charge", orders.effect.s("-charge").set(countdown=60)):
                await orders.step("charge")
        except Declined:
            if where == "in the handler" and not release:
                await orders.wait()
        await orders.step("mail")

    orders.during("charge", Declined())
    orders.start(order)
    journal, sent_count = orders.journal, len(orders.sandbox.sent)
    assert orders.replay_problem() is None

    release.add("no wait")
    orders.replay_problem()
    assert (orders.journal, len(orders.sandbox.sent), orders.ledger) == (journal, sent_count, ["charge"])


def test_a_task_that_changed_code_has_stopped_in_a_handler_can_be_retried_after_a_rollback(orders, release):
    async def order():
        try:
            with orders.undo("card"):
                await orders.step("card")
        except Declined:
            await orders.step("notice" if release else "alert")
            await orders.wait()

    orders.during("card", Declined())
    orders.start(order)
    release.add("renamed")
    orders.approve()
    assert (orders.outcome, type(orders.value)) == (("FAILURE", "card, alert"), JournalMismatch)

    release.clear()
    orders.retry()
    assert orders.outcome == ("SUCCESS", "card, alert, -card")

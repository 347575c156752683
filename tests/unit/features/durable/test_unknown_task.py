"""Durable tasks whose messages reach a worker that lacks the task."""

import pytest

from celeriac._core.model.marks.durable import TIMER_S_MAX
from celeriac.operations import FailureFilter
from support.undoing import ORDER_ID, Orders


@pytest.fixture
def orders(app, sandbox):
    return Orders(app, sandbox, "function")


@pytest.fixture
def order(orders):
    """A task of which one call has charged, and waits."""

    async def order():
        with orders.undo("charge"):
            await orders.step("charge")
            await orders.wait()

    task = orders.task(order)
    orders.start(task)
    return task


def remove(orders, task):
    del orders.app.tasks[task.name]
    restart_worker(orders.sandbox)


def restore(orders, task):
    orders.app.tasks[task.name] = task
    restart_worker(orders.sandbox)
    orders.sandbox.advance(60)


def restart_worker(sandbox):
    if sandbox._node is not None:
        sandbox._discard_node(sandbox._node)


def parked_ids(orders):
    return {letter.message.id for letter in orders.sandbox.dead() if letter.parked}


def test_a_final_state_outlasts_the_revival_of_a_spent_timer(orders, order):
    orders.cancel()
    remove(orders, order)
    orders.sandbox.advance(TIMER_S_MAX + 60)
    assert parked_ids(orders) == {ORDER_ID}

    restore(orders, order)
    assert (orders.outcome, parked_ids(orders)) == (("REVOKED", "charge, -charge"), set())


def test_a_cancellation_waits_for_a_worker_that_can_run_the_undos(orders, order):
    remove(orders, order)
    orders.cancel()
    orders.cancel()  # it requeues the parked message
    assert (orders.outcome, parked_ids(orders)) == (("WAITING", "charge"), {ORDER_ID})

    restore(orders, order)
    assert (orders.outcome, parked_ids(orders)) == (("REVOKED", "charge, -charge"), set())


@pytest.mark.parametrize("terminate", [False, True])
def test_deleting_its_parked_message_ends_a_revoked_call_of_a_removed_task(orders, order, terminate):
    remove(orders, order)
    orders.cancel(terminate=terminate)

    orders.app.operations.failures.deleting(FailureFilter(parked=True, task=order.name)).run()
    assert (orders.outcome, parked_ids(orders)) == (("REVOKED", "charge"), set())

    orders.sandbox.advance(TIMER_S_MAX + 60)  # the timer of its wait is parked, like any spent timer
    orders.app.operations.failures.deleting(FailureFilter(parked=True, task=order.name)).run()
    assert (orders.outcome, parked_ids(orders)) == (("REVOKED", "charge"), set())

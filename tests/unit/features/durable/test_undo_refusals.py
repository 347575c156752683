"""Programs and retries that would make an undo miss its work, or take back finished work, and those that only look so."""

from contextlib import ExitStack, suppress

import pytest
from msgspec.structs import replace

from celeriac import durable
from celeriac.operations import InvalidArgument
from support.undoing import KINDS, ORDER_ID, WORKER_KINDS, Declined, Orders

pytestmark = pytest.mark.slow

ALL_KINDS = pytest.mark.parametrize("orders", KINDS, indirect=True)


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


@pytest.fixture
def refund(app, orders):
    return app.task(name="refund", shared=False)(lambda *args, **kwargs: orders.work("refund"))


def start_as_older_task(orders, body):
    """Run a body in a task that has begun before there were any of these refusals."""

    async def older():
        await orders.sleep("upgrade", 1)
        await body()

    orders.start(older)
    orders.make_older()
    orders.sandbox.advance(1)


class TestAnArgumentThatIsFilledLater:
    @ALL_KINDS
    @pytest.mark.parametrize("label", ["1", "keys"])
    @pytest.mark.parametrize(("kind", "fill"), [(list, list.append), (dict, dict.setdefault)])
    def test_it_is_refused_before_the_next_step(self, orders, refund, kind, fill, label):
        async def order():
            keys = kind()
            with durable.undo("charges", refund.s(keys) if label == "1" else refund.s(keys=keys)):
                fill(keys, durable.key("tea"))
                with suppress(Exception):
                    await orders.step("tea")

        orders.start(order)
        assert orders.outcome == ("FAILURE", "")
        assert f"the argument {label} of its undo refund was empty" in str(orders.value)

    def test_it_is_refused_before_a_wait(self, orders, refund):
        async def order():
            payments = []
            with durable.undo("charge", refund.s(payments)):
                payments.append(await orders.step("charge"))
                await orders.wait()

        orders.start(order)
        assert orders.outcome == ("FAILURE", "charge")

    def test_other_changes_are_allowed(self, orders, refund):
        async def order():
            details, unused, later = {"id": 7, "notes": []}, [], []
            with durable.undo("charge", refund.s(details, unused, later)):
                details["notes"].append("paid")
                details["status"] = "paid"
                await orders.step("charge")
            later.append("shipped")
            await orders.step("mail")

        orders.start(order)
        assert orders.outcome == ("SUCCESS", "charge, mail")

    def test_an_older_task_goes_on(self, orders, refund):
        async def order():
            keys = []
            with durable.undo("charges", refund.s(keys)):
                keys.append("tea")
                await orders.step("tea")

        start_as_older_task(orders, order)
        assert orders.outcome == ("SUCCESS", "tea")


@pytest.mark.parametrize("mistake", ["empty list", "next key"])
@pytest.mark.parametrize(
    "actions", ["repair retry cancel", "repair cancel", "cancel repair retry", "retry cancel repair retry"]
)
def test_a_refused_undo_is_never_called_and_its_repair_takes_its_place(app, orders, mistake, actions):
    refund = app.task(name="refund")(lambda keys: orders.work(f"refund {keys == charged_keys}"))
    charged_keys = []
    is_repaired = False

    async def order():
        key = durable.key("charge")
        charged_keys[:] = [key]
        if mistake == "next key" and not is_repaired:
            await orders.step("charge")
            with durable.undo("charge", refund.s([durable.key("charge")])):
                await orders.wait()

        keys = [key] if is_repaired else []
        with durable.undo("charge", refund.s(keys)):
            await orders.step("charge")
            keys[:] = [key]
            await orders.wait()

    orders.start(order)
    for action in actions.split():
        if action == "repair":
            assert orders.outcome == ("FAILURE", "charge")
            assert orders.journal.has_debt
            is_repaired = True
        else:
            getattr(orders, action)()

    assert orders.outcome == ("REVOKED", "charge, refund True")


class TestTheKeyOfTheNextUse:
    @pytest.fixture
    def order(self, orders, refund):
        async def order():
            await orders.step("charge")
            with durable.undo("charge", refund.s({"key": durable.key("charge")})):
                await orders.step("ship")

        return order

    @ALL_KINDS
    def test_it_is_refused_in_a_block_that_follows_its_step(self, orders, order):
        orders.start(order)
        assert orders.outcome == ("FAILURE", "charge")
        assert "ask for the key before the step" in str(orders.value)

    def test_an_older_task_goes_on(self, orders, order):
        start_as_older_task(orders, order)
        assert orders.outcome == ("SUCCESS", "charge, ship")

    @pytest.mark.parametrize("form", ["the next use follows", "both keys", "a key of its own"])
    def test_a_correct_undo_is_allowed(self, orders, refund, form):
        async def order():
            first_key = durable.key("charge")
            await orders.step("charge")
            key = durable.key("refund" if form == "a key of its own" else "charge")
            with durable.undo("charge", refund.s(key, first_key if form == "both keys" else None)):
                if form == "the next use follows":
                    await orders.step("charge")
                await orders.wait()

        orders.start(order)
        orders.approve()
        assert orders.outcome[0] == "SUCCESS"


class TestABlockThatOutlivesTheBody:
    @pytest.fixture
    def order(self, orders):
        async def order():
            with ExitStack() as stack:
                stack.enter_context(orders.undo("charge"))
                await orders.step("charge")
                stack.pop_all()

        return order

    @ALL_KINDS
    def test_it_fails_the_task_and_undoes_nothing(self, orders, order):
        orders.start(order)
        assert orders.outcome == ("FAILURE", "charge")
        assert "returned without leaving this block" in str(orders.value)

    def test_an_older_task_ends_as_it_would_have(self, orders, order):
        start_as_older_task(orders, order)
        assert orders.outcome == ("SUCCESS", "charge, -charge")


class TestARetryFromAStep:
    @pytest.fixture(params=[0, 20], ids=["short", "with pages"])
    def order(self, request, orders):
        async def order():
            await orders.step("price")
            with orders.undo("charge"):
                await orders.step("charge")
                for _ in range(request.param):
                    await orders.step("pack")
                await orders.step("ship")
            await orders.step("invoice")
            await orders.step("mail")

        orders.during("mail", Declined())
        return order

    def test_it_does_not_go_back_past_a_block_that_was_left(self, orders, order):
        orders.start(order)
        for step in ("price", "charge", "ship"):
            with pytest.raises(InvalidArgument, match=r"left the block of 'charge'.+ later step \('invoice', 'mail'\)"):
                orders.retry(step)
        rows = orders.app.operations.timelines.read(ORDER_ID).rows
        assert [row.name for row in rows if row.can_retry_from] == ["invoice", "mail"]

        orders.retry("invoice")
        assert (orders.outcome[0], orders.ledger[-5:]) == ("SUCCESS", ["ship", "invoice", "mail", "invoice", "mail"])

    def test_an_older_task_may_go_back(self, orders, order):
        start_as_older_task(orders, order)
        orders.retry("price")
        assert (orders.outcome[0], orders.ledger.count("ship")) == ("SUCCESS", 2)

    def test_no_refusal_advises_such_a_retry(self, orders):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
                try:
                    await orders.step("points")
                except Declined as error:
                    first_error = error
                await orders.step("ship")
            raise first_error

        orders.during("points", Declined())
        orders.start(order)
        reason = orders.app.operations.failures.retry(ORDER_ID).skipped[ORDER_ID]
        assert "it has left the block of 'charge' since; cancel the task" in reason


class TestWhereNobodyKnowsWhichTasksRun:
    @pytest.fixture(autouse=True)
    def broker_without_claims(self, app, sandbox, monkeypatch):
        broker = app._celeriac.producer.broker()
        monkeypatch.setattr(broker, "facts", replace(broker.facts, admin_sees_all=False))
        app.conf.worker_enable_remote_control = False

    @pytest.fixture
    def order(self, orders):
        async def order():
            await orders.call("quote")
            with orders.undo("charge"):
                await orders.call("charge")

        return order

    def test_a_call_in_a_block_is_refused(self, orders, order):
        orders.start(order)
        assert orders.outcome == ("FAILURE", "quote")
        assert "worker_enable_remote_control=True" in str(orders.value)

    def test_an_older_task_goes_on(self, orders, order):
        start_as_older_task(orders, order)
        assert orders.outcome == ("SUCCESS", "quote, charge")

    def test_an_undo_is_called_inside_another_block(self, orders):
        async def order():
            with orders.undo("reserve"):
                with suppress(Declined), orders.undo("charge"):
                    await orders.step("charge")
                await orders.step("invoice")

        orders.during("charge", Declined())
        orders.start(order)
        assert orders.outcome == ("SUCCESS", "charge, -charge, invoice")

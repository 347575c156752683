"""Undos beside other features: types, encryption, signing, locks, wrappers of the body, workflows and long journals."""

import functools
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import datetime, timezone
from decimal import Decimal

import pytest
from cryptography.fernet import Fernet
from pydantic import BaseModel

from celeriac import Limit, Task, chord, durable, group
from celeriac._core.wire.serialization.registry import enable_insecure_serializers, unregister
from celeriac.exceptions import EncodeError
from celeriac.testing import Sandbox
from support.signers import make_signer
from support.undoing import KINDS, ORDER_ID, WORKER_KINDS, Declined, Orders

pytestmark = pytest.mark.slow

also_eagerly = pytest.mark.parametrize("orders", KINDS, indirect=True)


class Payment(BaseModel):
    amount: Decimal
    at: datetime


@dataclass
class Receipt:
    amounts: tuple[Decimal, ...]


PAYMENT = Payment(amount=Decimal("9.90"), at=datetime(2030, 1, 1, tzinfo=timezone.utc))
RECEIPT = Receipt((Decimal("9.90"),))


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


@pytest.fixture
def declined(orders):
    """A body that is undone after it has returned."""

    async def order():
        with suppress(Declined), orders.undo("charge"):
            await orders.step("charge")
            raise Declined
        return "declined"

    return order


class TestValues:
    @also_eagerly
    def test_an_undo_gets_only_its_own_arguments_with_their_types(self, app, orders):
        calls = []

        @app.task(pydantic=True)
        def refund(payment: Payment, *, receipt: Receipt):
            calls.append((payment, receipt))

        async def order():
            with durable.undo("charge", refund.s(PAYMENT, receipt=RECEIPT)), orders.undo("pack"):
                await orders.step("charge")
                await orders.give_up("no stock")

        orders.start(order)
        assert calls == [(PAYMENT, RECEIPT)]

    @also_eagerly
    def test_it_gets_them_as_they_were_when_the_block_was_entered(self, app, orders):
        release = app.task(name="release")(lambda rooms: [*map(orders.work, rooms)])

        async def order():
            rooms = ["single"]
            with durable.undo("rooms", release.s(rooms)):
                rooms.append("double")
                await orders.give_up("no rooms")

        orders.start(order)
        assert orders.ledger == ["single"]

    def test_it_keeps_its_options(self, orders):
        async def order():
            with durable.undo("charge", orders.effect.s("-charge").set(countdown=100, priority=7)):
                await orders.give_up("no stock")

        orders.start(order)
        assert orders.outcome == ("WAITING", "")
        orders.sandbox.assert_sent(orders.effect, countdown=100, priority=7)

    def test_its_expiry_counts_from_its_sending(self, orders):
        async def order():
            with durable.undo("charge", orders.effect.s("-charge").set(expires=60)):
                await orders.wait()

        orders.start(order)
        orders.sandbox.advance(3600)
        orders.cancel()
        assert orders.outcome == ("REVOKED", "-charge")

    def test_a_returned_result_is_kept_across_the_undos(self, app, orders, declined):
        async def order():
            await declined()
            return app.AsyncResult("other")

        orders.start(order)
        plain = app.task(name="plain", durable=True)(lambda: app.AsyncResult("other")).delay()
        orders.sandbox.drain()
        assert (orders.outcome, orders.value) == (("SUCCESS", "charge, -charge"), plain.result)

    def test_it_can_get_the_idempotency_key_of_its_step(self, orders):
        keys = []

        async def order():
            with orders.undo("charge", durable.key("charge")):
                await orders.step("charge", durable.key("charge"))
                keys.append(orders.ledger[0])
                await orders.wait()

        orders.start(order)
        orders.cancel()
        assert (orders.outcome[0], orders.ledger) == ("REVOKED", keys * 2)

    @pytest.mark.parametrize("is_eager", [False, True])
    @pytest.mark.parametrize("value", [PAYMENT, RECEIPT], ids=["model", "dataclass"])
    def test_the_return_value_is_the_same_with_and_without_undos(self, app, sandbox, did, value, is_eager):
        refund = app.task(name="refund")(lambda: did("refund"))

        def order(has_undo):
            with suppress(Declined), durable.undo("charge", refund.s()):
                if has_undo:
                    raise Declined
            return value

        order.__annotations__["return"] = type(value)
        seen = []
        task = app.task(order, durable=True, pydantic=True, on_success=lambda value, *_: seen.append(value))
        plain, undone = ((task.apply if is_eager else task.apply_async)([each]).get() for each in (False, True))
        assert (undone, seen[1], did) == (plain, seen[0], ["refund"])

    def test_a_return_value_that_cannot_be_encoded_fails_the_task_after_its_undos(self, orders, declined):
        async def order():
            await declined()
            return object()

        orders.start(order)
        assert (orders.outcome, type(orders.value)) == (("FAILURE", "charge, -charge"), EncodeError)


class TestSecrets:
    @pytest.fixture
    def sandbox(self, app):
        app.conf.update(encryption_keys=[Fernet.generate_key()], accept_content=["json", "encrypted"])
        with Sandbox(app) as opened:
            yield opened

    @pytest.mark.parametrize("end", ["cancel", "return", "text", "error"])
    def test_the_undo_of_an_encrypted_task_is_encrypted(self, app, orders, caplog, end):
        def find_leaks():
            store = app._celeriac.state_store.open("test")
            messages = [repr(sent.message).encode() for sent in orders.sandbox.sent]
            values = [*store.get_many([*store.scan("")]), *messages, caplog.text.encode()]
            leaks.extend(value for value in values if value and b"5555-5555" in value)

        async def order(card):
            with suppress(Declined), orders.undo("charge", card):
                await orders.sleep(seconds=0)
                if end == "cancel":
                    await orders.wait()
                if end == "return":
                    raise Declined
                await orders.give_up(card if end == "text" else LookupError(card))
            return card

        leaks = []
        caplog.set_level("INFO")
        orders.during("5555-5555", find_leaks)
        orders.start(orders.task(order, serializer="encrypted"), args=["5555-5555"])
        orders.cancel()
        find_leaks()
        assert (orders.ledger, leaks) == (["5555-5555"], [])

    @pytest.mark.parametrize("how", ["call", "undo"])
    @pytest.mark.parametrize("serializer", ["json", "encrypted"])
    def test_only_an_encrypted_task_may_call_an_encrypted_one(self, app, orders, how, serializer):
        secret = app.task(name="secret", serializer="encrypted")(lambda: orders.work("secret"))

        async def order():
            if how == "call":
                await orders.call("charge", secret.s())
            else:
                with suppress(Declined), durable.undo("charge", secret.s()):
                    raise Declined

        orders.start(orders.task(order, serializer=serializer))
        assert orders.outcome == (("FAILURE", "") if serializer == "json" else ("SUCCESS", "secret"))
        assert serializer != "json" or type(orders.value) is TypeError


def test_a_signed_task_is_undone(app, tmp_path, request):
    request.addfinalizer(enable_insecure_serializers)
    request.addfinalizer(lambda: unregister("auth"))
    app.conf.update(make_signer(tmp_path, "shop", days=10).settings())
    app.setup_security()

    with Sandbox(app, schedules=False) as sandbox:
        orders = Orders(app, sandbox, "function")

        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
                await orders.wait()

        orders.start(order)
        orders.cancel()
        assert orders.outcome == ("REVOKED", "charge, -charge")


class TestOtherCalls:
    @pytest.fixture
    def slowly_undone(self, orders):
        async def order():
            with durable.undo("charge", orders.effect.s("-charge").set(countdown=100)):
                await orders.step("charge")
                await orders.wait()

        return order

    @pytest.mark.parametrize("shape", ["group", "chain", "chord"])
    def test_the_cancellation_of_a_workflow_does_not_reach_the_undo(self, app, orders, slowly_undone, shape):
        order = orders.task(slowly_undone).si().set(task_id=ORDER_ID)
        following = orders.effect.si("next")
        result = {"group": group([order]), "chain": order | following, "chord": chord([order], following)}[
            shape
        ].delay()
        orders.sandbox.drain()

        app.operations.workflows.cancelling(result.id).run()
        orders.sandbox.advance(7200)
        assert orders.outcome == ("REVOKED", "charge, -charge")

    def test_a_unique_task_keeps_its_lock_through_its_undos(self, orders, slowly_undone):
        task = orders.task(slowly_undone, unique_for=3600)
        orders.start(task)
        orders.cancel()
        task.delay()
        orders.sandbox.drain()
        assert orders.outcome == ("WAITING", "charge")

        orders.sandbox.advance(100)
        assert orders.outcome == ("REVOKED", "charge, -charge, charge")

    def test_a_concurrency_limit_is_free_for_the_undo(self, app, orders):
        limits = [Limit("account", max_concurrency=1)]
        refund = app.task(name="refund", limits=limits)(lambda: orders.work("refund"))

        async def order():
            with durable.undo("charge", refund.s()):
                await orders.step("charge")
                await orders.give_up("no stock")

        orders.start(orders.task(order, limits=limits))
        assert orders.outcome == ("REVOKED", "charge, refund")

    def test_a_second_call_with_the_same_id_during_the_undos_changes_nothing(self, orders, slowly_undone):
        task = orders.task(slowly_undone)
        orders.start(task)
        orders.cancel()
        task.apply_async(task_id=ORDER_ID, add_to_parent=False)
        orders.sandbox.drain()
        assert orders.outcome == ("WAITING", "charge")

        orders.sandbox.advance(100)
        assert orders.outcome == ("REVOKED", "charge, -charge")

    @also_eagerly
    def test_the_next_task_gets_the_return_value_after_the_undos(self, orders, declined):
        orders.start(declined, link=orders.effect.s())
        assert orders.outcome == ("SUCCESS", "charge, -charge, declined")

    def test_a_cancellation_that_is_too_late_does_not_stop_the_chain(self, orders, declined):
        orders.during("-charge", orders.revoke)
        last = (orders.task(declined).s().set(task_id=ORDER_ID) | orders.effect.s()).delay()
        assert (last.get(), orders.outcome) == ("declined", ("SUCCESS", "charge, -charge, declined"))

    def test_a_chord_waits_for_the_undos(self, app, orders, declined):
        collect = app.task(name="collect")(lambda values: [*map(orders.work, values)])
        chord([orders.task(declined).s()], collect.s()).delay().get()
        assert orders.ledger == ["charge", "-charge", "declined"]

    def test_a_failed_undo_calls_the_error_callback_and_its_retry_the_next_task(self, app, orders, declined):
        alert = app.task(name="alert")(lambda request, error, traceback: orders.work("alert"))
        orders.during("-charge", ConnectionError())
        orders.start(declined, link=orders.effect.s(), link_error=alert.s())
        orders.retry()
        assert orders.outcome == ("SUCCESS", "charge, -charge, alert, -charge, declined")


class TestWrappers:
    @pytest.mark.parametrize("wrapper", ["call", "decorator"])
    @pytest.mark.parametrize("end", ["cancel", "return", "step"])
    def test_a_wrapped_body_has_blocks(self, app, orders, wrapper, end):
        class Wrapping(Task):
            def __call__(self, *args, **kwargs):
                return super().__call__(*args, **kwargs)

        async def order():
            with suppress(Declined), orders.undo("charge"):
                await orders.step("charge")
                if end == "cancel":
                    await orders.wait()
                raise Declined
            if end == "step":
                await orders.step("mail")
            return "declined"

        @functools.wraps(order)
        async def decorated():
            with orders.undo("audit"):
                return await order()

        orders.start(orders.task(order, base=Wrapping) if wrapper == "call" else decorated)
        orders.cancel()
        assert (
            orders.outcome
            == {
                "cancel": ("REVOKED", "charge, -charge" + ", -audit" * (wrapper == "decorator")),
                "return": ("SUCCESS", "charge, -charge"),
                "step": ("SUCCESS", "charge, -charge, mail"),
            }[end]
        )

    def test_the_value_of_a_wrapper_is_the_result(self, orders, declined):
        class Wrapping(Task):
            def __call__(self, *args, **kwargs):
                return [super().__call__(*args, **kwargs)]

        class AsyncWrapping(Task):
            async def __call__(self, *args, **kwargs):
                return [await super().__call__(*args, **kwargs)]

        orders.start(orders.task(declined, base=AsyncWrapping if orders.is_async else Wrapping))
        assert (orders.outcome, orders.value) == (("SUCCESS", "charge, -charge"), ["declined"])

    @pytest.mark.parametrize("orders", ["eager function"], indirect=True)
    def test_a_plain_call_of_the_task_runs_its_undos(self, orders, declined):
        assert (orders.task(declined)(), orders.ledger) == ("declined", ["charge", "-charge"])

    @pytest.mark.parametrize("orders", ["function"], indirect=True)
    def test_a_block_of_a_generator_that_is_suspended_stays_owed(self, orders):
        def booked():
            with orders.undo("charge"):
                durable.step("charge", orders.work, "charge")
                yield
                yield

        async def order():
            for _ in booked():
                await orders.sleep(seconds=10)

        orders.start(order)
        orders.sandbox.advance(15)
        orders.cancel()
        assert orders.outcome == ("REVOKED", "charge, -charge")


class TestLongJournals:
    @pytest.mark.proof_variants("coroutine")
    def test_the_notes_are_found_in_pages(self, orders):
        async def payouts():
            with ExitStack() as undos:
                for number in range(30):
                    if number % 3:
                        undos.enter_context(orders.undo("pay", f"-{number}"))
                        await orders.step("pay", "pay")
                    else:
                        with orders.undo("pay", f"-{number}"):
                            for _ in range(1 + 10 * (number == 3)):
                                await orders.step("pay" if not _ else "filler", "pay")
                await orders.wait()

        orders.during("-16", ConnectionError())
        orders.start(payouts)
        assert len(orders.journal.pages) > 3
        orders.ledger.clear()
        orders.cancel()
        orders.retry()

        owed = [f"-{number}" for number in reversed(range(30)) if number % 3]
        owed.insert(owed.index("-16"), "-16")
        assert (orders.outcome[0], orders.ledger) == ("REVOKED", owed)

    def test_a_block_that_is_opened_again_keeps_its_place_in_the_order(self, orders):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge")
                for _ in range(10):
                    await orders.step("filler")
                with orders.undo("pack"):
                    await orders.step("pack")
                    await orders.step("ship")
            await orders.step("mail")

        orders.during("mail", Declined())
        orders.start(order)
        orders.during("ship", Declined())
        orders.make_older()
        orders.retry("ship")
        orders.cancel()
        assert orders.ledger[-3:] == ["ship", "-pack", "-charge"]

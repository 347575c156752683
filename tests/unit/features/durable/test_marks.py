"""The marks of steps in blocks and branches: which steps a kill repeats, what they cost, and pauses among them."""

import asyncio
import inspect
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import copy_context

import pytest

from celeriac import Limit, durable
from celeriac._core.wire.ipc import JobFrame
from celeriac._features.durable import run as durable_run
from celeriac._features.durable.journals.store import StoredJournal
from celeriac.testing import Sandbox
from celeriac.worker.child.execute import JobSlot
from celeriac.worker.child.main import make_env
from support.undoing import ORDER_ID, WORKER_KINDS, Declined, Orders, until

pytestmark = pytest.mark.slow

as_coroutine = pytest.mark.parametrize("orders", ["coroutine"], indirect=True)
as_function = pytest.mark.parametrize("orders", ["function"], indirect=True)


@pytest.fixture(params=WORKER_KINDS)
def orders(request, app, sandbox):
    return Orders(app, sandbox, request.param)


@pytest.fixture
def at_writes():
    """Return a function that has another called before each write of a journal by this thread."""
    earlier = sys.getprofile()

    def watch(notice):
        sys.setprofile(lambda frame, event, _: event == "call" and frame.f_code is code and notice())

    code = inspect.unwrap(StoredJournal.change).__code__
    yield watch
    sys.setprofile(earlier)


def campaign(orders, send, count, places=3):
    """Return a body that makes `count` steps, a few at a time."""

    async def campaign():
        free_places = asyncio.Semaphore(places)

        async def mail(number):
            async with free_places:
                await durable.astep(f"mail {number}", send, number)

        await asyncio.gather(*map(mail, range(count)))

    return campaign


class TestWrites:
    @as_function
    @pytest.mark.parametrize(("where", "count"), [("no block", 1), ("after a block", 1), ("in a block", 2)])
    def test_only_a_step_in_a_block_has_a_second_write(self, orders, at_writes, where, count):
        async def order():
            if where == "after a block":
                with orders.undo("charge"):
                    await orders.step("charge")
            with orders.undo("charge") if where == "in a block" else nullcontext():
                for name in "abcde":
                    await orders.step(name)

        at_writes(lambda: orders.ledger.append("write"))
        orders.start(order)
        assert orders.ledger[orders.ledger.index("a") : orders.ledger.index("e")].count("write") == 4 * count

    @pytest.mark.parametrize("is_in_block", [False, True])
    def test_a_step_in_a_block_is_marked_while_it_runs(self, orders, is_in_block):
        marks = []

        def note_marks():
            marks.append([key for key, step in orders.journal.open_steps.items() if step.is_begun])

        async def order():
            with orders.undo("charge") if is_in_block else nullcontext():
                await orders.step("charge", autoretry_for=(Declined,))
            await orders.step("mail")

        orders.during("charge", note_marks, Declined())
        orders.during("charge", note_marks)
        orders.during("mail", note_marks)
        orders.start(order)
        note_marks()
        orders.sandbox.advance(600)
        assert marks == [["charge"] * is_in_block, [], ["charge"] * is_in_block, []]

    @as_function
    @pytest.mark.parametrize("write", range(1, 10))
    def test_a_revocation_just_before_any_write_undoes_exactly_the_steps_that_have_run(self, orders, at_writes, write):
        async def order():
            with orders.undo("a"):
                await orders.step("a")
                with orders.undo("b"):
                    await orders.step("b")
                    with orders.undo("c"):
                        await orders.step("c")
                        await orders.sleep(seconds=0)
                        await orders.wait()

        begun = []

        def count_write():
            begun.append([*orders.ledger])
            if len(begun) == write:
                orders.revoke()

        at_writes(count_write)
        orders.start(order)
        orders.sandbox.advance(60)
        names = begun[write - 1]
        assert orders.outcome == ("REVOKED", ", ".join([*names, *(f"-{name}" for name in reversed(names))]))


class TestAKillAndACancellation:
    @pytest.mark.parametrize("is_in_block", [False, True])
    @pytest.mark.parametrize("point", ["before_record", "after_record"])
    @pytest.mark.parametrize("is_revoked_first", [False, True])
    def test_only_a_step_that_may_have_been_running_is_repeated(self, orders, is_in_block, point, is_revoked_first):
        async def order():
            if orders.runs == 2:
                orders.revoke()
            with orders.undo("a") if is_in_block else nullcontext():
                for name in "abc":
                    await orders.step(name)

        if is_revoked_first:
            orders.during("a", orders.revoke)
        orders.sandbox.crash_at(point, step="a")
        orders.start(order)

        state, ledger = orders.outcome
        if is_in_block:
            assert (state, ledger) == ("REVOKED", "a, a, -a" if point == "before_record" else "a, -a")
        else:  # without marks, the next step may have been running
            assert (state, ledger) in [
                ("REVOKED", each) for each in (["a, a"] if point == "before_record" else ["a", "a, b"])
            ]

    def test_the_first_step_of_a_block_does_not_begin_in_the_replay(self, orders):
        async def order():
            await orders.step("check")
            if orders.runs == 1:
                orders.revoke()
                orders.sandbox.kill()
            with orders.undo("charge"):
                await orders.step("charge")

        orders.start(order)
        assert orders.outcome == ("REVOKED", "check")

    def test_a_loop_repeats_one_item(self, orders):
        async def order():
            with orders.undo("row"):
                await orders.loop("row", 4)

        orders.during("row 0", orders.take(2))
        orders.during("row 1", orders.revoke, orders.sandbox.kill)
        orders.start(order)
        assert orders.outcome == ("REVOKED", "row 0, row 1, row 1, -row")

    def test_a_step_that_is_killed_again_is_repeated_again(self, orders):
        async def order():
            await orders.step("charge")
            with orders.undo("charge"):
                await orders.wait()

        orders.during("charge", orders.revoke, orders.sandbox.kill, times=2)
        orders.start(order)
        orders.sandbox.advance(600)
        assert orders.outcome == ("REVOKED", "charge, charge, charge, -charge")

    def test_the_repeat_is_not_retried_if_it_fails(self, orders):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge", autoretry_for=(Declined,))

        orders.during("charge", orders.revoke, orders.sandbox.kill)
        orders.during("charge", Declined())
        orders.start(order)
        assert orders.outcome == ("REVOKED", "charge, charge, -charge")

    @as_coroutine
    def test_an_interruptible_step_is_undone_without_a_repeat(self, orders):
        async def order():
            with orders.undo("charge"):
                await orders.step("charge", interruptible=True)

        orders.during("charge", orders.revoke, orders.sandbox.kill)
        orders.start(order)
        assert orders.outcome == ("REVOKED", "charge, -charge")

    @as_coroutine
    @pytest.mark.parametrize("has_block", [False, True])
    @pytest.mark.parametrize("first", ["booking", "new step"])
    def test_a_lost_charge_is_repeated_although_another_branch_is_faster(self, orders, has_block, first):
        async def book():
            await until(lambda: orders.runs > 1)

        async def booking():
            await durable.astep("book", book)
            if first == "new step":
                await orders.step("confirm")

        async def pay():
            await asyncio.sleep(0.05)
            await orders.step("charge")

        async def order():
            with orders.undo("charge") if has_block else nullcontext():
                await asyncio.gather(booking(), pay())
                await orders.step("ship")

        orders.during("charge", orders.revoke, orders.sandbox.kill)
        orders.start(order)
        assert orders.outcome == ("REVOKED", "charge, charge" + ", -charge" * has_block)

    @as_coroutine
    @pytest.mark.parametrize("revoked_at", [2, 7])
    def test_overlapping_steps_heed_a_cancellation_before_or_long_after_a_kill(self, orders, revoked_at):
        async def send(number):
            orders.work(f"mail {number}")
            await asyncio.sleep(0.01 + number % 3 * 0.007)

        orders.during("mail 2", *[orders.revoke] * (revoked_at == 2), orders.sandbox.kill)
        orders.during("mail 7", orders.revoke)
        orders.start(campaign(orders, send, 20, places=2))

        # The step in the other place may have written its mark already.
        assert orders.outcome[0] == "REVOKED"
        assert set(orders.ledger) <= {f"mail {each}" for each in range(revoked_at + 2)}
        assert orders.ledger.count("mail 2") == 2

    @as_function
    def test_a_thread_repeats_its_step_and_begins_no_other(self, orders):
        async def order():
            with ThreadPoolExecutor(1) as pool:
                futures = [pool.submit(copy_context().run, durable.step, name, orders.work, name) for name in "abc"]
            return [future.result() for future in futures]

        orders.during("b", orders.revoke, orders.sandbox.kill)
        orders.start(order)
        assert orders.outcome == ("REVOKED", "a, b, b")


class TestRateLimits:
    @pytest.fixture
    def order(self, orders):
        limits = [Limit("provider", rate="1/h")]

        async def order():
            with orders.undo("first"):
                await orders.step("first", limits=limits)
                with orders.undo("second"):
                    await orders.step("second", limits=limits)
                    await orders.wait()

        return order

    def test_a_step_that_waits_for_its_first_token_has_not_begun(self, orders, order):
        orders.start(order)
        assert (orders.outcome, orders.replay_problem()) == (("WAITING", "first"), None)
        orders.cancel()
        orders.sandbox.advance(7200)
        assert orders.outcome == ("REVOKED", "first, -first")

    def test_it_is_undone_once_it_has_got_its_token(self, orders, order):
        orders.start(order)
        orders.sandbox.advance(3700)
        orders.cancel()
        assert orders.outcome == ("REVOKED", "first, second, -second, -first")

    @pytest.mark.parametrize("is_revoked_first", [False, True])
    def test_a_lost_step_that_would_have_to_wait_is_undone_without_a_repeat(self, orders, order, is_revoked_first):
        orders.during("first", *[orders.revoke] * is_revoked_first, orders.sandbox.kill)
        orders.start(order)
        orders.cancel()
        assert orders.outcome == ("REVOKED", "first, -first")

    def test_a_failed_step_that_waits_for_another_token_is_undone(self, orders, order):
        orders.during("first", Declined())
        orders.start(orders.task(order, autoretry_for=(Declined,), default_retry_delay=1))
        orders.sandbox.advance(10)
        orders.cancel()
        assert orders.outcome == ("REVOKED", "first, -first")


class TestPausesAmongOverlappingSteps:
    @pytest.fixture
    def orders(self, app, sandbox):
        return Orders(app, sandbox, "coroutine")

    def overlapping(self, orders, count):
        async def send(number):
            orders.work(f"mail {number}")
            await asyncio.sleep(0.01 + number % 3 * 0.007)

        return orders.task(campaign(orders, send, count))

    def test_a_default_time_limit_does_not_end_them(self, app):
        app.conf.task_time_limit = 100
        with Sandbox(app) as sandbox:
            orders = Orders(app, sandbox, "coroutine")
            for number in range(20):
                orders.during(f"mail {number}", orders.take(10))
            orders.start(self.overlapping(orders, 20))
            assert (orders.outcome[0], len(orders.ledger), len(set(orders.ledger))) == ("SUCCESS", 20, 20)

    def test_a_step_before_which_the_task_has_paused_is_not_undone(self, orders):
        stopping = threading.Event()

        async def order():
            await orders.step("check")
            with orders.undo("charge"):
                await orders.step("charge")

        orders.during("check", stopping.set)
        assert self.run_in_worker(orders, orders.task(order), stopping) == "pause"
        orders.cancel()
        assert orders.outcome == ("REVOKED", "check")

    def test_their_progress_resets_the_count_of_crashes(self, orders):
        for number in range(4, 35, 7):
            orders.during(f"mail {number}", orders.sandbox.kill)
        orders.start(self.overlapping(orders, 35))
        assert (orders.outcome[0], len(set(orders.ledger))) == ("SUCCESS", 35)
        assert [run.state for run in orders.sandbox.ran].count("CRASHED") == 5

    def run_in_worker(self, orders, task, stopping):
        """Run the task's first message in a worker that is stopping once the event is set. Return the run's state."""
        app = orders.app
        task.apply_async(task_id=ORDER_ID)
        env = make_env(app._celeriac.worker_config(), app.tasks, stopping.is_set, orders.sandbox.clock)
        slot = JobSlot(app.tasks, env)
        slot.run_coroutine = asyncio.run
        slot.perform(JobFrame(1, 0, orders.sandbox.sent[0].message, 1, 0))
        return orders.journal.end or orders.journal.wait.kind

    def test_a_stopping_worker_lets_the_running_ones_end_and_begins_no_other(self, orders):
        stopping = threading.Event()
        orders.during("mail 4", stopping.set)
        assert self.run_in_worker(orders, self.overlapping(orders, 20), stopping) == "pause"
        assert len(orders.ledger) <= 7
        assert sorted(orders.sandbox.steps(ORDER_ID)) == sorted(orders.ledger)

        orders.sandbox.advance(60)
        assert (orders.outcome[0], len(orders.ledger), len(set(orders.ledger))) == ("SUCCESS", 20, 20)

    def test_a_pause_does_not_hold_back_for_ever_a_step_that_a_running_one_waits_for(self, orders, monkeypatch):
        monkeypatch.setattr(durable_run, "_PAUSE_WAIT_S", 0.05)
        stopping = threading.Event()

        async def listen():
            stopping.set()
            await until(lambda: orders.ledger)

        async def speak():
            await until(stopping.is_set)
            await orders.step("speak")

        async def order():
            await asyncio.gather(durable.astep("listen", listen), speak())
            await orders.step("mail")

        assert (self.run_in_worker(orders, orders.task(order), stopping), orders.ledger) == ("pause", ["speak"])

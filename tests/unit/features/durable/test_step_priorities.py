"""The steps that wait for one rate start in the order of their tasks' priorities."""

import pytest

from celeriac import Limit, durable

PROVIDER = Limit("provider", rate="1/s")
PAGE = durable.Step("page", limits=[PROVIDER])


@pytest.fixture
def sync(app, did):
    @app.task(durable=True, limits=[Limit("one each", max_concurrency=1, by="account")])
    def sync(account, pages):
        for _ in range(pages):
            durable.step(PAGE, did, account)

    return sync


@pytest.mark.parametrize(
    ("backfills", "low", "high"),
    [(10, None, "high"), (10, 3, 4), pytest.param(300, "low", None, marks=pytest.mark.slow)],
)
def test_an_urgent_task_gets_every_token_while_it_waits(sandbox, did, sync, backfills, low, high):
    for account in range(backfills):
        sync.apply_async((account, 5), priority=low)
    sandbox.advance(3.5)
    did.clear()

    sync.apply_async(("urgent", 4), priority=high)
    sandbox.advance(8)

    assert did[:4] == ["urgent"] * 4
    assert len(did) >= 7


def test_a_task_gets_the_priority_of_the_call_that_waits_for_its_lock(sandbox, did, sync):
    holder = sync.apply_async(("acme", 5), priority="low")
    sandbox.advance(0.1)
    others = [sync.delay(account, 30) for account in range(5)]
    sandbox.advance(10)
    assert did.count("acme") <= 2

    urgent = sync.apply_async(("acme", 2), priority="high")
    sandbox.advance(20)

    assert holder.successful()
    assert urgent.successful()
    assert not any(other.ready() for other in others)


def test_equally_urgent_tasks_all_get_on(sandbox, did, sync):
    results = [sync.apply_async((account, 3), priority="high") for account in range(4)]
    sync.apply_async(("backfill", 3), priority="low")
    sandbox.advance(11.5)

    assert all(result.successful() for result in results)
    assert "backfill" not in did


def test_urgent_steps_and_urgent_calls_pass_a_backlog_of_the_other_kind(app, sandbox, did, sync):
    call = app.task(name="call", limits=[PROVIDER])(lambda name: did(name, None))
    for account in range(10):
        sync.apply_async((account, 5), priority="low")
        call.apply_async(["backfill"], priority="low")
    sandbox.advance(3.5)

    did.clear()
    call.apply_async(["urgent call"], priority="high")
    sandbox.advance(2)
    assert did[0] == "urgent call"

    did.clear()
    sync.apply_async(("urgent steps", 3), priority="high")
    sandbox.advance(4)
    assert did[:3] == ["urgent steps"] * 3


def test_an_urgent_step_that_does_not_come_back_holds_others_up_only_briefly(app, sandbox, did, sync):
    @app.task(name="urgent", durable=True)
    def urgent():
        durable.step(PAGE, did, "urgent")

    backfill = sync.apply_async(("backfill", 3), priority="low")
    sandbox.advance(0.1)
    urgent.apply_async(priority="high")
    sandbox.advance(0.1)
    app.operations.queues.pause_task("urgent")
    sandbox.advance(6)

    assert backfill.successful()
    assert "urgent" not in did


@pytest.mark.slow
@pytest.mark.proof_variants("^(40|3-8)")
@pytest.mark.parametrize(("tenants", "tasks_each"), [(2, 1), (3, 8), (8, 2), (40, 1)])
def test_the_keys_of_waiting_steps_get_shares_by_their_weights(app, sandbox, did, tenants, tasks_each):
    @app.task(durable=True, fair_by="tenant")
    def page(tenant):
        durable.step(PAGE, did, tenant)
        page.delay(tenant)

    app.operations.queues.set_weight("tenant=0", 3)
    for tenant in [*range(tenants)] * tasks_each:
        page.delay(tenant)
    sandbox.advance(2 * (tenants + 2))
    did.clear()
    starts = max(200, 20 * (tenants + 2))
    sandbox.advance(starts)

    assert len(did) >= starts - 1
    assert did.count(0) / len(did) == pytest.approx(3 / (tenants + 2), rel=0.05)
    assert min(map(did.count, range(tenants))) / len(did) == pytest.approx(1 / (tenants + 2), rel=0.1)

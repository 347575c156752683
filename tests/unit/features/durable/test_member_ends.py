"""The worker that ends a member of a call stores its outcome, so neither a busy queue nor a kill changes it."""

import pytest
from cryptography.fernet import Fernet

from celeriac import chord, durable, group
from celeriac.exceptions import ChordError, TaskRevokedError, TimeLimitExceeded, WorkerLostError
from celeriac.operations import FailureFilter
from celeriac.result import Progress
from celeriac.testing import Sandbox

pytestmark = pytest.mark.slow

OPTIONS = {
    "plain": {},
    "ignored": {"ignore_result": True},
    "tracked": {"track_started": True},
    "durable": {"durable": True},
    "unique": {"unique_for": 600},
    "debounced": {"debounce": 1},
}
KINDS = [*OPTIONS, "coroutine", "batch", "replaced", "chain", "chord", "final group"]
value_or_error = pytest.mark.parametrize("amount", [1, 0], ids=["value", "error"])


def make_member(app, did, kind, amount):
    """Return a workflow that starts after five seconds and ends with `charge`, which fails for the amount 0."""

    def charge(amount):
        did("charge")
        return 1 // amount

    async def charge_later(amount):
        return charge(amount)

    if kind == "batch":
        task = app.batch_task(name="charge", size=2, wait=1)(lambda amounts: [*map(charge, amounts)])
    else:
        body = charge_later if kind == "coroutine" else charge
        task = app.task(name="charge", shared=False, **OPTIONS.get(kind, {}))(body)

    last = task.si(amount).set(countdown=5)
    first = app.task(name="first", shared=False)(lambda: 1).si()
    replaces = app.task(name="replaces", bind=True, shared=False)(lambda self: self.replace(last))
    shapes = {
        "replaced": replaces.s,
        "chain": lambda: first | last,
        "chord": lambda: chord([first], last),
        "final group": lambda: first | group(first, last),
    }
    return shapes[kind]() if kind in shapes else last


def expected(kind, amount):
    if kind == "final group":
        return [1, 1] if amount else ChordError.__name__
    return 1 if amount else ZeroDivisionError.__name__


def start_order(app, workflow, timeout=None, **options):
    @app.task(name="order", durable=True, queue="orders", shared=False, **options)
    def order():
        try:
            return durable.call("charge", workflow, timeout=timeout)
        except Exception as error:
            return type(error).__name__

    return order.delay()


def read_late(app, sandbox, result):
    """Return the result of an order whose queue stands still for ten minutes."""
    sandbox.drain()
    app.operations.queues.pause("orders")
    sandbox.advance(600)
    assert not result.ready()
    app.operations.queues.resume("orders")
    return result.get(timeout=10)


@value_or_error
@pytest.mark.parametrize("kind", KINDS)
def test_an_outcome_before_the_deadline_beats_the_timeout(app, sandbox, did, kind, amount):
    result = start_order(app, make_member(app, did, kind, amount), timeout=60)
    assert read_late(app, sandbox, result) == expected(kind, amount)
    sandbox.assert_not_sent("celery.notify")


@pytest.mark.parametrize("options", [{}, {"unique_for": 3600, "unique_until": "finished"}], ids=["plain", "unique"])
def test_a_member_that_is_replaced_by_a_group_ends_with_that_group(app, sandbox, did, options):
    charges = group(make_member(app, did, "plain", 1) for _ in range(2))

    @app.task(bind=True, queue="orders", shared=False, **options)
    def fan_out(self):
        return self.replace(charges)

    result = start_order(app, fan_out.s().set(task_id="member"), timeout=60)

    assert read_late(app, sandbox, result) == [1, 1]
    assert app.AsyncResult("member").result == [1, 1]
    assert (fan_out.delay().get(timeout=10), len(did)) == ([1, 1], 4)


def test_the_result_of_a_member_that_is_replaced_by_a_group_is_extended_like_any_other(app, did):
    app.conf.result_extended = True
    charges = group(make_member(app, did, "plain", 1) for _ in range(2))
    fan_out = app.task(name="fan_out", bind=True, shared=False)(lambda self: self.replace(charges))

    with Sandbox(app):
        alone = fan_out.delay()
        alone.get(timeout=60)
        start_order(app, fan_out.s().set(task_id="member")).get(timeout=60)

        member = app.AsyncResult("member")
        assert (member.name, member.args, member.worker) == (alone.name, alone.args, alone.worker)
        assert member.name


@pytest.mark.parametrize("encrypted", ["fan_out", "secret"])
def test_the_result_of_a_member_that_is_replaced_by_a_group_stays_encrypted(app, encrypted):
    app.conf.update(encryption_keys=[Fernet.generate_key().decode()], accept_content=["json", "encrypted"])
    options = {encrypted: {"serializer": "encrypted"}}
    secret = app.task(name="secret", shared=False, **options.get("secret", {}))(lambda: "card number")
    other = app.task(name="other", shared=False)(lambda: "public")

    @app.task(name="fan_out", bind=True, shared=False, **options.get("fan_out", {}))
    def fan_out(self):
        return self.replace(group(secret.s(), other.s().set(countdown=5)))

    with Sandbox(app):
        assert start_order(app, fan_out.s().set(task_id="member")).get(timeout=60) == ["card number", "public"]
        assert b"card number" not in app._celeriac.result_consumer.read("member").payload


@value_or_error
@pytest.mark.parametrize("setting", ["task_serializer", "result_serializer"])
def test_an_encrypted_outcome_beats_the_timeout(app, did, setting, amount):
    app.conf.update({setting: "encrypted", "encryption_keys": [Fernet.generate_key().decode()]})
    app.conf.accept_content = ["json", "encrypted"]
    with Sandbox(app) as sandbox:
        result = start_order(app, make_member(app, did, "plain", amount), timeout=60)
        assert read_late(app, sandbox, result) == expected("plain", amount)
        sandbox.assert_not_sent("celery.notify")


def test_an_outcome_after_the_deadline_is_a_timeout(app, sandbox, did):
    result = start_order(app, make_member(app, did, "plain", 1), timeout=4)
    assert read_late(app, sandbox, result) == "WaitTimeout"


def test_a_member_that_shares_the_run_of_an_equal_call_ends_in_time(app, sandbox, did):
    member = make_member(app, did, "unique", 1)
    result = start_order(app, group(member, member), timeout=60)
    assert (read_late(app, sandbox, result), did) == ([1, 1], ["charge"])


@pytest.mark.parametrize(
    ("end", "error"),
    [
        ("limit", TimeLimitExceeded),
        ("crash", WorkerLostError),
        ("expiry", TaskRevokedError),
        ("revocation", TaskRevokedError),
    ],
)
def test_an_end_that_the_node_decides_beats_the_timeout(app, sandbox, end, error):
    body = sandbox.kill if end == "crash" else lambda: sandbox.advance(3)
    task = app.task(name="charge", time_limit=1, shared=False)(lambda: body() and None)
    member = task.s().set(task_id="member", countdown=5, expires=1 if end == "expiry" else None)
    result = start_order(app, member, timeout=300)
    sandbox.drain()
    app.operations.queues.pause("orders")
    if end == "revocation":
        app.revoke("member")
    assert read_late(app, sandbox, result) == error.__name__


@pytest.mark.parametrize(("is_sent_again", "outcome"), [(True, 1), (False, "WaitTimeout")])
def test_a_call_with_retries_ends_in_time_if_its_last_attempt_does(app, sandbox, did, is_sent_again, outcome):
    task = app.task(name="charge", shared=False)(lambda: did("charge", 1 if did else OSError()))
    result = start_order(app, task.s().set(countdown=5), timeout=60, autoretry_for=[OSError], default_retry_delay=1)
    if is_sent_again:
        sandbox.advance(8)
    assert read_late(app, sandbox, result) == outcome
    assert len(did) == 1 + is_sent_again


def test_the_progress_does_not_wait_for_the_queue_of_the_caller(app, sandbox, did):
    member = make_member(app, did, "plain", 1)
    result = start_order(app, group(member, member.clone().set(countdown=100)))
    sandbox.drain()
    app.operations.queues.pause("orders")
    sandbox.advance(10)
    assert result.progress() == Progress(1, 2)


@value_or_error
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "debounced"])
def test_a_kill_after_the_outcome_neither_strands_the_caller_nor_repeats_the_member(app, sandbox, did, kind, amount):
    result = start_order(app, make_member(app, did, kind, amount))
    sandbox.crash_at("before_commit", "charge")
    assert result.get(timeout=600) == expected(kind, amount)
    sandbox.advance(600)
    assert did == ["charge"]
    assert bool(app.operations.failures.retry(sandbox.sent_of("charge")[0].id).count) == (amount == 0)


def test_a_member_that_has_succeeded_does_not_fail_at_the_crash_limit(app, sandbox, did):
    result = start_order(app, make_member(app, did, "plain", 1))
    sandbox.crash_at("before_commit", "charge", times=3)
    assert (result.get(timeout=600), did, list(sandbox.dead())) == (1, ["charge"], [])


@pytest.mark.parametrize("kind", ["plain", "coroutine", "batch"])
def test_a_kill_before_the_outcome_repeats_the_member(app, sandbox, did, kind):
    result = start_order(app, make_member(app, did, kind, 1))
    sandbox.crash_at("after_body", "charge")
    assert (result.get(timeout=600), did) == (1, ["charge", "charge"])


def test_a_member_that_an_operator_retries_runs_again_even_after_a_kill(app, sandbox, did):
    member = make_member(app, did, "plain", 0).set(task_id="member")
    app.task(name="order", durable=True)(lambda: str(durable.call("charge", member, propagate=False))).delay().get()
    app.operations.failures.retry("member")
    sandbox.crash_at("before_body", "charge")
    sandbox.advance(600)
    assert did == ["charge", "charge"]


def test_the_caller_gets_the_error_for_a_value_that_cannot_be_encoded(app, sandbox):
    task = app.task(name="charge", ignore_result=True, shared=False)(lambda: sandbox)
    assert start_order(app, task.s()).get(timeout=60) == "EncodeError"


def test_a_filter_does_not_repeat_a_replacement_whose_failed_step_was_not_kept(app, sandbox, did):
    charge = app.task(name="charge", shared=False)(lambda: did("charge"))
    declines = app.task(name="declines", throws=(ZeroDivisionError,), shared=False)(lambda: 1 / 0)
    steps = charge.si() | declines.si() | charge.si()
    pays = app.task(name="pays", bind=True, shared=False)(lambda self: self.replace(steps))
    result = app.task(name="order", durable=True, shared=False)(lambda: durable.call("pay", pays.s())).delay()
    sandbox.drain()

    report = app.operations.failures.retry(FailureFilter())
    sandbox.drain()

    assert (report.count, result.state, did) == (0, "FAILURE", ["charge"])

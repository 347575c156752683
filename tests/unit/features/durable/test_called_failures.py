"""Retrying many failures repeats no work that its job has since done, replaced or undone."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime, timedelta, timezone

import pytest

from celeriac import chord, durable, group, signature
from celeriac.operations import FailureFilter
from celeriac.operations.failed import actions as letter_actions

ALL = FailureFilter()
CHARGES = FailureFilter(task="charge")
HOUR_S = 3600
RETRIED = durable.Step("pay", autoretry_for=(Exception,), max_retries=1, default_retry_delay=HOUR_S)


class Shop:
    """Tasks that note their work. `charge` fails while the provider is down."""

    def __init__(self, app, sandbox, did):
        self.app = app
        self.sandbox = sandbox
        self.did = did
        self.failures = app.operations.failures
        self.is_down = True

        def charge():
            if self.is_down:
                raise ConnectionError
            did("charge")

        def note(text):
            did(text)

        self.charge = app.task(name="charge", shared=False)(charge).si
        self.note = app.task(name="note", shared=False)(note).si
        self.becomes = app.task(name="becomes", bind=True)(lambda task, work: task.replace(signature(work))).si
        self.calls = app.task(name="calls", durable=True)(lambda work: durable.call("inner", signature(work))).si

    def start(self, pay, down_s=1):
        """Start an order, and repair the provider after some time."""

        @self.app.task(name="order", durable=True, shared=False)
        def order():
            pay()
            durable.step("ship", self.did, "ship")

        result = order.delay()
        self.sandbox.advance(down_s)
        self.is_down = False
        return result

    def ids(self, selection=ALL):
        return [each.message.id for each in self.failures.list(selection).tasks]

    def retry(self, selection):
        """Retry as the console does, with a new action for each request. The preview must have told the truth."""
        preview = self.failures.retrying(selection).preview()
        report = self.failures.retrying(selection).run(preview, lambda _: self.sandbox.advance(1))
        assert (preview.count, preview.warnings, preview.skipped) == (report.count, report.warnings, report.skipped)
        return report


@pytest.fixture
def shop(app, sandbox, did):
    return Shop(app, sandbox, did)


def warned(report, words):
    return sum(count for text, count in report.warnings.items() if words in text)


# Each workflow, with what it does if every task succeeds once.
WORK = {
    "single": (lambda s: s.charge(), ["charge"]),
    "fixed id": (lambda s: s.charge().set(task_id="charge-7"), ["charge"]),
    "group": (lambda s: group(s.charge(), s.note("a"), s.charge()), ["a", "charge", "charge"]),
    "chain": (lambda s: s.note("a") | s.charge() | s.note("b"), ["a", "b", "charge"]),
    "chord": (lambda s: chord([s.charge(), s.note("a"), s.charge()], s.note("b")), ["a", "b", "charge", "charge"]),
    "inner chord": (
        lambda s: chord([chord([s.charge(), s.note("a")], s.note("b")), s.charge()], s.note("c")),
        ["a", "b", "c", "charge", "charge"],
    ),
    "replacement": (lambda s: s.becomes(group(s.charge(), s.note("a"), s.charge())), ["a", "charge", "charge"]),
    "nested": (lambda s: s.calls(s.calls(s.note("a") | s.charge())), ["a", "charge"]),
}
SELECTIONS = {
    "all": lambda _: ALL,
    "members": lambda _: CHARGES,
    "error group": lambda s: FailureFilter(group=s.failures.groups(CHARGES).groups[0].id),
    "job": lambda _: FailureFilter(task="order"),
    "one id": lambda s: s.ids(CHARGES)[:1],
    "all ids": lambda s: s.ids(),
}


@pytest.mark.slow_variants("chord|replacement|nested|group")
@pytest.mark.proof_variants(
    "500-(error group|job|one id|members)|1-(error group|all ids|all)-(single|fixed|chain|inner)"
)
@pytest.mark.parametrize("work", WORK)
@pytest.mark.parametrize("way", SELECTIONS)
@pytest.mark.parametrize("step_size", [1, 500])
def test_a_job_that_has_failed_at_a_call_goes_on_once(shop, did, monkeypatch, work, way, step_size):
    monkeypatch.setattr(letter_actions, "STEP_SIZE", step_size)
    make, effects = WORK[work]
    result = shop.start(lambda: durable.call("pay", make(shop)))
    selection = SELECTIONS[way](shop)
    selected_count = len(selection if isinstance(selection, list) else shop.ids(selection))
    other_count = len(shop.ids()) - selected_count

    report = shop.retry(selection)

    assert (result.state, sorted(did), shop.ids()) == ("SUCCESS", [*effects, "ship"], [])
    assert (report.count, report.skipped) == (selected_count, {})
    assert warned(report, "retried too") == sum(report.warnings.values()) == other_count


@pytest.mark.parametrize("work", WORK)
def test_only_the_last_attempt_of_a_call_runs_again(shop, did, work):
    make, effects = WORK[work]
    result = shop.start(lambda: durable.call(RETRIED, make(shop)), down_s=2 * HOUR_S)
    assert result.state == "FAILURE"

    shop.retry(ALL)

    assert (did.count("charge"), did.count("ship")) == (effects.count("charge"), 1)


@pytest.mark.parametrize("work", WORK)
@pytest.mark.parametrize("awaited", ["its own retry", "another member"])
def test_a_waiting_job_uses_the_retried_task_and_does_not_send_it_again(shop, sandbox, did, work, awaited):
    make, effects = WORK[work]
    other = shop.note("other").set(countdown=HOUR_S if awaited == "another member" else 0)
    result = shop.start(lambda: durable.call(RETRIED, group(make(shop), other)))

    assert shop.retry(CHARGES).count == effects.count("charge") == did.count("charge")
    sandbox.advance(3 * HOUR_S)

    assert (result.state, sorted(did)) == ("SUCCESS", [*effects, "other", "ship"])


def repeats(shop, work):
    durable.call(RETRIED, work)


def falls_back(shop, work):
    with suppress(Exception):
        durable.call("pay", work)
    durable.wait_for("transfer")


def collects_errors(shop, work):
    durable.call("pay", work, propagate=False)


def times_out(shop, work):
    durable.call("pay", group(work, shop.note("late").set(countdown=HOUR_S)), timeout=60)


def undoes(shop, work):
    durable.step("reserve", shop.did, "reserve")
    try:
        durable.call("pay", work)
    except Exception:
        durable.step("release", shop.did, "release")
        raise


def fails_later(shop, work):
    durable.call(RETRIED, work)
    durable.step("label", int, "no number")


def replaces_itself(shop, work):
    try:
        durable.call("pay", work)
    except Exception:
        shop.app.tasks["order"].replace(shop.note("invoice"))


@pytest.mark.slow_variants("chord|replacement|nested|group")
@pytest.mark.parametrize("work", WORK)
@pytest.mark.parametrize("pay", [repeats, falls_back, collects_errors, times_out, undoes, fails_later, replaces_itself])
def test_a_filter_repeats_nothing_of_a_job_that_has_dealt_with_the_failure(shop, sandbox, did, pay, work):
    make, _ = WORK[work]
    result = shop.start(lambda: pay(shop, make(shop)))
    sandbox.advance(2 * HOUR_S)
    before = (result.state, [*did])
    called_ids = [task_id for task_id in shop.ids() if task_id != result.id]

    report = shop.retry(ALL)

    assert (shop.app.AsyncResult(result.id).state, did) == before
    assert warned(report, "by its id if the work is still owed") == len(called_ids) > 0
    assert set(called_ids) <= set(shop.ids())


@pytest.mark.parametrize("pay", [repeats, falls_back, collects_errors, times_out, undoes])
def test_an_id_is_retried_with_a_warning_and_leaves_its_job_alone(shop, sandbox, did, pay):
    shop.start(lambda: pay(shop, shop.charge()))
    sandbox.advance(2 * HOUR_S)
    did.clear()

    report = shop.retry(shop.ids(CHARGES))

    assert did == ["charge"]
    assert warned(report, "because its id was given") == sum(report.warnings.values()) == 1


def test_a_filter_skips_a_task_whose_caller_has_lost_its_journal(app, shop, did):
    result = shop.start(lambda: durable.call("pay", shop.charge()))
    app._celeriac.state_store.open("a test").delete_many([f"durable:{result.id}"])

    assert (warned(shop.retry(CHARGES), "not retried"), did) == (1, [])


def test_a_filter_skips_a_task_whose_failed_caller_was_deleted(shop, did):
    result = shop.start(lambda: durable.call("pay", shop.charge()))
    shop.failures.delete(result.id)

    assert (warned(shop.retry(ALL), "send that task again"), did) == (1, [])


@pytest.mark.parametrize("way", ["directly", "becomes", "calls"])
def test_a_workflow_that_cannot_resume_is_sent_again_only_by_the_id_of_its_job(shop, did, way):
    workflow = chord([shop.note("reserve"), shop.charge(), shop.charge()], shop.note("paid"))
    result = shop.start(lambda: durable.call("pay", workflow if way == "directly" else getattr(shop, way)(workflow)))
    shop.failures.delete(shop.ids(CHARGES)[0])

    assert (warned(shop.retry(CHARGES), "retry that task by its id"), did) == (1, ["reserve"])
    assert (shop.retry(ALL).count, did) == (0, ["reserve"])

    assert warned(shop.retry(result.id), "send all of it again") == 1
    assert did == ["reserve", "reserve", "charge", "charge", "paid", "ship"]


def test_a_filter_lets_a_job_send_a_single_task_whose_failure_was_deleted(shop, did):
    shop.start(lambda: durable.call("pay", group(shop.note("reserve"), shop.charge())))
    shop.failures.delete(CHARGES)

    assert (shop.retry(ALL).count, did) == (1, ["reserve", "charge", "ship"])


@pytest.mark.parametrize("way", ["directly", "calls"])
def test_a_filter_lets_a_job_send_a_chain_again_that_has_failed_at_its_first_task(shop, did, way):
    workflow = shop.charge() | shop.note("paid")
    shop.start(lambda: durable.call("pay", workflow if way == "directly" else shop.calls(workflow)))
    shop.failures.delete(CHARGES)

    shop.retry(ALL)

    assert did == ["charge", "paid", "ship"]


WORK_BESIDE_THE_FAILURE = {
    "second step": lambda s: s.note("reserve") | s.charge(),
    "first member": lambda s: chord([s.charge().set(countdown=0.5), s.note("reserve")], s.note("paid")),
    "chain in a chord": lambda s: group(s.charge().set(countdown=0.5) | s.note("b"), s.note("reserve")) | s.note("c"),
    "replaced first step": lambda s: s.becomes(s.note("reserve") | s.charge()) | s.note("paid"),
}


@pytest.mark.parametrize("work", WORK_BESIDE_THE_FAILURE)
def test_a_filter_does_not_send_a_workflow_again_in_which_a_task_has_succeeded(shop, did, work):
    result = shop.start(lambda: durable.call("pay", WORK_BESIDE_THE_FAILURE[work](shop)))
    shop.failures.delete(CHARGES)

    assert (shop.retry(ALL).count, result.state, did) == (0, "FAILURE", ["reserve"])


@pytest.mark.parametrize("has_stopped", [False, True])
def test_the_member_of_a_cancelled_job_is_not_retried(shop, sandbox, did, has_stopped):
    result = shop.start(lambda: durable.call(RETRIED, shop.charge()))
    result.revoke()
    if has_stopped:
        sandbox.drain()

    report = shop.retry(ALL)

    assert (report.count, warned(report, "was cancelled"), did) == (0, 1, [])


def test_a_filter_retries_the_failed_clean_up_of_a_cancelled_job(shop, sandbox, did):
    def pay():
        try:
            durable.wait_for("approval")
        except durable.Cancelled:
            durable.call("fee", shop.charge())
            raise

    result = shop.start(pay)
    shop.is_down = True
    result.revoke()
    sandbox.drain()
    shop.is_down = False

    assert (shop.retry(CHARGES).count, did, result.state) == (1, ["charge"], "REVOKED")


def test_the_failed_step_of_a_revoked_chain_is_not_reported_as_retried(shop, sandbox):
    result = (shop.charge() | shop.note("paid")).delay()
    sandbox.drain()
    shop.app.operations.tasks.revoke(result.id)

    report = shop.retry(result.parent.id)

    assert (report.count, shop.ids()) == (0, [result.parent.id])
    assert "was cancelled" in report.skipped[result.parent.id]


def test_a_task_that_a_step_has_sent_with_delay_is_retried_like_any_other(shop, did):
    shop.start(lambda: durable.step("send", lambda: (shop.charge() | shop.note("paid")).delay().id))

    assert (shop.retry(ALL).count, did) == (1, ["ship", "charge", "paid"])


@pytest.mark.parametrize(("is_duration", "effects"), [(True, ["charge", "ship"]), (False, [])])
def test_the_timeout_of_a_failed_call_starts_again_unless_it_is_a_time(shop, sandbox, did, is_duration, effects):
    timeout = 600 if is_duration else datetime.now(timezone.utc) + timedelta(seconds=600)
    shop.start(lambda: durable.call("pay", shop.charge(), timeout=timeout), down_s=HOUR_S)

    shop.retry(ALL)

    assert did == effects
    assert len({sent.id for sent in sandbox.sent_of("charge")}) == 1


def test_a_called_durable_task_that_is_retried_from_a_step_resumes_its_caller(app, shop, sandbox, did):
    result = shop.start(lambda: durable.call("pay", shop.calls(shop.charge())))
    (middle_id,) = shop.ids(FailureFilter(task="calls"))

    assert app.operations.durable.retry(middle_id, from_step="inner").count == 1
    sandbox.drain()

    assert (result.state, did) == ("SUCCESS", ["charge", "ship"])


def test_a_job_that_fails_after_the_preview_is_left_for_the_next_action(shop, sandbox, did):
    shop.start(lambda: durable.call("pay", group(shop.charge(), shop.note("other").set(countdown=60))))
    action = shop.failures.retrying(CHARGES)
    preview = action.preview()
    sandbox.advance(HOUR_S)

    assert (preview.count, warned(action.run(preview), "repeat the action")) == (1, 1)
    assert (shop.retry(CHARGES).count, did) == (1, ["other", "charge", "ship"])


@pytest.mark.slow
def test_a_filter_does_not_retry_a_task_that_its_running_job_is_about_to_send_again(shop, sandbox, did):
    reports = []

    def pay():
        try:
            durable.call(RETRIED, shop.charge())
        finally:
            if not shop.is_down and not reports:  # the second attempt is decided, but not yet in the journal
                reports.append(operator.submit(shop.failures.retry, ALL))
                time.sleep(0.3)

    with ThreadPoolExecutor(1) as operator:
        shop.start(pay)
        sandbox.advance(HOUR_S)  # no further, or the retry's lock would expire
    sandbox.drain()

    assert (reports[0].result().count, did) == (0, ["charge", "ship"])

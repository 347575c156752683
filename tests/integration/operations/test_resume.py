"""A retried step resumes its workflow. The worker's code runs in the test's thread, one message at a time."""

from __future__ import annotations

import random
import shutil
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest
import sqlalchemy as sa

from celeriac import Celeriac, chain, chord, group
from celeriac._core.engine.effects import FinalState
from celeriac._core.model.message import Settlement
from celeriac._core.model.runs.context import RunEnvironment
from celeriac.exceptions import ChordError, MaxRetriesExceededError, Reject, SoftTimeLimitExceeded
from celeriac.operations import FailureFilter
from celeriac.operations.failed import actions as letter_actions
from celeriac.operations.failed import resume
from celeriac.operations.failed.resume import prepare_resume
from celeriac.worker.child.env import ExecutionSlot, ProcessEnv
from celeriac.worker.child.execute import perform
from support.manual_worker import Shop, on_all_stores, shop
from support.memory_app import plain_environment
from support.proof_size import sized
from support.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.one_store]

__all__ = ["plain_environment", "shop"]


def nested(s):
    return chord([s("a"), chord([s("b"), s("c") | s("d")], s("e"))], s("f")) | s("g")


NESTED_VALUE = [[["a", [["b", ["c", "d"]], "e"]], "f"], "g"]


@on_all_stores
def test_a_retry_resets_and_resumes_every_chord_around_the_task(shop):
    result = shop.start(nested(shop.s), "c")
    with pytest.raises(ChordError):
        result.get(timeout=WAIT_S)
    assert shop.preview("c").obstacle is None
    assert result.state == "FAILURE", "a preview changes nothing"
    shop.retry("c")
    assert {shop.app.AsyncResult(name).state for name in "cdefg"} == {"PENDING"}
    shop.work()
    assert result.get(timeout=WAIT_S) == NESTED_VALUE
    assert shop.succeeded == Counter("abcdefg")


@pytest.mark.never_rerun
@on_all_stores
def test_the_body_stays_failed_until_each_member_is_retried_and_its_errbacks_run_once_for_each_failure(shop):
    result = shop.start(chord(map(shop.s, "abc"), shop.s("body").on_error(shop.refund.s())), "a", "a", "b", "b")
    assert shop.preview("a").has_run_errbacks
    for _ in range(2):  # it fails again, then it succeeds
        shop.retry("a")
        shop.work()
        assert (result.state, shop.refunds) == ("FAILURE", ["body"])
    for state in ("FAILURE", "SUCCESS"):
        shop.retry("b")
        assert result.state == "PENDING"
        shop.work()
        assert (result.state, shop.refunds) == (state, ["body", "body"])
    assert result.get(timeout=WAIT_S) == [["a", "b", "c"], "body"]


@on_all_stores
def test_a_chord_that_is_still_open_waits_for_the_retry(shop):
    shop.broken["a"] = 1
    result = chord(map(shop.s, "ab"), shop.s("body").on_error(shop.refund.s())).delay()
    shop.perform()()
    assert not shop.preview("a").has_run_errbacks
    shop.retry("a")
    shop.work()
    assert (result.get(timeout=WAIT_S), shop.refunds) == ([["a", "b"], "body"], [])


def test_a_retry_waits_for_the_commit_of_a_chord_that_is_just_failing(shop, monkeypatch):
    monkeypatch.setattr("celeriac.operations.failed.resume._COMMIT_WAIT_S", 60.0)
    shop.broken["a"] = 1
    result = chord(map(shop.s, "ab"), shop.s("body")).delay()
    shop.perform()()
    commit = shop.perform()
    operator = threading.Thread(target=shop.retry, args=("a",))
    operator.start()
    store = shop.app._celeriac.result_consumer.backend()
    eventually(lambda: not store.chords.withdraw_failures(result.parent.id, {}, True).has_failed)
    commit()
    operator.join()
    assert result.state == "PENDING"
    shop.work()
    assert result.get(timeout=WAIT_S) == [["a", "b"], "body"]


@on_all_stores
def test_a_late_second_operator_leaves_the_new_outcome(shop):
    result = shop.start(nested(shop.s), "c", "d")
    listed = shop.letters("c")
    prepare_resume(shop.connections(), listed)  # this operator is killed before the requeue
    shop.retry("c")
    shop.work()
    prepare_resume(shop.connections(), listed)
    assert {shop.app.AsyncResult(name).state for name in "defg"} == {"FAILURE"}
    shop.retry("d")
    shop.work()
    prepare_resume(shop.connections(), listed)
    assert result.get(timeout=WAIT_S) == NESTED_VALUE


@on_all_stores
def test_a_task_that_was_added_to_a_chord_resumes_it(shop):
    result = shop.start(chord([shop.s("adder")], shop.s("body")), "added")
    shop.retry("added")
    assert result.state == "PENDING"
    shop.work()
    assert sorted(result.get(timeout=WAIT_S)[0]) == ["added", "adder"]


@on_all_stores
def test_a_step_that_fails_before_a_group_in_a_header_fails_and_resumes_each_of_its_members(shop):
    result = shop.start(chord([shop.s("a") | group(shop.s("b"), shop.s("c")), shop.s("d")], shop.s("body")), "a")
    assert result.state == "FAILURE"
    shop.retry("a")
    assert result.state == "PENDING"
    shop.work()
    assert result.get(timeout=WAIT_S) == [[[["a", "b"], ["a", "c"]], "d"], "body"]


@pytest.mark.parametrize("shop", ["sqlite", "redis", "postgres"], indirect=True)
def test_a_failed_chord_and_the_chord_around_it_last_as_long_as_the_failure_is_kept(shop, request):
    def raising(error, **options):
        def fail():
            raise error

        return shop.app.task(name=uuid.uuid4().hex, shared=False, **options)(fail).s()

    def days_left(group_id):
        url, now = shop.app.conf.broker_url, time.time()
        if shop.app._celeriac.result_consumer.backend().chords.withdraw_failures(group_id, {}, True) is None:
            return 0
        if url.startswith("redis"):
            with request.getfixturevalue("redis_server").client(int(url.rpartition("/")[2])) as client:
                (days,) = {round(client.ttl(key) / 86400) for key in client.keys(f"*{group_id}*")}
                return days
        table, url = (
            ("chord", url)
            if url.startswith("sqlite")
            else ("celeriac.celeriac_chord", url.replace(":", "+psycopg:", 1))
        )
        with sa.create_engine(url, poolclass=sa.NullPool).connect() as conn:
            at = conn.scalar(sa.text(f"select expires_at from {table} where id=:id"), {"id": group_id})
        return round((at - now) / 86400)

    shop.app.conf.update(dead_letter_expires_s=20 * 86400)
    for member, days in [
        (raising(KeyError()), 7),
        (raising(SoftTimeLimitExceeded()), 7),
        (raising(KeyError(), acks_on_failure=False), 20),
        (raising(Reject(), keep_failures=False), 20),
        (raising(KeyError(), throws=(KeyError,)), 0),
        (raising(KeyError(), keep_failures=False), 0),
        (raising(MaxRetriesExceededError(), keep_failures=False), 0),
    ]:
        inner = chord([member, shop.step.s("b")], shop.step.s("c"))
        result = shop.start(chord([inner, shop.step.s("d")], shop.step.s("e")))
        groups = result.parent, result.parent.results[0].parent
        assert (result.state, [days_left(each.id) for each in groups]) == ("FAILURE", [days, days])


@pytest.mark.never_rerun
def test_failed_chords_stay_within_the_limits_on_failures_and_their_loss_is_logged(shop, caplog):
    shop.app.conf.task_failure_count_max = 2
    for name in "abc":
        shop.start(chord([shop.s(name), shop.s(name * 2)], shop.s(name * 3)), name)
    assert [shop.preview(name).obstacle for name in "abc"] == [resume._RESULTS_GONE, None, None]
    assert caplog.text.count("Dropped the 1 oldest failed chords") == 1


@pytest.mark.parametrize("url", ["memory://", "redis://", "sqlite:///a", "postgresql://", "amqp://", "filesystem://"])
@pytest.mark.parametrize("backend", [None, "redis://", "db+postgresql://", "file:///results"])
def test_a_worker_knows_whether_its_broker_keeps_failures(url, backend):
    with Celeriac("kept", broker=url, backend=backend, set_as_current=False) as app:
        broker = app._celeriac.make_broker()
        keeps_failures = broker.failures is not None or broker.failure_letters() is not None
        assert app._celeriac.worker_config().results.keeps_failures is keeps_failures


def test_the_warning_about_other_members_covers_the_whole_selection(shop, monkeypatch):
    monkeypatch.setattr(letter_actions, "PAGE_SIZE", 1)

    @shop.app.task(name="other", bind=True, shared=False)
    def other(task):
        raise OSError

    def warned(selection, *, dry_run=True):
        action = shop.app.operations.failures.retrying(selection)
        return (action.preview() if dry_run else action.run()).warnings.get(letter_actions._OTHER_MEMBERS, 0)

    shop.start(chord([shop.s("a"), shop.s("b"), other.s().set(task_id="c")], shop.s("body")), "a", "b")
    selections = FailureFilter(), [*"abc"], FailureFilter(task="step"), "c"
    assert [*map(warned, selections), warned(FailureFilter(), dry_run=False)] == [0, 0, 2, 1, 0]

    other = shop.app.task(name="not_kept", shared=False, keep_failures=False)(lambda: 1 / 0)
    result = shop.start(chord([shop.s("x"), other.s()], shop.s("end").on_error(shop.refund.s())), "x")
    assert (warned("x"), warned("x", dry_run=False), result.state) == (1, 1, "FAILURE")
    shop.work()
    assert (result.state, shop.refunds) == ("FAILURE", ["end"])


@pytest.mark.never_rerun
def test_a_chord_on_a_store_that_cannot_count_again_says_so(shop, tmp_path):
    (tmp_path / "results").mkdir()
    shop.app.conf.update(result_backend=f"file://{tmp_path}/results")
    result = shop.start(chord(map(shop.s, "ab"), shop.s("body")), "a")
    assert "cannot count a member of a chord again" in shop.preview("a").obstacle
    shop.retry("a")
    assert (shop.app.AsyncResult("a").state, result.state) == ("PENDING", "FAILURE")


@pytest.mark.never_rerun
def test_a_retry_repeats_no_error_callback_of_a_chord_that_cannot_count_again(shop, tmp_path):
    (tmp_path / "results").mkdir()
    shop.app.conf.update(result_backend=f"file://{tmp_path}/results")
    result = shop.start(chord(map(shop.s, "abc"), shop.s("body").on_error(shop.refund.s())), *"abc")
    for ids in ("a", "bc"):
        shop.retry(*ids)
        shop.work()
    assert (result.state, shop.refunds, shop.succeeded) == ("FAILURE", ["body"], Counter("abc"))


@pytest.mark.never_rerun
@on_all_stores
def test_a_retry_of_the_member_that_has_completed_a_chord_does_not_repeat_the_body(shop):
    result = chord(map(shop.s, "ab"), shop.s("body")).delay()
    shop.perform()()
    last = shop.held[0]
    shop.perform()  # it is counted, but its outcome is not committed

    # This is how a worker ends a task whose result the store refuses.
    slot = ExecutionSlot(ProcessEnv(RunEnvironment("celery@test"), shop.app._celeriac.worker_config().results))
    refusal = FinalState("FAILURE", "BackendRejected", ("its outcome cannot be stored",))
    ended = perform(shop.app._celeriac.load_tasks(), last.message, slot, final_state=refusal)
    slot.close()
    shop.broker.settle([Settlement(last.receipt, ended.verdict, (), ended.follow_ups)])
    shop.work()
    assert result.get(timeout=WAIT_S) == [["a", "b"], "body"]

    assert "its body will not run again" in shop.preview("b").obstacle
    shop.retry("b")
    shop.work()
    assert shop.succeeded == Counter(a=1, b=2, body=1)


def test_the_same_group_result_waits_for_a_retried_member(shop):
    result = shop.start(group(shop.s("a"), shop.s("b") | shop.s("c")), "b")
    with pytest.raises(KeyError):
        result.get(timeout=WAIT_S)
    shop.retry("b")
    assert not result.ready()
    shop.work()
    assert result.get(timeout=WAIT_S) == ["a", ["b", "c"]]


def test_a_pickled_member_resumes_its_chord_although_the_console_cannot_reset_it(shop):
    shop.app.conf.update(task_serializer="pickle", accept_content=["pickle", "json"])
    result = shop.start(chord(map(shop.s, "ab"), shop.s("body")), "a")
    assert "pickle" in shop.preview("a", allow_pickle=False).obstacle
    assert shop.preview("a").obstacle is None
    shop.app.operations.without_pickle.failures.retry("a")
    shop.work()
    assert result.get(timeout=WAIT_S) == [["a", "b"], "body"]


@pytest.mark.parametrize("shop", ["redis"], indirect=True)
@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("celery-taskset-meta-*", "no longer has the results"),
        ("celery-taskset-meta-*.j", "no longer has the results"),
        ("*:failures", "as Celery does"),
    ],
)
def test_a_workflow_that_cannot_resume_says_why_and_stays_failed(shop, redis_server, pattern, expected):
    result = shop.start(chord(map(shop.s, "abc"), shop.s("body")), "a")
    with redis_server.client() as client:
        client.delete(*(key for key in client.keys(pattern) if b"taskset" in key))
    assert expected in shop.preview("a").obstacle
    assert any(expected in text for text in shop.app.operations.failures.retry("a").warnings)
    shop.work()
    assert (result.state, shop.succeeded["body"]) == ("FAILURE", 0)


@on_all_stores
def test_the_console_resets_pickled_results(shop):
    shop.app.conf.update(result_serializer="pickle", accept_content=["pickle", "json"])
    result = shop.start(chord(map(shop.s, "ab"), shop.s("body")), "a")
    assert shop.app.operations.without_pickle.failures.retry("a").warnings == {}
    assert result.state == "PENDING"
    shop.work()
    assert result.get(timeout=WAIT_S) == [["a", "b"], "body"]


def test_a_large_message_resumes_its_chain_while_its_blob_exists(shop, tmp_path):
    shop.app.conf.update(task_blob_store=str(tmp_path / "blobs"), task_blob_bytes_min=2000)
    result = shop.start(shop.s("a").clone(("x" * 3000,)) | shop.s("b"), "a", "a")
    shop.retry("a")
    assert result.state == "PENDING"
    shop.work()
    shutil.rmtree(tmp_path / "blobs")
    assert "task_blob_expires_s" in shop.preview("a").obstacle


def random_workflow(shop: Shop, chance: random.Random, names: Iterator[str], depth: int) -> Any:
    def parts() -> list[Any]:
        return [random_workflow(shop, chance, names, depth - 1) for _ in range(chance.randint(1, 3))]

    shape = chance.choice(["task", "chain", "chain", "group", "chord", "chord", "replace"]) if depth else "task"
    if shape in {"task", "replace"}:
        name = next(names)
        if shape == "replace":
            shop.replacements[name] = random_workflow(shop, chance, names, depth - 1)
        return shop.step.s(name)
    if shape == "chord":
        return chord(parts(), random_workflow(shop, chance, names, depth - 1))
    return chain(*parts()) if shape == "chain" else group(parts())


def run_at_random(shop: Shop, seed: int, failing_share: float) -> tuple[Any, Counter[str]]:
    """Run a workflow in random order, and retry random failures at random times until none is left."""
    chance, numbers = random.Random(seed), count()
    shop.succeeded.clear()
    shop.replacements.clear()
    workflow = random_workflow(shop, chance, map(str, numbers), 3)
    names = [str(number) for number in range(next(numbers))]
    shop.broken.update({name: chance.randint(1, 2) for name in names if chance.random() < failing_share})
    result = workflow.delay()
    while True:
        commit = shop.perform(chance.randrange)
        if commit:
            commit()
            if chance.random() < 0.8:
                continue
        failed = [each.message.id for each in shop.app.operations.failures.list(limit=None).tasks]
        if failed:
            some = chance.sample(failed, chance.randint(1, len(failed)))
            if chance.random() < 0.2:  # an operator who is killed before the requeue
                prepare_resume(shop.connections(), shop.letters(*some))
            assert [shop.preview(task_id).obstacle for task_id in some[:1]] == [None], seed
            shop.retry(*some)
            if len(some) == len(failed):
                assert "FAILURE" not in {leaf.state for leaf in result.leaves()}, seed
        elif not commit:
            return result.get(timeout=WAIT_S), shop.succeeded.copy()


@on_all_stores
@pytest.mark.parametrize(
    "seeds", [range(6), pytest.param(range(6, sized(150, 12)), marks=pytest.mark.proof)], ids=["few", "many"]
)
def test_random_workflows_with_random_retries_end_as_an_undisturbed_run_does(shop, seeds):
    for seed in seeds:
        value, succeeded = run_at_random(shop, seed, 0.3)
        assert (value, succeeded) == run_at_random(shop, seed, 0.0), seed
        assert set(succeeded.values()) == {1}, seed

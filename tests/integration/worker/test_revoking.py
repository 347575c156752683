"""Revoking a call whose work is running in a real worker."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from celeriac import chord, group
from celeriac._client import control
from celeriac._core.model.marks.cancel_scope import CancelScope
from celeriac._core.monitoring.worker_registry import WorkerRegistry
from celeriac._features.durable.journals.views import read_journal
from celeriac._features.durable.rules.entry_keys import MEMBERS_KEY
from celeriac.durable import WaitTimeout
from celeriac.exceptions import TaskRevokedError
from celeriac.operations.tasks import revoked_states
from support.databases import new_url
from support.paths import APPS
from support.waiting import SCALE, WAIT_S, eventually
from support.ways import AS_STEP
from support.workers import Site

pytestmark = pytest.mark.slow

START_S = 4 * SCALE
"""A timeout within which the members of a call start, even on a busy machine."""


def stores(*in_ci):
    names = ("sqlite", "redis", "postgres", "rabbit")
    params = [pytest.param(name, marks=() if name in in_ci else pytest.mark.proof) for name in names]
    return pytest.mark.parametrize("store", params)


@pytest.fixture
def site(store, request, tmp_path):
    if store in ("redis", "rabbit"):
        urls = request.getfixturevalue(f"{store}_url"), request.getfixturevalue("redis_url")
    else:
        urls = (new_url(request, store, tmp_path),)
    with closing(Site(tmp_path, APPS / "revoked_jobs.py", *urls)) as site:
        yield site


def sig(site, task, *args, **options):
    return site.app.signature(f"revoked_jobs.{task}", args, immutable=True, **options)


def did(site):
    return site.lines("did")


def waits_for_members(site, result):
    journal = read_journal(site.app, result.id)
    return journal and journal.wait and journal.wait.name == MEMBERS_KEY


@pytest.mark.one_store
@stores("redis", "postgres")
@pytest.mark.parametrize("terminate", [False, True])
def test_a_chord_ends_as_revoked_whichever_member_ends_last(site, terminate):
    site.start_worker("-c", "2")
    body = sig(site, "note", "body").on_error(sig(site, "note", "errback"))
    members = [sig(site, "part", "a"), sig(site, "note", "late", queue="later")]
    sent = (chord(members, body) | sig(site, "note", "last")).delay()
    eventually(lambda: did(site), WAIT_S)
    site.app.revoke(sent.id, terminate=terminate)
    site.app.control.add_consumer("later")
    running, late = sent.parent.parent.results
    eventually(late.ready, WAIT_S)
    if not terminate:
        site.release("a")
    eventually(sent.parent.ready, WAIT_S)
    assert (late.state, sent.parent.state, sent.state) == ("REVOKED",) * 3
    assert running.state == ("REVOKED" if terminate else "SUCCESS")
    assert did(site) == ["a started", "a stopped"]


@stores("redis")
def test_a_chord_ends_as_revoked_if_its_only_member_is_suspended(site):
    site.start_worker("-c", "1")
    sent = (chord([sig(site, "waits")], sig(site, "note", "body")) | sig(site, "note", "last")).delay()
    (member,) = sent.parent.parent.results
    eventually(lambda: site.app.operations.tasks.describe(member.id).state == "SUSPENDED", WAIT_S)
    sent.revoke(terminate=True)
    eventually(sent.parent.ready, WAIT_S)
    assert (member.state, sent.parent.state, did(site)) == ("REVOKED", "REVOKED", [])


@pytest.mark.parametrize("store", ["redis"])
def test_the_body_of_a_polled_chord_is_revoked_with_its_workflow(site):
    site.start_worker("-c", "1")
    body = sig(site, "note", "body", task_id="body")
    unlock = site.app.signature("celery.chord_unlock", ("header", body), {"result": [(("member", None), None)]})
    site.app.revoke(group(unlock).delay().id)
    eventually(lambda: site.app.AsyncResult("body").state == "REVOKED", WAIT_S)


@pytest.mark.delays
@pytest.mark.parametrize(
    ("store", "task"),
    [("rabbit", "part"), ("sqlite", "once_part"), pytest.param("postgres", "part", marks=pytest.mark.proof)],
)
def test_a_caller_is_undone_after_its_running_member_and_waits_for_no_other(site, task):
    site.start_worker("-c", "2")
    sent = site.send("calls", group(sig(site, task, "a"), sig(site, "note", "never", queue="unserved")))
    eventually(lambda: did(site), WAIT_S)
    sent.revoke()
    eventually(lambda: waits_for_members(site, sent) or sent.ready(), WAIT_S)
    site.release("a")
    eventually(sent.ready, WAIT_S)
    assert (did(site), sent.state) == (["a started", "a stopped", "undone"], "REVOKED")


@pytest.mark.delays
@stores("redis")
def test_an_interruptible_call_stops_its_members_although_they_take_every_slot(site):
    site.start_worker("-c", "1")
    members = group(sig(site, "async_part", "b"), sig(site, "answers"), sig(site, "part", "a"))
    sent = (sig(site, "calls", members, True) | sig(site, "note", "next")).delay()
    eventually(lambda: len(did(site)) == 3, WAIT_S)
    sent.revoke()
    eventually(sent.parent.ready, WAIT_S)
    assert sorted(did(site)[3:-1]) == ["a stopped", "answer stopped", "answer undone", "b stopped"]
    assert did(site)[-1] == "undone"


@stores("sqlite", "redis", "postgres", "rabbit")
def test_a_send_under_a_revoked_id_is_refused(site):
    site.app.revoke("reminder-7")
    with pytest.raises(TaskRevokedError, match="'reminder-7' is revoked for a day"):
        site.send("note", "moved", task_id="reminder-7")
    site.send("note", "moved", task_id="reminder-7-at-11")


@pytest.mark.one_store
@stores("sqlite", "redis", "postgres", "rabbit")
def test_a_new_call_under_a_revoked_id_is_a_dead_letter_but_revoked_work_is_discarded(site):
    site.app.revoke(["new", "retry", "step"])
    # As a client of Celery sends a chain, whose steps get no cancel scope from their sender.
    site.send("note", "first", chain=[dict(sig(site, "note", "step", task_id="step"))])
    site.send("note", "retry", task_id="retry", retries=1, cancel_scope=CancelScope(time.time() + 1).encode())
    site.send("note", "new", task_id="new", **AS_STEP)

    worker = site.start_worker("-c", "1")
    eventually(lambda: all(f"[{name}] revoked" in worker.output() for name in ("new", "retry", "step")), WAIT_S)

    (letter,) = eventually(lambda: site.app._celeriac.producer.broker().admin.dead("celery", 10), WAIT_S)
    assert (letter.message.id, site.app.AsyncResult("new").state) == ("new", "REVOKED")
    assert "send it again under another id" in letter.reason
    assert worker.output().count("sent under an id that had been revoked") == 1
    assert did(site) == ["first"]


@stores("redis")
def test_a_periodic_entry_outlives_the_revocation_of_its_id_but_a_new_call_does_not_run(site):
    worker = site.start_worker("-c", "1", "-B", environment={"IS_PERIODIC": "1"})
    eventually(lambda: did(site), WAIT_S)
    site.app.revoke("sync", terminate=True)
    eventually(lambda: did(site).count("sync started") == 2, WAIT_S)
    site.release("sync")
    warning = "is moved to the dead letters, because it was sent under an id that had been revoked"
    assert warning not in worker.output()
    site.send("note", "new call", task_id="sync", **AS_STEP)
    eventually(lambda: warning in worker.output(), WAIT_S)
    assert "new call" not in did(site)


@stores("sqlite", "redis", "postgres")
def test_a_revoked_workflow_gets_its_final_state_when_its_running_step_has_ended(site, monkeypatch):
    monkeypatch.setattr(revoked_states, "_REPLY_WAIT_S", WAIT_S)
    site.start_worker("-c", "1")
    site.app.task(name="imported", acks_late=False, shared=False)(lambda: None)
    states = {"failing_part": "FAILURE", "part": "REVOKED", "retrying_part": "REVOKED", "once_part": "REVOKED"}

    for task, state in states.items():
        sent = (sig(site, task, task) | sig(site, "note", "never", countdown=3600)).delay()
        eventually(lambda task=task: f"{task} started" in did(site), WAIT_S)
        site.app.control.revoke(sent.id, reply=True, limit=1, timeout=WAIT_S)
        assert sent.state == "PENDING", task

        site.release(task)
        eventually(sent.ready, WAIT_S)
        assert sent.state == state
    assert "never" not in did(site)


@pytest.mark.delays
@stores("redis")
@pytest.mark.parametrize("has_block", [False, True])
def test_an_interruptible_call_stops_its_members_before_it_times_out(site, has_block):
    site.start_worker("-c", "2")
    site.send("async_note", "warm").get(WAIT_S)
    members = group(sig(site, "part", "a"), sig(site, "answers"))

    with pytest.raises(WaitTimeout, match="were stopped"):
        site.send("undoes", members, START_S, True, has_block).get(WAIT_S)

    assert sorted(did(site)[3:-1]) == ["a stopped", "answer stopped", "answer undone"]
    assert did(site)[-1] == "undone"


@pytest.mark.delays
@stores("redis")
def test_a_plain_timeout_does_not_wait_for_a_member_that_hangs(site):
    site.start_worker("-c", "2")

    with pytest.raises(WaitTimeout, match="may still be running"):
        site.send("undoes", sig(site, "part", "a"), START_S).get(WAIT_S)

    assert did(site) == ["a started", "undone"]
    site.release("a")


@pytest.mark.parametrize("store", ["rabbit"])
def test_asking_the_workers_ends_with_the_last_answer_even_if_they_share_a_name(site):
    ids = set()
    for queue in ("a", "b"):
        site.start_worker("-c", "1", "-n", "twin@test", "-Q", queue)
        ids.add(site.send("part", queue, queue=queue).id)
    registry = WorkerRegistry(site.app._celeriac.state_store.open("a test"))
    eventually(lambda: len(did(site)) == 2 and [len(record.listeners) for record in registry.read()] == [2], WAIT_S)

    with ThreadPoolExecutor() as pool:
        answer = pool.submit(control.ask_for_unacked_ids, site.app, site.app._celeriac.producer.broker(), 2 * WAIT_S)
        assert answer.result(WAIT_S) == ids

    site.release("a")
    site.release("b")


@stores("redis")
def test_a_revoked_fan_out_ends_with_its_running_member_although_no_worker_discards_the_others(site):
    site.start_worker("-c", "1")
    others = [sig(site, "note", "never", queue="unserved"), sig(site, "note", "never", countdown=3600)]
    sent = site.send("replaces", group(sig(site, "part", "a"), *others))
    eventually(lambda: did(site), WAIT_S)

    site.app.control.revoke(sent.id, reply=True, limit=1, timeout=WAIT_S)
    assert sent.state == "PENDING"

    site.release("a")
    eventually(sent.ready, WAIT_S)
    assert (sent.state, did(site)) == ("REVOKED", ["a started", "a stopped"])

"""Calls that do not fit the signature that their task has in a worker, as in a rolling deploy."""

import json
import os
from contextlib import closing

import pytest
from cryptography.fernet import Fernet

from celeriac import chord, exceptions
from celeriac.testing import Sandbox
from support.paths import APPS
from support.processes import run_python
from support.reruns import never_rerun
from support.signers import make_signer
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow

NEW = {"RELEASE": "new"}
FRENCH = {"language": "fr"}
KINDS = [
    "plain",
    "coroutine",
    "retrying",
    "decorated",
    "injected",
    "enclosed",
    "enclosed_coroutine",
    "awaited",
    "validated",
    "once",
]


@pytest.fixture
def site(request, tmp_path):
    broker = getattr(request, "param", "sqlite")
    url = "" if broker == "sqlite" else request.getfixturevalue(f"{broker}_url")
    with closing(Site(tmp_path, APPS / "release_jobs.py", url)) as site:
        yield site


def step(site, name, *args, **kwargs):
    return site.app.signature(f"release_jobs.{name}", args, kwargs)


def await_parked(site, result):
    def reason():
        found = site.app.operations.tasks.why(result.id)
        return found.kind == "unfit_call" and found.text

    return eventually(reason)


@pytest.mark.parametrize(
    ("site", "pool"),
    [
        ("sqlite", "prefork"),
        pytest.param("redis", "threads", marks=pytest.mark.proof),
        ("rabbit", "prefork"),
        pytest.param("postgres", "prefork", marks=pytest.mark.proof),
        *(pytest.param("sqlite", pool, marks=pytest.mark.proof) for pool in ("solo", "asyncio", "gevent")),
    ],
    indirect=["site"],
)
def test_an_unfit_call_waits_for_a_worker_that_it_fits(site, pool):
    kinds = KINDS if site.url.startswith("amqp") else [*KINDS, "durable", "limited"]
    if site.url.startswith("postgres"):
        kinds = [*kinds, "atomic"]
    results = {kind: site.send(kind, kind, kwargs=FRENCH) for kind in kinds}
    results["batch"] = site.send("batch", kwargs={"names": "batch"})
    results["chain"] = (step(site, "echo", "chain") | step(site, "plain", **FRENCH) | step(site, "echo")).delay()
    old = site.start_worker("-c", "1", "-P", pool)
    eventually(lambda: old.output().count("is parked for a worker") == len(results))
    assert "unexpected keyword argument 'language'" in await_parked(site, results["once"])
    if "limited" in results:
        site.app.task(name="release_jobs.limited", rate_limit=1, max_concurrency=1)(lambda: None)
        reason = await_parked(site, results["limited"])
        assert "also has to wait for its rate limit" in reason
        assert "concurrency limit" not in reason  # that one is free
    eventually(lambda: {result.state for result in results.values()} == {"PENDING"})
    eventually(lambda: "parked_tasks" in {each.kind for each in site.app.operations.health.warnings()})
    assert old.stop() == 0
    assert old.output().count("is parked for a worker") == len(results)

    site.start_worker("-c", "1", "-P", pool, environment=NEW)
    assert [result.get(WAIT_S) for result in results.values()] == list(results)
    with never_rerun():
        assert sorted(site.lines("runs")) == sorted(results)
        assert site.lines("hooks") == []


def test_only_a_call_that_the_function_refuses_is_parked(site):
    site.start_worker("-c", "1")
    assert site.send("supplied").get(WAIT_S) == "supplied"
    assert site.send("removed", "ann", kwargs=FRENCH).get(WAIT_S) == "ann"
    for task in ("recursive", "calling"):
        with pytest.raises(TypeError, match="positional argument"):
            site.send(task, "ann").get(WAIT_S)


@pytest.mark.parametrize("site", ["sqlite", pytest.param("redis", marks=pytest.mark.proof)], indirect=True)
def test_a_parked_call_keeps_its_position_in_the_order_and_can_be_revoked(site):
    first = site.send("ordered", "ann", kwargs=FRENCH)
    second = site.send("ordered", "ann")
    revoked = [site.send(kind, kind, kwargs=FRENCH) for kind in ("plain", "durable")]
    old = site.start_worker("-c", "1")
    for result in (first, *revoked):
        await_parked(site, result)
    eventually(lambda: site.app.operations.tasks.why(second.id).first_id == first.id)
    for result in revoked:
        result.revoke()
    assert old.stop() == 0
    assert site.lines("runs") == []

    site.start_worker("-c", "1", environment=NEW)
    second.get(WAIT_S)
    assert first.state == "SUCCESS"
    eventually(lambda: {result.state for result in revoked} == {"REVOKED"})
    assert site.lines("runs") == ["ann", "ann"]


def test_after_its_time_an_unfit_call_fails_and_can_be_retried(site):
    old = site.start_worker("-c", "1", environment={"UNFIT_WAIT_S": "0.5"})
    errback = step(site, "plain", "errback").set(immutable=True)
    results = [site.send(kind, kind, kwargs=FRENCH, link_error=errback) for kind in ("retrying", "once", "durable")]
    joined = chord([step(site, "once", "member", **FRENCH), step(site, "echo", 1)], step(site, "echo")).delay()
    for result in results:
        with pytest.raises(TypeError, match=r"'language'.*task_unfit_wait_s"):
            result.get(WAIT_S)
    with pytest.raises(TypeError, match="task_unfit_wait_s"):
        joined.get(WAIT_S)
    eventually(lambda: site.lines("runs") == ["errback"] * 3)
    assert old.stop() == 0
    assert site.lines("hooks") == ["failure TypeError"] * 4

    retried = site.cli("retry", "--all", "--yes")
    assert retried.returncode == 0, retried.stderr
    site.start_worker("-c", "1", environment=NEW)
    values = [site.app.AsyncResult(result.id).get(WAIT_S) for result in (*results, joined)]
    assert values == ["retrying", "once", "durable", ["member", 1]]


def test_a_parked_debounced_call_gives_way_to_a_later_one(site):
    @site.app.task(name="release_jobs.debounced", debounce=0.01, debounce_by="user")
    def debounced(user, language="en"): ...

    old = site.start_worker("-c", "1")
    earlier = debounced.delay("ann", "fr")
    await_parked(site, earlier)
    debounced.delay("ann").get(WAIT_S)
    assert old.stop() == 0
    site.start_worker("-c", "1", environment=NEW)
    eventually(lambda: earlier.state == "REVOKED")
    assert site.lines("runs") == ["ann"]


def test_with_task_unknown_fail_an_unfit_call_is_not_parked(site):
    site.start_worker("-c", "1", environment={"TASK_UNKNOWN": "fail"})
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'language'$"):
        site.send("plain", "ann", kwargs=FRENCH).get(WAIT_S)


def await_unknown(site, result):
    eventually(lambda: site.app.operations.tasks.why(result.id).kind == "unknown_task")


@pytest.mark.parametrize("site", ["sqlite", "redis", "postgres", "rabbit"], indirect=True)
@pytest.mark.proof_variants("postgres|rabbit")
def test_with_park_then_fail_an_unknown_task_fails_after_its_time_and_can_be_retried(site):
    old = site.start_worker("-c", "1", environment={"TASK_UNKNOWN": "park_then_fail", "UNFIT_WAIT_S": "0.5"})
    errback = step(site, "plain", "errback").set(immutable=True)
    results = [site.send("welcome", "ann"), site.send("welcome", "bob", link_error=errback)]
    for result in results:
        with pytest.raises(exceptions.NotRegistered):
            result.get(WAIT_S)
    eventually(lambda: site.lines("runs") == ["errback"])
    assert old.stop() == 0

    letters = site.app._celeriac.producer.broker().admin.dead("celery", 9)
    assert [(letter.parked, "task_unfit_wait_s" in letter.reason) for letter in letters] == [(False, True)] * 2
    assert site.app.operations.failures.retry(results[0].id).count == 1
    site.start_worker("-c", "1", environment=NEW)
    eventually(lambda: site.lines("runs") == ["errback", "ann"])


@pytest.mark.parametrize("site", ["sqlite", "rabbit"], indirect=True)
def test_with_park_then_fail_a_later_worker_runs_a_new_task_and_fails_a_removed_one(site):
    old = site.start_worker("-c", "1", environment={"TASK_UNKNOWN": "park_then_fail"})
    new, removed = site.send("welcome", "ann"), site.send("removed_long_ago")
    await_unknown(site, new)
    await_unknown(site, removed)
    assert old.stop() == 0

    site.start_worker("-c", "1", environment={**NEW, "TASK_UNKNOWN": "park_then_fail", "UNFIT_WAIT_S": "0.5"})
    assert new.get(WAIT_S) == "ann"
    with pytest.raises(exceptions.NotRegistered):
        removed.get(WAIT_S)


def test_in_the_sandbox_an_unfit_call_is_not_parked(site):
    site.app.task(name="release_jobs.plain")(lambda: None)
    with Sandbox(site.app), pytest.raises(TypeError, match="positional argument"):
        site.send("plain", "ann").get(WAIT_S)


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("site", "is_race"),
    [
        ("sqlite", False),
        *(pytest.param(name, True, marks=pytest.mark.proof) for name in ("sqlite", "redis", "postgres", "rabbit")),
    ],
    indirect=["site"],
)
def test_beside_an_old_worker_the_new_one_runs_each_call_once(site, is_race):
    old = site.start_worker("-c", "1", "-n", "old@test")
    site.start_worker("-c", "1", "-n", "new@test", "-Q", "other", environment=NEW)
    kinds = ["coroutine", "once", "plain"]
    results = [site.send(kind, kind, kwargs=FRENCH) for kind in kinds]
    for result in results:  # both workers requeue them, and only the old one claims them
        await_parked(site, result)

    def timeout_text():
        with pytest.raises(exceptions.TimeoutError) as caught:
            results[0].get(0.5)
        return str(caught.value)

    eventually(lambda: "unexpected keyword argument 'language'" in timeout_text(), WAIT_S)
    site.app.control.add_consumer("celery", destination=["new@test"])
    if not is_race:
        site.app.control.cancel_consumer("celery", destination=["old@test"])
    assert [result.get(WAIT_S) for result in results] == kinds
    with never_rerun():
        assert sorted(site.lines("runs")) == kinds
        assert old.output().count("is parked for a worker") == len(kinds)


@pytest.mark.proof
@pytest.mark.parametrize("serializer", ["auth", "encrypted"])
def test_a_signed_or_encrypted_call_stays_valid_while_it_is_parked(site, serializer):
    settings = {"task_serializer": serializer, "accept_content": [serializer], "result_accept_content": ["json"]}
    if serializer == "auth":
        settings |= make_signer(site.folder, "shop").settings()
    else:
        settings["encryption_keys"] = [Fernet.generate_key().decode()]
    site.environment["SETTINGS"] = json.dumps(settings)
    program = "from release_jobs import app; app.send_task('release_jobs.plain', ['ann'], {'language': 'fr'}, task_id='sealed', countdown=0.1)"
    sent = run_python(["-c", program], cwd=site.folder, env=os.environ | site.environment)
    assert sent.returncode == 0, sent.stderr
    old = site.start_worker("-c", "1")
    reason = await_parked(site, site.app.AsyncResult("sealed"))
    assert old.stop() == 0
    assert ("language" in reason + old.output()) is (serializer == "auth")
    site.start_worker("-c", "1", environment=NEW)
    eventually(lambda: site.lines("runs") == ["ann"])

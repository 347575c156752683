"""An outage of a result store that is also the broker's state store."""

from __future__ import annotations

import json
import time
from collections import Counter
from contextlib import ExitStack, closing

import pytest

from celeriac import Celeriac, chord
from celeriac._core.model.errors import BrokerUnavailable
from celeriac_conformance.proxy import FaultyProxy
from support.deploy import await_failures
from support.paths import APPS
from support.reruns import never_rerun
from support.waiting import SCALE, WAIT_S, eventually
from support.ways import AS_STEP
from support.workers import Site

DOWN = "Tasks go on under the pauses last read"
proof = pytest.mark.proof

pytestmark = [pytest.mark.slow, pytest.mark.clean_store("cuts off the state store, and counts all failures")]


@pytest.fixture
def store(redis_server, redis_url):
    """The way of the workers to Redis. The test's own client does not use it."""
    with FaultyProxy(("127.0.0.1", redis_server.port)) as proxy:
        yield proxy


def url_of(store):
    return f"redis://127.0.0.1:{store.port}"


@pytest.fixture
def deploy(request, tmp_path, redis_url, store):
    """A function that returns a site on files, or on RabbitMQ with a type of queue."""

    def make(broker, **settings):
        settings["redis_socket_timeout"] = 0.4 * SCALE
        if broker == "files":
            url = f"filesystem://{tmp_path}/queues"
        else:
            url = request.getfixturevalue("rabbit_url")
            settings["task_default_queue_type"] = broker
        site = Site(tmp_path, APPS / "outage_jobs.py", url, redis_url)
        site.app.conf.task_default_queue_type = settings.get("task_default_queue_type", "classic")
        site.environment |= {"CELERY_RESULT_BACKEND": url_of(store), "OUTAGE_SETTINGS": json.dumps(settings)}
        return sites.enter_context(closing(site))

    with ExitStack() as sites:
        yield make


def call(site, task, name):
    return site.app.signature(f"outage_jobs.{task}", [name], immutable=True, ignore_result=task != "answer")


def await_runs(site, *names):
    eventually(lambda: set(names) <= set(site.lines("runs")), WAIT_S)


def run(site, name, task="note"):
    call(site, task, name).delay()
    await_runs(site, name)


def start(site, *options):
    site.start_worker(*options)
    assert call(site, "answer", "first").delay().get(WAIT_S) == "first"


def assert_ran_once(site, *names):
    await_runs(site, *names)
    with never_rerun():
        assert Counter(site.lines("runs")) == Counter(["first", *names])


@pytest.mark.never_rerun
@pytest.mark.parametrize(
    ("broker", "fault"),
    [
        ("classic", "black_hole"),
        ("files", "refuse"),
        pytest.param("classic", "refuse", marks=proof),
        pytest.param("quorum", "refuse", marks=proof),
        pytest.param("quorum", "black_hole", marks=proof),
        pytest.param("files", "black_hole", marks=proof),
    ],
)
def test_tasks_go_on_and_no_outcome_is_lost(deploy, store, broker, fault):
    site = deploy(broker)
    site.app.operations.queues.pause("paused")
    start(site, "-c", "2", "-Q", "celery,paused")
    site.app.control.revoke("revoked", reply=True, limit=1, timeout=WAIT_S)
    getattr(store, fault)()
    call(site, "note", "revoked").apply_async(task_id="revoked", **AS_STEP)
    eventually(lambda: DOWN in site.worker.output())

    call(site, "note", "paused").apply_async(queue="paused")
    result = call(site, "answer", "result").delay()
    call(site, "fail", "failure").delay()
    (call(site, "note", "step") | call(site, "note", "next step")).delay()
    call(site, "note", "linked").apply_async(link=call(site, "note", "callback"))
    call(site, "retry", "try").delay()
    names = [f"plain {number}" for number in range(10)]
    for name in names:
        run(site, name)
    names += ["failure", "step", "next step", "linked", "callback", "try 0", "try 1"]
    assert_ran_once(site, *names)
    assert not result.ready()

    store.heal()
    assert result.get(WAIT_S) == "result"
    await_failures(site.app, 1)
    assert_ran_once(site, "result", *names)
    assert site.worker.stop() == 0
    assert site.app.operations.queues.get("celery").ready == 0


@proof
@pytest.mark.parametrize("broker", ["classic", "files"])
def test_a_silent_store_costs_no_timeout_for_each_task(deploy, store, broker):
    site = deploy(broker)
    start(site, "-c", "1")
    store.black_hole()
    run(site, "noticed")
    began_at = time.monotonic()
    for number in range(40):
        call(site, "answer", "result").delay()
        run(site, str(number))
    assert time.monotonic() - began_at < 5


@pytest.mark.never_rerun
@pytest.mark.parametrize("broker", ["classic", pytest.param("quorum", marks=proof)])
def test_relayed_and_returned_tasks_run_once_and_possible_duplicates_wait(deploy, store, broker, rabbit_vhost):
    site = deploy(broker, broker_transport_options={"amqp_relay_s": 0.3})
    start(site, "-c", "1")
    failure = call(site, "fail", "copy").delay()
    await_failures(site.app, 1)
    store.refuse()
    eventually(lambda: DOWN in site.worker.output())
    assert site.app.operations.failures.retry(failure.id).count == 1
    names = [f"behind {number}" for number in range(5)]
    with site.app.batch():
        call(site, "hold", "long").delay()
        for name in names:
            call(site, "note", name).delay()
    await_runs(site, "long")
    time.sleep(2)  # for relays, and for the return of what waits behind the long task
    site.release("long")
    assert_ran_once(site, "copy", "long", *names)

    store.heal()
    eventually(lambda: site.lines("runs").count("copy") == 2)
    assert site.worker.stop() == 0
    assert_ran_once(site, "copy", "copy", "long", *names)
    assert not rabbit_vhost.look("celery")
    assert "maintenance failed" not in site.worker.output().partition(DOWN)[2]


def test_a_revocation_during_the_outage_raises_and_running_workers_obey_it(deploy, store):
    site = deploy("classic")
    start(site, "-c", "1")
    store.refuse()
    replies = []
    with (
        Celeriac(broker=site.url, backend=url_of(store), set_as_current=False) as app,
        pytest.raises(BrokerUnavailable),
    ):
        app.control.revoke(["during", "after"], reply=True, limit=1, timeout=WAIT_S, callback=replies.append)
    assert replies
    call(site, "note", "during").apply_async(task_id="during", **AS_STEP)
    run(site, "second")
    store.heal()
    eventually(lambda: "the result store answers again" in site.worker.output())
    call(site, "note", "after").apply_async(task_id="after", **AS_STEP)
    run(site, "third")
    assert_ran_once(site, "second", "third")


@pytest.mark.parametrize(
    "reason", ["state_backend", *(pytest.param(reason, marks=proof) for reason in ("new worker", "new queue", "full"))]
)
def test_a_task_waits_for_the_store(deploy, store, reason):
    site = deploy("classic", state_backend=url_of(store) if reason == "state_backend" else None)
    start(site, "-c", "1")
    store.refuse()
    queue = "other" if reason.startswith("new") else "celery"
    if reason == "full":
        for _ in range(6):
            site.send("answer", "x" * (12 << 20))
        eventually(lambda: "taking no tasks" in site.worker.output())
    call(site, "note", "waiting").apply_async(queue=queue)
    if reason == "state_backend":
        # The log names the result store if the outage has cut off the reply to the first task's write.
        eventually(lambda: "does not answer, trying again" in site.worker.output())
    elif reason == "new worker":
        site.start_worker("-c", "1", "-Q", queue, "-n", "second", is_awaited=False)
        eventually(lambda: "trying again" in site.worker.output())
    elif reason == "new queue":
        site.app.control.add_consumer(queue, reply=True, limit=1, timeout=WAIT_S)
        run(site, "known queue")
    time.sleep(0.5)
    assert "waiting" not in site.lines("runs")
    store.heal()
    await_runs(site, "waiting")


@pytest.mark.parametrize("broker", ["quorum", pytest.param("files", marks=proof)])
@pytest.mark.parametrize("is_stopped", [False, pytest.param(True, marks=proof)])
def test_a_backlog_with_results_waits_unstarted_and_blocks_no_other_task(deploy, store, broker, is_stopped):
    site = deploy(broker, worker_prefetch_multiplier=4)
    start(site, "-c", "1")
    store.refuse()
    with site.app.batch():
        results = [call(site, "answer", str(number)).delay() for number in range(100)]
    run(site, "behind")
    assert_ran_once(site, "behind")
    if is_stopped:
        assert site.worker.stop() == 0
    store.heal()
    if is_stopped:
        site.start_worker("-c", "1")
    assert [result.get(WAIT_S) for result in results] == [str(number) for number in range(100)]
    assert_ran_once(site, "behind", *map(str, range(100)))


def test_an_at_most_once_task_that_was_reserved_before_the_outage_waits_unstarted(deploy, store):
    annotations = {"outage_jobs.answer": {"acks_late": False}}
    site = deploy("classic", worker_prefetch_multiplier=4, task_annotations=annotations)
    start(site, "-c", "1")
    run(site, "long", "hold")
    result = call(site, "answer", "reserved").delay()
    eventually(lambda: any((site.app.control.inspect(limit=1).reserved() or {}).values()))

    store.refuse()
    eventually(lambda: DOWN in site.worker.output())
    site.release("long")
    run(site, "behind")
    assert_ran_once(site, "long", "behind")

    store.heal()
    assert result.get(WAIT_S) == "reserved"
    assert_ran_once(site, "long", "behind", "reserved")


@proof
def test_delayed_and_rate_limited_tasks_go_on(deploy, store):
    site = deploy("classic", task_annotations={"outage_jobs.note": {"rate_limit": "5/s"}})
    start(site, "-c", "1")
    store.refuse()
    call(site, "note", "delayed").apply_async(countdown=2)
    names = [str(number) for number in range(40)]
    for name in names:
        call(site, "note", name).delay()
    assert_ran_once(site, "delayed", *names)


@proof
def test_a_chord_completes_after_the_outage(deploy, store):
    site = deploy("classic")
    start(site, "-c", "1")
    store.refuse()
    names = [str(number) for number in range(20)]
    result = chord([call(site, "note", name) for name in names], call(site, "answer", "body"), app=site.app).delay()
    run(site, "behind")
    store.heal()
    assert result.get(WAIT_S) == "body"
    assert_ran_once(site, "behind", "body", *names)


@proof
def test_a_step_starts_its_chord_after_the_outage(deploy, store):
    site = deploy("classic")
    start(site, "-c", "1")
    store.refuse()
    later = chord([call(site, "note", "a"), call(site, "note", "b")], call(site, "answer", "body"), app=site.app)
    result = (call(site, "note", "step") | later).delay()
    await_runs(site, "step")
    store.heal()
    assert result.get(WAIT_S) == "body"
    assert_ran_once(site, "step", "a", "b", "body")


@pytest.mark.never_rerun
@proof
def test_a_task_whose_outcome_waits_runs_again_if_its_worker_stops(deploy, store):
    site = deploy("classic", broker_transport_options={"amqp_relay_s": 0.3})
    start(site, "-c", "1", "--grace", "6")
    result = call(site, "hold", "result").apply_async(ignore_result=False)
    await_runs(site, "result")
    store.black_hole()
    site.release("result")
    run(site, "second")
    assert site.worker.stop() == 0
    assert "the worker stopped before the outcome could be stored" in site.worker.output()
    store.heal()
    site.start_worker("-c", "1")
    result.get(WAIT_S)
    assert site.lines("runs").count("result") == 2


@proof
def test_a_task_that_has_used_up_its_retries_fails_without_waiting_for_the_store(deploy, store):
    site = deploy("files")
    start(site, "-c", "1")
    store.refuse()
    run(site, "noticed")
    eventually(lambda: DOWN in site.worker.output())
    call(site, "give_up", "attempt").delay()
    eventually(lambda: site.lines("runs").count("attempt") == 2)
    run(site, "next")
    assert "whether it was retried by hand" not in site.worker.output()

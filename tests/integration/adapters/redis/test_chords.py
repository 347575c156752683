"""Tasks of the headers of Celery-made chords, run by a worker of ours: counted in Celery's keys, each once."""

from __future__ import annotations

import json
import threading
from contextlib import closing

import pytest

from celeriac import Celeriac, chord
from celeriac._core.engine.effects import FinalState
from celeriac._core.execution import chords
from celeriac._core.model.errors import BackendUnavailable, ChordError
from celeriac._core.model.message import Ack, Requeue
from celeriac._core.model.runs.context import RunEnvironment
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from celeriac._core.wire.chords import encode_part
from celeriac._core.wire.protocol2 import decode_request
from celeriac._core.wire.serialization.serializers import JSON
from celeriac.adapters.redis.backend import RedisBackend
from celeriac.worker.child.env import ExecutionSlot, ProcessEnv
from celeriac.worker.child.execute import perform
from support.memory_app import drain, plain_environment
from support.vectors import load

pytestmark = pytest.mark.slow

__all__ = ["drain", "plain_environment"]

BASE = "celery-taskset-meta-"


@pytest.fixture
def outsider(redis_server):
    with redis_server.client(decode_responses=True) as client:
        yield client


@pytest.fixture
def app(redis_url):
    app = Celeriac("chords", broker=redis_url, backend=redis_url)

    @app.task(name="t.add")
    def add(x, y):
        return x + y

    @app.task(name="t.sleep")
    def sleep(seconds):
        return seconds

    @app.task(name="t.fail")
    def fail():
        raise ValueError("boom", 42)

    @app.task(name="t.tsum")
    def tsum(numbers):
        return sum(numbers)

    @app.task(name="t.echo")
    def echo(*args, **kwargs):
        return [args, kwargs]

    @app.task(name="t.on_error")
    def on_error(failed_id):
        return f"errback saw {failed_id}"

    yield app
    app.close()


@pytest.fixture
def perform_next(app):
    """Run the next message of the queue, without settling it."""
    broker = app._celeriac.make_broker()
    broker.open()
    seat = ExecutionSlot(ProcessEnv(RunEnvironment("n"), app._celeriac.worker_config().results))

    def run(final_state=None, times=1):
        (delivery,) = broker.take(["celery"], 1, 1.0)
        return [
            perform(app._celeriac.load_tasks(), delivery.message, seat, final_state=final_state) for _ in range(times)
        ]

    yield run
    seat.close()
    broker.close()


def signature(task, *args, **options):
    return {
        "task": task,
        "args": list(args),
        "kwargs": {},
        "options": options,
        "subtask_type": None,
        "immutable": False,
    }


def send_header(outsider, group_id, body, *calls, size=None):
    """Send calls as the header of a chord, as Celery does: (task, args) with an id of ``<group>-<index>``."""
    outsider.set(f"{BASE}{group_id}.s", len(calls) if size is None else size, ex=86400)
    for index, (task, *args) in enumerate(calls):
        send(outsider, task, args, f"{group_id}-{index}", group_id, index, body)


def send(outsider, task, args, task_id, group_id, index, body):
    headers = {
        "lang": "py",
        "task": task,
        "id": task_id,
        "group": group_id,
        "group_index": index,
        "root_id": task_id,
        "ignore_result": False,
    }
    links = {"callbacks": None, "errbacks": None, "chain": None, "chord": body}
    envelope = {
        "body": json.dumps([args, {}, links]),
        "content-encoding": "utf-8",
        "content-type": "application/json",
        "headers": headers,
        "properties": {
            "correlation_id": task_id,
            "delivery_info": {"exchange": "", "routing_key": "celery"},
            "delivery_tag": f"tag-{task_id}",
            "priority": 0,
        },
    }
    outsider.lpush("celery", json.dumps(envelope))


def entry(task_id, value, state="SUCCESS"):
    return encode_part("", task_id, state, value, JSON).decode()


def captured_parts(outsider, name):
    """Send the messages of a captured chord but its body; its id and the decoded body."""
    vector = load(name)
    raws, told = vector["raw"]["messages"], vector["decoded"]["messages"]
    group_id = told[0]["envelope"]["headers"]["group"]
    parts = [each for each in zip(raws, told, strict=True) if each[1]["body"][2]["chord"]]
    for raw, _ in parts:
        outsider.lpush("celery", raw["value"]["text"])
    outsider.set(f"{BASE}{group_id}.s", len(parts), ex=86400)
    rest = [each for each in told if not each["body"][2]["chord"]]
    return group_id, vector, rest


# ---------------------------------------------------------------- as Celery does it


def test_the_last_header_task_sends_the_body_that_celery_would_send(app, outsider, perform_next):
    _, _, (told,) = captured_parts(outsider, "result-chord.redis.json")
    (first,), (last,) = perform_next(), perform_next()
    assert first.follow_ups == ()
    (message,) = last.follow_ups
    fields = decode_request(message)
    headers = told["envelope"]["headers"]
    assert [fields.args, fields.kwargs] == told["body"][:2]
    assert (fields.task, fields.id, fields.group) == (headers["task"], headers["id"], headers["group"])
    assert (fields.root_id, fields.parent_id) == (headers["root_id"], headers["parent_id"])
    assert fields.reply_to == told["envelope"]["properties"]["reply_to"]


@pytest.mark.parametrize("name", ["result-chord-halfway.redis.json", "result-chord-unordered.redis.json"])
def test_halfway_the_keys_hold_what_celery_would_hold(outsider, redis_url, drain, name):
    ordered = "unordered" not in name
    app = Celeriac("chords", broker=redis_url, backend=redis_url)
    app.conf.result_backend_transport_options = {"result_chord_ordered": ordered}
    app.task(name="t.add")(lambda x, y: x + y)
    app.task(name="t.ident")(lambda value: value)
    group_id, vector, _ = captured_parts(outsider, name)
    messages = outsider.lrange("celery", 0, -1)
    slow = next(each for each in messages if json.loads(each)["headers"]["task"] == "t.sleep")
    outsider.lrem("celery", 1, slow)
    drain(app)
    for end in ("j", "d"):
        key = f"{BASE}{group_id}.{end}"
        told = vector["keys_in_between"][key]
        assert outsider.type(key) == told["type"]
        if told["type"] == "zset":
            found = [[member, score] for member, score in outsider.zrange(key, 0, -1, withscores=True)]
            assert found == [[member["text"], score] for member, score in told["value"]]
        else:
            found = outsider.smembers(key) if told["type"] == "set" else outsider.lrange(key, 0, -1)
            assert sorted(found) == sorted(member["text"] for member in told["value"])
        assert 0 < outsider.ttl(key) <= 86400
    app.close()


def test_results_are_in_header_order_regardless_of_completion_order(app, outsider, drain):
    outsider.set(f"{BASE}g.s", 12, ex=100)
    for index in reversed(range(12)):
        send(outsider, "t.add", [index, 0], f"g-{index}", "g", index, signature("t.echo", task_id="b"))
    drain(app)
    assert app.AsyncResult("b").get(timeout=5)[0][0] == list(range(12))
    assert app.AsyncResult("g-3").get(timeout=5) == 3


def test_header_tasks_that_workers_of_celery_counted_count(app, outsider, drain):
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1), size=4)
    outsider.zadd(f"{BASE}g.j", {entry("old", 10): 1, entry("new", 20): 2})
    outsider.sadd(f"{BASE}g.d", "new:2")  # releases before 5.7 do not write this
    outsider.incrby(f"{BASE}g.t", 0)
    drain(app)
    assert app.AsyncResult("b").state == "PENDING"
    outsider.zadd(f"{BASE}g.j", {entry("late", 30): 3})
    send(outsider, "t.add", [0, 0], "g-4", "g", 4, signature("t.tsum", task_id="b"))
    outsider.incrby(f"{BASE}g.t", 1)
    drain(app)
    assert app.AsyncResult("b").get(timeout=5) == 62


def test_groups_within_a_header_are_lists_within_the_results(app, outsider, drain):
    send_header(outsider, "g", signature("t.echo", task_id="b"), *[("t.add", number, 0) for number in range(4)])
    tree = [["g", None], [[["g-2", None], None], [["h", None], [[["g-0", None], None], [["g-3", None], None]]]]]
    tree[1].append([["g-1", None], None])
    outsider.set(f"{BASE}g", json.dumps({"result": tree}))
    drain(app)
    assert app.AsyncResult("b").get(timeout=5)[0] == [[2, [0, 3], 1]]


def test_a_body_that_is_a_chain_and_one_that_is_immutable_begin_as_they_should(app, outsider, drain):
    tasks = [signature("t.tsum", task_id="s"), signature("t.add", 100, task_id="b")]
    chain = {**signature("celery.chain", task_id="b"), "kwargs": {"tasks": tasks}, "subtask_type": "chain"}
    send_header(outsider, "g", chain, ("t.add", 1, 1), ("t.add", 2, 2))
    send_header(outsider, "h", {**signature("t.add", 7, 7, task_id="i"), "immutable": True}, ("t.add", 1, 1))
    drain(app)
    assert app.AsyncResult("b").get(timeout=5) == 106
    assert app.AsyncResult("i").get(timeout=5) == 14


# ---------------------------------------------------------------- failures


def test_a_failed_header_task_fails_the_body_with_celerys_message_and_sends_its_errbacks(app, outsider, drain):
    group_id, _, (errback,) = captured_parts(outsider, "result-chord-failure.redis.json")
    ended = drain(app)
    failed = next(meta for meta in ended if meta.state == "FAILURE")
    body_id = errback["body"][0][0]
    culprit = next(record.id for record in failed.records if record.id != body_id)
    with pytest.raises(ChordError) as info:
        app.AsyncResult(body_id).get(timeout=5)
    assert info.value.args == (f"Dependency {culprit} raised ValueError('boom', 42)",)
    stored = json.loads(outsider.get(f"celery-task-meta-{body_id}"))
    assert stored["result"]["exc_module"] == "celery.exceptions"
    results = [json.loads(outsider.get(key))["result"] for key in outsider.scan_iter("celery-task-meta-*")]
    assert f"errback saw {body_id}" in results
    size, extra = (int(outsider.get(f"{BASE}{group_id}{end}")) for end in (".s", ".t"))
    assert outsider.zcard(f"{BASE}{group_id}.j") == size + extra - 1, "it waits for a retry, and no worker completes it"


def test_a_chord_failure_is_stored_for_every_task_after_the_body(app, outsider, drain):
    body = signature("t.tsum", task_id="b", chain=[signature("t.add", 2, task_id="d"), signature("t.add", task_id="c")])
    send_header(outsider, "g", body, ("t.fail",), ("t.add", 1, 1))
    drain(app)
    for task_id in "bcd":
        with pytest.raises(ChordError, match="Dependency g-0 raised ValueError"):
            app.AsyncResult(task_id).get(timeout=5)


def test_the_failure_of_a_chord_within_a_chord_is_a_header_task_of_the_outer_one(app, outsider, drain):
    outer = signature("t.tsum", task_id="outer", group_id="o")
    inner = signature("t.tsum", task_id="inner", group_id="o", group_index=1, chord=outer)
    outsider.set(f"{BASE}o.s", 2)
    send(outsider, "t.add", [1, 1], "o-0", "o", 0, outer)
    send_header(outsider, "g", inner, ("t.fail",))
    drain(app)
    with pytest.raises(ChordError, match="Dependency g-0"):
        app.AsyncResult("inner").get(timeout=5)
    with pytest.raises(ChordError, match="Dependency inner raised ChordError"):
        app.AsyncResult("outer").get(timeout=5)


def test_the_body_of_an_inner_chord_is_a_header_task_of_the_outer_one(app, outsider, drain):
    outer = signature("t.tsum", task_id="outer", group_id="o")
    inner = signature("t.tsum", task_id="inner", group_id="o", group_index=1, chord=outer)
    outsider.set(f"{BASE}o.s", 2)
    send(outsider, "t.add", [1, 1], "o-0", "o", 0, outer)
    send_header(outsider, "g", inner, ("t.add", 2, 2), ("t.add", 3, 3))
    drain(app)
    assert app.AsyncResult("outer").get(timeout=5) == 12


def test_a_header_task_revoked_before_running_fails_the_body(app, outsider, perform_next):
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1))
    (ended,) = perform_next(FinalState("REVOKED", "TaskRevokedError", ("revoked",)))
    assert [(record.id, record.state) for record in ended.records] == [("g-0", "REVOKED"), ("b", "FAILURE")]


def test_a_body_that_cannot_be_sent_fails_with_a_callback_error(app, outsider, drain):
    send_header(outsider, "g", signature("t.tsum", task_id="b", priority="urgent"), ("t.add", 1, 1))
    drain(app)
    assert app.AsyncResult("g-0").get(timeout=5) == 2
    with pytest.raises(ChordError, match=r"Callback error: .*urgent"):
        app.AsyncResult("b").get(timeout=5)


def test_an_unreadable_header_result_fails_the_body(app, outsider, drain):
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1), size=2)
    outsider.zadd(f"{BASE}g.j", {"[1, 2]": 5})
    drain(app)
    with pytest.raises(ChordError, match="Join error"):
        app.AsyncResult("b").get(timeout=5)


# ---------------------------------------------------------------- once, and not lost


@pytest.mark.never_rerun
def test_a_run_that_is_repeated_after_a_crash_is_counted_once_and_sends_the_same_body(app, outsider, perform_next):
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1), ("t.add", 2, 2))
    first = perform_next(times=3)
    assert [ended.follow_ups for ended in first] == [()] * 3
    assert outsider.zcard(f"{BASE}g.j") == 1
    last = perform_next(times=3)
    assert [[message.id for message in ended.follow_ups] for ended in last] == [["b"]] * 3
    assert [decode_request(ended.follow_ups[0]).args for ended in last] == [[[2, 4]]] * 3


@pytest.mark.never_rerun
def test_after_the_body_was_begun_a_header_task_that_comes_again_begins_nothing(app, outsider, perform_next):
    body = signature("t.tsum", task_id="b")
    send_header(outsider, "g", body, ("t.add", 1, 1), ("t.add", 2, 2))
    perform_next()
    assert perform_next()[0].follow_ups
    send(outsider, "t.add", [1, 1], "g-0", "g", 0, body)
    assert perform_next()[0].follow_ups == ()
    outsider.delete(f"{BASE}g.c")  # as it expires
    send(outsider, "t.add", [1, 1], "g-0", "g", 0, body)
    assert perform_next()[0].follow_ups == ()


def test_a_chord_that_a_celery_worker_has_locked_is_not_completed_by_ours(app, outsider, perform_next):
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1))
    outsider.set(f"{BASE}g.c", "its token", ex=100)
    assert perform_next()[0].follow_ups == ()
    assert outsider.zcard(f"{BASE}g.j") == 1


def test_the_keys_left_after_a_chord_completes_match_celerys(app, outsider, perform_next):
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1))
    perform_next()
    assert [outsider.exists(f"{BASE}g.{end}") for end in "jtsd"] == [0] * 4
    assert outsider.get(f"{BASE}g.c") == "done"
    assert 0 < outsider.ttl(f"{BASE}g.c") <= 300
    assert [outsider.ttl(own) > 0 for own in outsider.scan_iter(f"{BASE}g.celeriac:1:*")] == [True, True]


@pytest.mark.never_rerun
def test_a_last_header_task_that_is_repeated_after_the_results_expired_fails_the_body(app, outsider, perform_next):
    body = signature("t.tsum", task_id="b")
    send_header(outsider, "g", body, ("t.add", 1, 1))
    assert len(perform_next()[0].follow_ups) == 1
    assert outsider.delete(f"{BASE}g.celeriac:1:results:g-0") == 1
    send(outsider, "t.add", [1, 1], "g-0", "g", 0, body)
    (again,) = perform_next()
    assert again.follow_ups == ()
    (failure,) = [record for record in again.records if record.id == "b"]
    assert (failure.state, b"have expired (result_expires)" in failure.payload) == ("FAILURE", True)


def test_exactly_one_of_many_concurrent_header_tasks_receives_all_results(redis_url, outsider):
    outsider.set(f"{BASE}g.s", 60)
    got, lock = [], threading.Lock()

    def end_parts(numbers):
        backend = RedisBackend(redis_url, {"client_name": str(numbers[0])})
        backend.open()
        for number in numbers:
            whole = backend.chords.add_result(HeaderResult("g", f"id-{number}", number, b"[]%d" % number, 100.0))
            if whole is not None:
                with lock:
                    got.append(whole)
        backend.close()

    threads = [threading.Thread(target=end_parts, args=(range(start, 60, 4),)) for start in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
    (whole,) = got
    assert whole.entries == tuple(b"[]%d" % number for number in range(60))


def test_a_header_task_is_requeued_with_a_delay_while_the_chord_store_is_unavailable(
    app, outsider, perform_next, monkeypatch
):
    monkeypatch.setattr(chords, "_UNAVAILABLE_S_MAX", 0.3)
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1))

    def away(part):
        raise BackendUnavailable("away")

    with monkeypatch.context() as patch:
        patch.setattr(app._celeriac.result_consumer.chord_store(), "add_result", away)
        (ended,) = perform_next()
    assert isinstance(ended.verdict, Requeue)
    assert ended.verdict.after_s > 0
    assert (ended.records, ended.follow_ups) == ((), ())
    assert not outsider.exists(f"{BASE}g.j")


@pytest.mark.never_rerun
@pytest.mark.parametrize(("end", "kind"), [(".s", "rpush"), (".j", "set"), (".d", "set")])
def test_a_header_task_that_can_never_be_counted_runs_once_and_fails_the_body(app, outsider, perform_next, end, kind):
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.add", 1, 1))
    outsider.delete(BASE + "g" + end)
    getattr(outsider, kind)(BASE + "g" + end, "x")
    (ended,) = perform_next()
    assert (ended.state, ended.verdict, ended.follow_ups) == ("SUCCESS", Ack(), ())
    assert [(record.id, record.state) for record in ended.records] == [("g-0", "SUCCESS"), ("b", "FAILURE")]


def test_a_header_task_whose_result_is_ignored_counts(app, outsider, drain):
    app.task(name="t.quiet", ignore_result=True)(lambda: 5)
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.quiet",), ("t.add", 1, 1))
    raw = json.loads(outsider.rpop("celery"))
    raw["headers"]["ignore_result"] = True
    outsider.rpush("celery", json.dumps(raw))
    drain(app)
    assert app.AsyncResult("b").get(timeout=5) == 7
    assert not outsider.exists("celery-task-meta-g-0")


def test_a_coroutine_task_counts_too(app, outsider, drain):
    async def double(number):
        return 2 * number

    app.task(name="t.double")(double)
    send_header(outsider, "g", signature("t.tsum", task_id="b"), ("t.double", 1), ("t.double", 2))
    drain(app)
    assert app.AsyncResult("b").get(timeout=5) == 6


def test_chord_keys_last_for_weeks_regardless_of_result_expires(app, outsider, perform_next):
    app.conf["result_expires"] = 60
    result = chord([app.tasks["t.add"].s(1, 1), app.tasks["t.add"].s(2, 2)])(app.tasks["t.tsum"].s())
    size = f"{BASE}{result.parent.id}.s"
    assert outsider.ttl(size) > 29 * 86400
    perform_next()
    assert outsider.ttl(size) > 29 * 86400


def test_failed_chords_leave_room_for_tasks_on_a_server_with_maxmemory(make_redis):
    server = make_redis({"maxmemory": "16mb"})
    with closing(Celeriac("full", broker=server.url(), set_as_current=False)) as app, server.client() as client:
        store = app._celeriac.result_consumer.chord_store()

        def fail(name):
            store.register_chords([ChordHeader(name, 2)])
            store.add_result(HeaderResult(name, "large", 0, b"x" * 500_000))
            assert store.add_result(HeaderResult(name, "failed", 1, b"error", is_failure=True))

        fail("retried")
        assert store.withdraw_failures("retried", {"failed": 1}).has_failed
        for number in range(40):
            fail(f"c{number}")
        kept = [number for number in range(40) if store.withdraw_failures(f"c{number}", {"failed": 1}, dry_run=True)]
        assert kept == [*range(32, 40)]
        assert not client.keys(f"{BASE}c0*")
        assert len(store.add_result(HeaderResult("retried", "failed", 1, b"fixed")).entries) == 2

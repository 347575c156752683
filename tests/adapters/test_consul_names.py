"""The keys that Consul refuses since 1.22. A relay adds that rule to the older server that the tests have."""

import json
from contextlib import ExitStack
from urllib.parse import quote, unquote, urlsplit

import pytest

from adapters import harness
from adapters.relays import Answer, Request, forward, serving
from adapters.test_consul_store import SYSTEM
from celeriac._core.model.message import Record
from support.brokers import opened
from support.servers import catalog

IDS = ["invoice 17", " first", "last ", "1..9/ü", "a b/c", "é" * 60 + " long", "x" * 114 + " é" * 40]


def is_refused(key):
    decoded = unquote(key)
    return key.endswith(" ") or (decoded != key and (" " in decoded or ".." in decoded))


def as_newer_consul(request):
    path = unquote(urlsplit(request.path).path)
    keys = [each["KV"]["Key"] for each in json.loads(request.body)] if path == "/v1/txn" else [path]
    if any(map(is_refused, keys)):
        return Answer(500, b"invalid key name")
    return forward(request, catalog.port_of("consul"))


@pytest.fixture
def urls(tmp_path):
    """The URLs of one store, through an older and a newer agent."""
    older = SYSTEM.fresh(tmp_path)["result_backend"]
    with serving(as_newer_consul) as port:
        yield older, f"consul://127.0.0.1:{port}{urlsplit(older).path}"


@pytest.fixture
def stores(urls):
    with ExitStack() as stack:
        yield [stack.enter_context(opened(SYSTEM.adapter({"result_backend": url}))) for url in urls]


def record(task_id, state):
    return Record(task_id, state, json.dumps({"status": state}).encode())


def states(store, task_id):
    return [each and each.state for each in store.read(["other", task_id])][1:]


def status_of(key):
    return forward(Request("GET", f"/v1/kv/{quote(key)}", {}, b""), catalog.port_of("consul")).status


@pytest.mark.parametrize("task_id", IDS, ids=range(len(IDS)))
def test_a_newer_agent_stores_any_id_and_an_older_one_finds_it(stores, task_id):
    older, newer = stores
    for state in ("STARTED", "SUCCESS"):
        newer.write([record(task_id, state)])
    older.write([record(task_id, "FAILURE")])
    assert states(newer, task_id) == states(older, task_id) == ["SUCCESS"]

    newer.forget([task_id])
    assert states(newer, task_id) == states(older, task_id) == [None]


@pytest.mark.parametrize("task_id", IDS, ids=range(len(IDS)))
def test_a_result_from_before_an_upgrade_of_consul_is_read_replaced_and_forgotten(stores, task_id):
    older, newer = stores
    older.write([record(task_id, "STARTED")])
    assert states(newer, task_id) == ["STARTED"]

    newer.write([record(task_id, "SUCCESS")])
    assert states(newer, task_id) == ["SUCCESS"]

    newer.forget([task_id])
    newer.cleanup()
    assert states(newer, task_id) == states(older, task_id) == [None]


def test_a_success_and_a_lock_from_before_an_upgrade_of_consul_still_hold(stores):
    older, newer = stores
    older.write([record("invoice 17", "SUCCESS")])
    assert older.kv.add_if_absent("lock:daily report", b"old", None)

    newer.write([record("invoice 17", "FAILURE")])
    assert states(newer, "invoice 17") == ["SUCCESS"]
    assert not newer.kv.add_if_absent("lock:daily report", b"new", None)

    newer.kv.set("lock:daily backup/1", b"new", None)
    newer.kv.set("lock:dailyish", b"new", None)
    assert list(newer.kv.scan("lock:daily ")) == ["lock:daily backup/1", "lock:daily report"]
    assert newer.kv.compare_and_set("lock:daily report", b"old", None, None)
    assert newer.kv.add_if_absent("lock:daily report", b"new", None)


def test_an_older_agent_gets_the_key_of_earlier_releases_and_a_newer_one_that_of_celery(stores):
    older, newer = stores
    older.write([record("invoice 17", "SUCCESS")])
    newer.write([record("invoice 18", "SUCCESS")])
    assert status_of(f"{older.prefix}celery-task-meta-invoice%2017") == 200
    assert status_of(f"{older.prefix}celery-task-meta-invoice 18") == 200


def test_a_worker_answers_a_task_whose_id_has_a_space(tmp_path, urls):
    with harness.staged(tmp_path, broker_url=urls[1], result_backend=urls[1], state_backend=None) as stage:
        stage.begin()
        assert stage.task("retry_once").apply_async(task_id="invoice 17").get(harness.WAIT_S) == 3

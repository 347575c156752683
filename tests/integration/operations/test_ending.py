"""However an operator ends a waiting call, nothing goes on waiting for it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac import chord
from support.apps.call_jobs import make_app
from support.large_stores import STORES
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = [pytest.mark.slow, pytest.mark.one_store]

QUEUE = "waiting"
ACTIONS = {
    "delete": lambda operations, task_id: operations.queues.deleting(QUEUE, task_id).run(),
    "purge": lambda operations, _: operations.queues.purge(QUEUE),
    "revoke": lambda operations, task_id: operations.tasks.revoke(task_id),
    "drop": lambda operations, task_id: operations.failures.delete(task_id).count,
}
ENDINGS = [
    *((action, wait) for action in ("delete", "purge", "revoke") for wait in ("countdown", "retry")),
    ("drop", "parked"),
    ("revoke", "parked"),
]
each_ending = pytest.mark.parametrize(("action", "wait"), ENDINGS)


@pytest.fixture(scope="module", params=["sqlite", "redis", pytest.param("postgres", marks=pytest.mark.proof)])
def site(request, tmp_path_factory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("ending")
    with (
        STORES[request.param](folder) as store,
        closing(Site(folder, APPS / "call_jobs.py", store.url, client=make_app(store.url))) as site,
    ):
        site.app.task(name="removed", unique_for=600, shared=False)(lambda *_: None)
        site.start_worker("-c", "1", "-Q", f"celery,{QUEUE}")
        yield site


@pytest.fixture
def app(site):
    site.app.operations.queues.purge(QUEUE)
    return site.app


def waiting_call(app, wait):
    name = "unknown" if wait == "parked" else "poll"
    return app.signature(name, immutable=True, queue=QUEUE, countdown=3600 if wait == "countdown" else None)


def end(app, action, wait):
    """Wait until a call waits, and end it."""
    operations = app.operations
    admin = app._celeriac.producer.broker().admin
    (call,) = eventually(lambda: admin.dead(QUEUE, 2) if wait == "parked" else admin.peek(QUEUE, 2, "delayed"))
    ACTIONS[action](operations, call.message.id)


@each_ending
@pytest.mark.parametrize("position", ["first", "last"])
def test_its_chain_ends(app, action, wait, position):
    call = waiting_call(app, wait)
    other = app.tasks["plain"].si("chain", 1)
    result = (call | other if position == "first" else other | call).delay()
    end(app, action, wait)
    eventually(lambda: result.state == "REVOKED")


@each_ending
def test_its_chord_ends(app, action, wait):
    other = app.tasks["plain"].si("chord", 1)
    result = chord([waiting_call(app, wait), other], other).delay()
    end(app, action, wait)
    eventually(result.ready)
    assert result.state == ("FAILURE" if action == "revoke" else "REVOKED")


@each_ending
def test_its_durable_caller_goes_on(app, action, wait):
    result = app.tasks["caller"].delay(waiting_call(app, wait))
    end(app, action, wait)
    assert result.get(timeout=WAIT_S) == "released"


@pytest.mark.parametrize("action", ACTIONS)
def test_its_unique_key_is_free(app, action):
    def send(countdown):
        return app.tasks["removed"].apply_async((action,), queue=QUEUE, countdown=countdown).id

    first_id = send(None if action == "drop" else 3600)
    assert send(3600) == first_id
    end(app, action, "parked" if action == "drop" else "countdown")
    assert send(3600) != first_id


def test_revoking_a_finished_call_without_a_result_keeps_its_key(site, app):
    call = app.tasks["unique_for"].s("finished", 1).set(queue=QUEUE, ignore_result=True)
    first = call.delay()
    eventually(lambda: site.lines("finished") and not app.operations.queues.get(QUEUE).running)
    first.revoke()
    assert call.delay().id == first.id


def test_a_purge_stores_no_state_for_a_single_call(app):
    single = waiting_call(app, "countdown").delay()
    step = (waiting_call(app, "countdown") | app.tasks["fail"].si()).delay()
    assert app.operations.queues.purge(QUEUE) == 2
    assert (single.state, step.state) == ("PENDING", "REVOKED")


def test_a_queue_is_purged_although_the_result_store_is_down(tmp_path, caplog):
    url = f"sqlite:///{tmp_path}/celeriac.db"
    with make_app(url) as sender, make_app(url) as operator:
        (waiting_call(sender, "countdown") | sender.tasks["fail"].si()).delay()
        operator.conf.update(result_backend="redis://127.0.0.1:1", state_backend=url)
        assert operator.operations.queues.purge(QUEUE) == 1
    assert "its workflows stay PENDING" in caplog.text

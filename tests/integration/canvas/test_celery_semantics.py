"""Workflow behaviour that programs written for Celery rely on, through one real worker for each broker."""

from __future__ import annotations

import asyncio
import importlib.util
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

from celeriac import chord, group
from celeriac.exceptions import ChordError, TaskRevokedError
from support.paths import APPS
from support.servers.vhosts import vhosts_of
from support.stamps import stamps_can_be_revoked
from support.waiting import WAIT_S, eventually
from support.workers import Worker, lines

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["sqlite", "redis", "rabbitmq"])
def flows(request, tmp_path_factory):
    """The module of tasks, with a running worker."""
    store = request.param
    folder = tmp_path_factory.mktemp("semantics")
    shutil.copy(APPS / "flows.py", folder / "flows.py")
    with ExitStack() as stack:
        broker = results = f"sqlite:///{folder}/celeriac.db"
        if store != "sqlite":
            redis = request.getfixturevalue("redis_server")
            with redis.client() as client:
                client.flushall()
            broker = results = redis.url()
        if store == "rabbitmq":
            broker = stack.enter_context(vhosts_of(request.getfixturevalue("rabbit_server")).lent(False)).url()
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.chdir(folder)
        for name, value in {"FLOWS_STORE": broker, "FLOWS_RESULTS": results}.items():
            patch.setenv(name, value)
        worker = Worker(folder, "-c", "2", "--without-mingle", app="flows")
        stack.callback(worker.kill_all)
        spec = importlib.util.spec_from_file_location("flows", folder / "flows.py")
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        stack.callback(module.app.close)
        worker.ready()
        yield module


@pytest.mark.one_store
def test_a_group_of_one_gives_a_list_of_one(flows):
    assert (group([flows.add.s(1, 2)]) | flows.keep.s()).delay().get(timeout=WAIT_S) == [[3]]
    assert flows.fan_out.delay([3]).get(timeout=WAIT_S) == [3]
    assert (group([flows.enlarge.s()]) | flows.total.s()).delay().get(timeout=WAIT_S) == 6


def test_get_raises_the_exception_of_the_failed_member(flows):
    result = chord([flows.add.s(1, 1), flows.fail.s("member")])(flows.total.s())
    with pytest.raises(ValueError, match="member"):
        result.get(timeout=WAIT_S)
    with pytest.raises(ValueError, match="member"):
        asyncio.run(result.aget(timeout=WAIT_S))
    with pytest.raises(ChordError):
        flows.app.AsyncResult(result.id).get(timeout=WAIT_S)


@pytest.mark.parametrize("flows", ["sqlite"], indirect=True)
def test_get_without_a_timeout_does_not_wait_for_the_other_members(flows):
    result = chord([flows.add.s(1, 1).set(queue="unconsumed"), flows.fail.s("member")])(flows.total.s())
    with pytest.raises(ValueError, match="member"):
        result.get()
    with pytest.raises(ValueError, match="member"):
        asyncio.run(result.aget())
    assert result.state == "PENDING"


def test_an_errback_gets_the_failed_id_and_its_stored_arguments(flows):
    first = flows.fail.apply_async(link_error=flows.refund.s(17))
    second = flows.fail.apply_async(link_error=flows.refund.s(order=18))
    eventually(lambda: set(lines(Path("refunds"))) == {f"{first.id} 17", f"{second.id} 18"})


def test_a_retry_keeps_the_callers_x_headers(flows):
    result = flows.headers_after_retry.apply_async(headers={"x-tenant": "acme", "x-first-death-queue": "q"})
    assert result.get(timeout=WAIT_S) == {"x-tenant": "acme"}


@stamps_can_be_revoked()
def test_a_revoke_by_stamp_catches_a_task_sent_right_after_it(flows):
    for number in range(5):
        stamped = flows.add.s(1, 1).stamp(order=f"order-{number}")
        flows.app.control.revoke_by_stamped_headers({"order": f"order-{number}"}, timeout=WAIT_S, limit=1)
        with pytest.raises(TaskRevokedError):
            stamped.delay().get(timeout=WAIT_S)


def test_members_of_a_chord_run_while_its_generator_waits(flows):
    def members():
        for number in range(30):
            yield flows.step.s([0], number)
        eventually(lambda: len(lines(Path("steps"))) == 29)
        yield flows.step.s([0], 30)

    result = chord(members())(flows.keep.s())
    assert result.get(timeout=WAIT_S) == [[[0, number] for number in range(31)]]

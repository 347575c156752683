"""Reviving a dead letter takes back the failures that it has brought upon the tasks behind it."""

from __future__ import annotations

import itertools
from types import SimpleNamespace

import pytest

from celeriac import Celeriac, group, signature
from celeriac._core.model.calls.call import Call
from celeriac._core.wire.protocol2 import encode_call
from celeriac.exceptions import Reject
from celeriac.operations import FailureFilter
from support.memory_app import drain, plain_environment

__all__ = ["drain", "plain_environment"]

_numbers = itertools.count()


@pytest.fixture
def app():
    app = Celeriac("followers", broker=f"memory://followers-{next(_numbers)}")
    yield app
    app.close()


@pytest.fixture
def tasks(app):
    ill = [True]

    @app.task
    def fragile(x):
        if ill:
            raise Reject("ill", requeue=False)
        return x

    @app.task
    def add(x, y):
        return x + y

    return SimpleNamespace(fragile=fragile, add=add, cure=ill.clear)


def revive(app):
    return app.operations.failures.retry(FailureFilter(dead=True, parked=True)).count


def states(result):
    return [leaf.state for leaf in (*reversed(result.leaves_before()), *result.leaves())]


def test_the_tasks_behind_a_revived_one_are_pending_again_and_end_as_they_end(app, tasks, drain):
    result = (tasks.add.s(1, 1) | tasks.fragile.s() | tasks.add.s(1) | group(tasks.add.s(2), tasks.add.s(3))).delay()
    drain(app)
    assert states(result) == ["SUCCESS", "FAILURE", "FAILURE", "FAILURE", "FAILURE"]
    tasks.cure()
    assert revive(app) == 1
    assert states(result) == ["SUCCESS", "PENDING", "PENDING", "PENDING", "PENDING"]
    drain(app)
    assert result.get(timeout=1) == [5, 6]


def test_revive_keeps_the_states_of_steps_that_did_not_fail_with_the_dead_letter(app, tasks, drain):
    result = (tasks.fragile.s(1) | tasks.add.s(1) | tasks.add.s(1)).delay()
    drain(app)
    app.backend.store_result(result.parent.id, None, "REVOKED")
    app.backend.store_result(result.id, 7, "SUCCESS")
    assert revive(app) == 1
    assert states(result) == ["PENDING", "REVOKED", "SUCCESS"]


def test_parked_unreadable_and_standalone_dead_letters_are_revived(app, tasks, drain):
    (signature("no.such", app=app) | tasks.add.s(1)).delay()
    tasks.fragile.delay(1)
    broker = app._celeriac.producer.broker()
    odd = encode_call(Call(id="odd", task=tasks.add.name, queue="celery", args=(1, 1), chain=[{"x": 1}]))
    bad = encode_call(Call(id="bad", task=tasks.add.name, queue="celery", args=(1,), serializer="pickle"))
    broker.publish([odd, bad])
    drain(app)
    assert len(broker.admin.dead(None, 10)) == 4
    assert revive(app) == 4


def test_without_results_there_is_nothing_to_forget(app, tasks, drain):
    app.conf.result_backend = "disabled://"
    (tasks.fragile.s(1) | tasks.add.s(1)).delay()
    drain(app)
    assert revive(app) == 1

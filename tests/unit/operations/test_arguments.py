"""Operations name a wrong argument, and stay inside a sandbox."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.operations import InvalidArgument, NotFound
from celeriac.testing import Sandbox
from support.memory_app import app, plain_environment

__all__ = ["app", "plain_environment"]


@pytest.mark.parametrize(
    ("call", "kind", "field"),
    [
        (lambda ops: ops.queues.get("missing"), NotFound, "queue"),
        (lambda ops: ops.queues.peek("celery", limit=0), InvalidArgument, "limit"),
        (lambda ops: ops.queues.peek("celery", state="running"), InvalidArgument, "state"),
        (lambda ops: ops.failures.list(limit=-1), InvalidArgument, "limit"),
        (lambda ops: ops.failures.delete([None]), InvalidArgument, "selection"),
        (lambda ops: ops.activity.report("1y"), InvalidArgument, "period"),
    ],
)
def test_an_error_names_the_argument(app: Celeriac, call, kind, field):
    with pytest.raises(kind, match=f"^{field}: ") as caught:
        call(app.operations)
    assert caught.value.field == field


def test_a_configured_queue_is_known_before_it_is_used(app: Celeriac):
    assert app.operations.queues.get("celery").ready == 0


def test_in_a_sandbox_they_do_not_reach_the_apps_own_broker(app: Celeriac):
    app.send_task("outside")
    with Sandbox(app):
        app.send_task("inside")
        assert [each.message.task for each in app.operations.queues.peek("celery")] == ["inside"]
        assert app.operations.queues.purge("celery") == 1
    assert [each.message.task for each in app.operations.queues.peek("celery")] == ["outside"]

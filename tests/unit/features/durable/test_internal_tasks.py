"""An internal message has the queue, the priority and the lane of the task that it works for, and names it for its pool."""

import pytest

from celeriac import durable, group
from celeriac._core.model.marks.internal_tasks import INTERNAL_TASKS, SERVED_HEADER, served_by

SCHEDULING = {"queue": "chat", "priority": "high"}
BODIES = {
    "value": lambda task, child: durable.call("call", child.s(1)),
    "error": lambda task, child: durable.call("call", child.s(0), propagate=False),
    "group": lambda task, child: durable.call("call", group(child.s(1), child.s(2))),
    "timer": lambda task, child: durable.sleep("nap", 60),
    "replacement": lambda task, child: task.replace(group(child.s(1), child.s(2))),
}


def placement(sent):
    return sent.queue, sent.message.priority, sent.message.lane


def test_each_built_in_task_is_known_to_serve_a_task_or_not(app):
    sent_only_by_celery = {"celery.chain", "celery.chord", "celery.chunks", "celery.group"}
    built_in = {name for name, task in app.tasks.items() if task.run.__module__ == "celeriac.app.builtins"}
    assert built_in == INTERNAL_TASKS | sent_only_by_celery | {"celery.backend_cleanup"}


@pytest.mark.slow
@pytest.mark.parametrize("body", BODIES)
@pytest.mark.parametrize(
    ("task_options", "call_options"),
    [({**SCHEDULING, "fair_by": "tenant"}, {}), ({}, {**SCHEDULING, "fair_key": "ann"})],
    ids=["task", "call"],
)
def test_messages_are_placed_like_their_task(app, sandbox, body, task_options, call_options):
    child = app.task(name="child", shared=False)(lambda number: 1 / number)

    @app.task(name="agent", bind=True, durable=True, shared=False, **task_options)
    def agent(self, tenant):
        BODIES[body](self, child)

    agent.apply_async(["ann"], **call_options).get()
    first, *later = (sent for sent in sandbox.sent if sent.task != "child")
    assert first.message.lane
    assert {placement(sent) for sent in later} == {("chat", "high", first.message.lane)}
    assert all(sent.task == "agent" or served_by(sent.message).name == "agent" for sent in later)
    assert all(placement(sent) == ("celery", None, "") for sent in sandbox.sent_of(child))
    sandbox.assert_sent(agent, times=1)


@pytest.mark.parametrize("kind", ["map", "starmap"])
def test_a_map_and_its_collector_are_placed_like_their_task(app, sandbox, kind):
    task = app.task(name="embed", shared=False, max_concurrency=5, **SCHEDULING)(lambda value: value)
    getattr(task, kind)([[1], [2]]).apply_async(fair_key="ann").get()
    first, *_, last = sandbox.sent
    assert placement(first) == placement(last) == ("chat", "high", first.message.lane)
    assert served_by(first.message).name == served_by(last.message).name == "embed"


@pytest.mark.parametrize("options", [{"ordered_by": "tenant"}, {"limit_by": "tenant", "rate_limit": "1/h"}])
def test_a_collector_keeps_its_own_route_and_waits_for_no_order_or_limit(app, sandbox, options):
    app.conf.task_routes = {"celery.accumulate": {"queue": "internal"}}
    child = app.task(name="child", shared=False)(lambda: None)
    task = app.task(name="parent", bind=True, shared=False, **options)(
        lambda self, tenant: self.replace(group(child.s()))
    )
    task.delay("ann").get()
    assert placement(sandbox.assert_sent("celery.accumulate")) == ("internal", None, "")


@pytest.mark.parametrize("header", [7, {"name": []}, {"name": "agent", "fair_lane": "order:key"}])
def test_a_malformed_header_is_ignored(app, sandbox, header):
    assert app.send_task("celery.accumulate", [1], headers={SERVED_HEADER: header}).get() == [1]
    assert placement(sandbox.sent[0]) == ("celery", None, "")

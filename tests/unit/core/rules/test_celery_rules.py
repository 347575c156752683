"""The rules for queues and ids that apply only with the compatibility package. `tests/shim` compares them with Celery."""

import warnings
from itertools import count

import pytest

from celeriac import Celeriac, Exchange, Queue
from celeriac._core.model.workflows.canvas import Chain, Chord, Group, Leaf
from celeriac._core.rules.workflow.build import split_chord
from celeriac._core.rules.workflow.start import freeze, part_ids
from support.memory_app import app, peek, plain_environment

__all__ = ["app", "peek", "plain_environment"]


@pytest.fixture(autouse=True)
def _follow_celery(monkeypatch):
    for module in ("prepare", "route", "workflow.build"):
        monkeypatch.setattr(f"celeriac._core.rules.{module}.follows_celery", lambda: True)


@pytest.mark.parametrize(
    ("options", "destination", "is_reported"),
    [
        ({}, ("celery", "", ""), False),
        ({"routing_key": "celery"}, ("celery", "", ""), False),
        ({"routing_key": "video"}, ("celery", "", ""), True),
        ({"exchange": "media"}, ("celery", "", ""), True),
        ({"queue": "images", "routing_key": "video"}, ("images", "", ""), False),
        ({"queue": "images", "exchange": "other"}, ("images", "", ""), False),
        ({"queue": "images", "exchange": "media", "routing_key": "video"}, ("videos", "media", "video"), False),
        ({"queue": "images", "exchange": "other", "routing_key": "video"}, ("images", "other", "video"), False),
        ({"queue": "news", "routing_key": "sport"}, ("news", "feeds", "sport"), False),
        ({"queue": "news", "exchange": "other"}, ("news", "other", "world"), False),
    ],
    ids=str,
)
def test_only_an_exchange_with_a_key_overrules_a_direct_queue(options, destination, is_reported):
    queues = [
        Queue("celery", Exchange("celery"), "celery"),
        Queue("images", Exchange("media"), "image"),
        Queue("videos", Exchange("media"), "video"),
        Queue("news", Exchange("feeds", "topic"), "world"),
    ]
    with Celeriac(broker="amqp://", task_queues=queues, set_as_current=False) as app:
        router = app._celeriac.router()
    with warnings.catch_warnings(record=True) as reports:
        warnings.simplefilter("always")
        assert router.address_of(options)[:3] == destination
    assert any("no effect" in str(report.message) for report in reports) == is_reported


@pytest.mark.parametrize("routes", [{"job": "routed"}, lambda *_, **__: "routed"], ids=["table", "function"])
@pytest.mark.parametrize(
    ("options", "queue"),
    [({"queue": None}, "routed"), ({"queue": "called"}, "called"), ({"routing_key": None, "priority": 1}, "own")],
    ids=str,
)
def test_a_call_cancels_the_queue_of_its_task_with_none(app, peek, routes, options, queue):
    app.conf.task_routes = routes
    app.task(lambda: None, name="job", queue="own", shared=False).apply_async(**options)
    assert len(peek(app, queue)) == 1


def leaf(**options):
    return Leaf("job", (), {}, options)


@pytest.mark.parametrize(("last", "final_id"), [(leaf(task_id="own"), "own"), (leaf(), "outer")])
def test_the_id_of_a_workflow_goes_to_its_last_task_unless_that_has_one(last, final_id):
    new_id = map(str, count()).__next__
    chain = Chain((leaf(), leaf(task_id="middle"), last))
    chord = Chord(Group((leaf(),)), last, options={"task_id": "outer"})
    assert list(part_ids(freeze(chain, new_id, "outer"))) == [final_id]
    assert list(part_ids(freeze(chord, new_id))) == [final_id]
    assert list(part_ids(split_chord(chord)[1])) == [final_id]
    assert freeze(Group((last,), options={"task_id": "own"}), new_id, "outer").options["task_id"] == "outer"

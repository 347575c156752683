"""Which chords are sent in Celery's form. `tests/shim/test_switch.py` runs them beside Celery."""

import pytest
from cryptography.fernet import Fernet

from celeriac import Celeriac, chord
from celeriac._core.model.ids import new_id
from celeriac._core.model.marks.internal_tasks import served_by
from celeriac._core.rules.workflow.start import BeginChord, freeze, starts
from celeriac.canvas.shared_chords import share_chords

KEYS = {"encryption_keys": [Fernet.generate_key().decode()]}


def first_action(settings, member_options=None, body_options=None):
    with Celeriac(broker="redis://unused", backend="db+postgresql://unused/db", set_as_current=False) as app:
        app.conf.update({"result_chord_interop": True, **settings})
        member = app.signature("member", options=member_options)
        body = app.signature("body", args=("secret",), options=body_options)
        action, _ = share_chords(app, starts(freeze(chord([member], body).expression, new_id)))
        return action


@pytest.mark.parametrize(
    ("settings", "member_options"),
    [
        ({"result_chord_interop": False}, {}),
        ({"broker_url": "memory://"}, {}),
        ({"result_backend": "redis://unused"}, {}),
        ({"security_signed_headers": True}, {}),
        ({"result_serializer": "encrypted", **KEYS}, {}),
        (KEYS, {"serializer": "encrypted"}),
        ({}, {"ignore_result": True}),
    ],
)
def test_a_chord_is_counted_where_polling_would_not_help_celery(settings, member_options):
    assert isinstance(first_action(settings, member_options), BeginChord)


@pytest.mark.parametrize(("body_options", "queue"), [({}, "routed"), ({"queue": "own"}, "own")])
def test_the_polling_task_has_the_queue_of_the_body_and_the_serializer_of_the_header(body_options, queue):
    settings = {"task_routes": {"body": {"queue": "routed"}}, **KEYS}
    unlock = first_action(settings, {"serializer": "pickle"}, body_options).leaf
    assert unlock.task == "celery.chord_unlock"
    assert (unlock.options["queue"], unlock.options["serializer"]) == (queue, "pickle")
    assert "secret" not in unlock.options["argsrepr"]


@pytest.mark.parametrize(("task_options", "call_options"), [({"fair_by": "tenant"}, {}), ({}, {"fair_key": "ann"})])
def test_the_polling_task_is_scheduled_like_the_body(monkeypatch, task_options, call_options):
    monkeypatch.setattr("celeriac.canvas.shared_chords._SHARED_BROKERS", ("memory",))
    settings = {"result_chord_interop": True, "state_backend": "memory://"}
    with Celeriac(broker="memory://", backend="db+postgresql://unused/db", set_as_current=False) as app:
        app.conf.update(settings)
        task = app.task(name="body", shared=False, priority=3, **task_options)(lambda results, tenant: None)
        workflow = chord([app.signature("member")], task.s("ann").set(**call_options))
        action, _ = share_chords(app, starts(freeze(workflow.expression, new_id)))
        (unlock,) = task._celeriac.follow_ups(action.leaf.task, (), {}, dict(action.leaf.options))
        (body,) = task._celeriac.follow_ups("body", ([], "ann"), {}, call_options)
    assert (unlock.priority, unlock.lane, served_by(unlock).name) == (3, body.lane, "body")

"""Which chords are sent in Celery's form. `tests/shim/test_switch.py` runs them beside Celery."""

import pytest
from cryptography.fernet import Fernet

from celeriac import Celeriac, chord
from celeriac.canvas.shared_chords import share_chords
from celeriac.core.workflow.start import BeginChord, freeze, starts
from celeriac.model.ids import new_id

KEYS = {"encryption_keys": [Fernet.generate_key().decode()]}


def first_action(settings, member_options=None, body_options=None):
    with Celeriac(broker="redis://unused", backend="db+postgresql://unused/db", set_as_current=False) as app:
        app.conf.update({"result_chord_interop": True, **settings})
        member = app.signature("member", options=member_options)
        body = app.signature("body", args=("secret",), options=body_options)
        action, _ = share_chords(app, starts(freeze(chord([member], body).node, new_id)))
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

import sys
from unittest import mock

import django.conf
import pytest
from django.conf import settings
from django.test import override_settings

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured
from celeriac.testing import Sandbox

USUAL = {"sent": [("usual", "usual")], "stored": ["usual"], "zone": "UTC", "options": {}, "own": None}
CHANGES = [
    ({"CELERY_TASK_ALWAYS_EAGER": True}, {"sent": []}),
    ({"CELERY_TASK_ALWAYS_EAGER": True, "CELERY_TASK_EAGER_PROPAGATES": True}, {"sent": "raised"}),
    ({"CELERY_BROKER_URL": "memory://other"}, {"sent": [("other", "usual")]}),
    ({"CELERY_RESULT_BACKEND": "memory://other"}, {"stored": ["other"]}),
    ({"CELERY_TASK_ROUTES": {"divide": "other"}}, {"sent": [("usual", "other")]}),
    ({"CELERY_TASK_ANNOTATIONS": {"*": {"queue": "other"}}}, {"sent": [("usual", "other")]}),
    ({"CELERY_BROKER_TRANSPORT_OPTIONS": {"lease_s": 9}}, {"options": {"lease_s": 9}}),
    ({"CELERY_SHOP_CURRENCY": "EUR"}, {"own": "EUR"}),
    ({"TIME_ZONE": "Asia/Tokyo"}, {"zone": "Asia/Tokyo"}),
]
READERS = {name: Celeriac(broker=f"memory://{name}", set_as_current=False) for name in ("usual", "other")}


def where_sent(task):
    brokers = {name: reader._celeriac.producer.broker() for name, reader in READERS.items()}
    try:
        task.delay(1, 0)
    except ZeroDivisionError:
        return "raised"
    queues = ("usual", "other", "celery")
    return [(name, queue) for name, broker in brokers.items() for queue in queues if broker.admin.purge(queue)]


def where_stored(app):
    for reader in READERS.values():
        reader.backend.forget("id")
    app.backend.mark_as_done("id", 1)
    return [name for name, reader in READERS.items() if reader.AsyncResult("id").ready()]


def observe(task):
    return {
        "stored": where_stored(task.app),
        "sent": where_sent(task),
        "zone": str(task.app.timezone),
        "options": task.app.conf.broker_transport_options,
        "own": task.app.conf.get("shop_currency"),
    }


@pytest.mark.parametrize(("changes", "effect"), CHANGES)
def test_an_override_applies_until_it_ends_whether_or_not_the_app_was_used(divide, changes, effect):
    for _ in range(2):
        with override_settings(**changes):
            assert observe(divide) == USUAL | effect
        assert observe(divide) == USUAL


def test_a_deletion_and_a_mock_apply_although_django_sends_no_signal(divide):
    assert observe(divide) == USUAL
    with override_settings():
        del settings.CELERY_TASK_DEFAULT_QUEUE
        assert where_sent(divide) == [("usual", "celery")]
    with mock.patch.object(settings, "CELERY_TASK_ALWAYS_EAGER", True, create=True):
        assert where_sent(divide) == []
    assert observe(divide) == USUAL


def test_the_fixture_of_pytest_django_applies(divide, request):
    pytest.importorskip("pytest_django")
    assert observe(divide) == USUAL
    fixture = request.getfixturevalue("settings")
    fixture.CELERY_TASK_ALWAYS_EAGER = True
    assert where_sent(divide) == []
    del fixture.CELERY_TASK_ALWAYS_EAGER
    assert observe(divide) == USUAL


def test_old_names_are_followed_without_a_namespace(app, divide):
    app.namespace = None
    with override_settings(BROKER_URL="memory://usual"):
        del settings.CELERY_TASK_DEFAULT_QUEUE, settings.CELERY_BROKER_URL
        assert where_sent(divide) == [("usual", "celery")]
        with override_settings(BROKER_URL="memory://other", CELERY_DEFAULT_QUEUE="other"):
            assert where_sent(divide) == [("other", "other")]


def test_assignments_and_the_connection_are_kept_and_the_app_is_configured_once(app, divide):
    senders = []
    app.on_after_configure.connect(lambda sender, **_: senders.append(sender), weak=False)
    broker = app._celeriac.producer.broker()
    app.conf.task_default_queue = "other"
    with override_settings(CELERY_TASK_DEFAULT_QUEUE="celery"):
        assert where_sent(divide) == [("usual", "other")]
    assert app._celeriac.producer.broker() is broker
    assert senders == [app]


def test_an_invalid_value_raises_at_the_call_and_is_undone(divide):
    assert observe(divide) == USUAL
    with override_settings(CELERY_RESULT_EXPIRES="soon"), pytest.raises(ImproperlyConfigured, match="result_expires"):
        divide.delay(1, 1)
    assert observe(divide) == USUAL


def test_a_sandbox_keeps_its_tasks(app, divide):
    with Sandbox(app):
        before = divide.delay(4, 2)
        with override_settings(CELERY_BROKER_URL="memory://other"):
            inside = divide.delay(6, 2)
        assert (before.get(timeout=5), inside.get(timeout=5)) == (2, 3)
    assert observe(divide) == USUAL


def test_annotated_attributes_change_at_once(divide):
    assert observe(divide) == USUAL
    with override_settings(CELERY_TASK_ANNOTATIONS={"*": {"max_retries": 0}}):
        assert divide.max_retries == 0
    assert divide.max_retries == 3


def test_no_frame_of_ours_comes_between_an_assignment_and_django(app):
    """Django 6.1 warns of its own assignment to EMAIL_BACKEND if the calling frame is not its own."""
    assert app.conf.task_default_queue
    callers = []

    def note_caller(frame, event, _):
        if event == "call" and frame.f_code.co_filename == django.conf.__file__ and not callers:
            callers.append(frame.f_back.f_code.co_filename)

    sys.setprofile(note_caller)
    try:
        settings.SHOP_NAME = "Basel"
    finally:
        sys.setprofile(None)
    del settings.SHOP_NAME

    assert callers == [__file__]

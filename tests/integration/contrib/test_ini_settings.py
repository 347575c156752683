"""Settings from Pyramid's ini sections and from Pylons' keys."""

from datetime import timedelta
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac.contrib.ini import read_sections
from celeriac.contrib.pylons import init_app
from celeriac.exceptions import ImproperlyConfigured
from celeriac.schedules import crontab
from support.projects import SampleProject

pytestmark = pytest.mark.slow


def test_a_bottle_view_sends_to_a_worker_that_is_configured_by_pylons_keys(tmp_path):
    with SampleProject(Path(__file__).parent / "projects/pylons", tmp_path) as site:
        site.start_worker("project")
        site.serve_wsgi("project:web")
        assert site.value(site.post("/greet/Ann")["id"]) == "Hello, Ann"


def test_pylons_keys_become_typed_settings_and_a_broker_url():
    app = Celeriac(set_as_current=False)
    broker = {"host": "mq", "port": "5673", "user": "shop", "password": "p@ss", "vhost": "/"}
    others = {
        "celeryd.concurrency": "4",
        "celery.always.eager": "false",
        "celery.task_time_limit": "1.5",
        "x": object(),
    }
    init_app(app, {**{f"broker.{key}": value for key, value in broker.items()}, **others})
    assert app.conf.without_defaults() == {
        "broker_url": "amqp://shop:p%40ss@mq:5673/%2F",
        "worker_concurrency": 4,
        "task_always_eager": False,
        "task_time_limit": 1.5,
    }


def test_ini_sections_become_typed_settings():
    sections = {
        "celery": {
            "CELERY_IMPORTS": "a.tasks\nb.tasks",
            "result_expires": "None",
            "task_default_priority": "3",
            "redis_password": "1234",
            "broker_use_ssl": "False",
            "task_annotations": '{"*": {"rate_limit": "1/s"}}',
        },
        "celery:broker_transport_options": {"socket_timeout": "2.5", "master_name": "main"},
        "celerybeat:a": {"task": "t", "type": "crontab", "schedule": '{"minute": 0}', "args": "[1, 2]"},
        "celerybeat:b": {"task": "t", "type": "timedelta", "schedule": '{"hours": 2}', "kwargs": '{"x": 1}'},
        "celerybeat:c": {"task": "t", "type": "integer", "schedule": "30"},
        "celeryroute:t": {"queue": "7", "priority": "3"},
    }
    assert read_sections(sections) == {
        "imports": ["a.tasks", "b.tasks"],
        "result_expires": None,
        "task_default_priority": 3,
        "redis_password": "1234",
        "broker_use_ssl": False,
        "task_annotations": {"*": {"rate_limit": "1/s"}},
        "broker_transport_options": {"socket_timeout": 2.5, "master_name": "main"},
        "beat_schedule": {
            "a": {"task": "t", "schedule": crontab(minute=0), "args": [1, 2]},
            "b": {"task": "t", "schedule": timedelta(hours=2), "kwargs": {"x": 1}},
            "c": {"task": "t", "schedule": 30},
        },
        "task_routes": {"t": {"queue": "7", "priority": 3}},
    }


@pytest.mark.parametrize(
    ("section", "items", "message"),
    [
        ("celery", {"worker_concurrency": "many"}, "worker_concurrency"),
        ("celery", {"task_routes": "{a: b}"}, "task_routes: the value is not valid JSON"),
        ("celerybeat:a", {"task": "t"}, r"\[celerybeat:a\]: the key schedule is missing"),
        ("celerybeat:a", {"task": "t", "type": "crontab", "schedule": "5"}, r"\[celerybeat:a\]: invalid schedule"),
        ("celerybeat:a", {"task": "t", "type": "daily", "schedule": "5"}, "type must be"),
    ],
)
def test_an_invalid_value_is_named(section, items, message):
    with pytest.raises(ImproperlyConfigured, match=message):
        read_sections({section: items})

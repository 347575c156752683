"""A name that is meant as a setting is reported wherever it is set, and the application's own names are not."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured, NoEffectWarning
from support.inventory import warnings_of


def make(**settings) -> Celeriac:
    return Celeriac(broker="memory://", set_as_current=False, **settings)


def by_argument(name, value, _monkeypatch):
    return make(**{name: value})


def by_update(name, value, _monkeypatch):
    app = make()
    app.conf.update({name: value})
    return app


def by_attribute_after_loading(name, value, _monkeypatch):
    app = make()
    len(app.conf)
    setattr(app.conf, name, value)
    return app


def by_object(name, value, _monkeypatch):
    return make(config_source=SimpleNamespace(**{name: value}))


def by_defaults(name, value, _monkeypatch):
    app = make()
    app.add_defaults(lambda: {name: value})
    return app


def by_namespace(name, value, _monkeypatch):
    return make(config_source=SimpleNamespace(**{f"CELERY_{name.upper()}": value}), namespace="CELERY")


def by_environment(name, value, monkeypatch):
    monkeypatch.setenv(f"CELERY_{name.upper()}", str(value))
    return make()


def said_by(make_app) -> list[str]:
    def use() -> None:
        with make_app() as app:
            app.send_task("job")
            app._celeriac.worker_config()

    return warnings_of(use)


@pytest.mark.parametrize(
    "source", [by_argument, by_update, by_attribute_after_loading, by_object, by_defaults, by_namespace, by_environment]
)
def test_a_near_miss_is_reported_once_wherever_it_is_set(source, monkeypatch):
    assert said_by(lambda: source("shop_currency", "EUR", monkeypatch)) == []
    (said,) = said_by(lambda: source("task_failure_limits", 5, monkeypatch))
    assert "task_failure_limits" in said.lower()
    assert "task_failure_count_max" in said


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("task_timeout", "did you mean task_time_limit?"),
        ("task_limit_time", "did you mean task_time_limit?"),
        ("worker_lease_seconds", "did you mean worker_lease_s?"),
        ("always_eager", "did you mean task_always_eager?"),
        ("concurrency", "did you mean worker_concurrency?"),
        ("task_result_expires", "did you mean result_expires?"),
        ("TASK_TIME_LIMIT", "did you mean task_time_limit?"),
        ("CELERY_TASK_ALWAYS_EAGER", "did you mean task_always_eager?"),
        ("CELERY_WORKER_CONCURENCY", "did you mean worker_concurrency?"),
        ("celery_result_backend", "did you mean result_backend?"),
        ("task_max_retries", "give max_retries to a task"),
        ("task_default_retry_delay", "give default_retry_delay to a task"),
    ],
)
def test_the_warning_names_what_was_meant(name, advice):
    (said,) = said_by(lambda: make(**{name: 1}))
    assert f"{name}: not a setting; {advice}" in said


def test_own_settings_and_those_of_add_ons_cause_no_warning():
    names = """
        task_owner task_default_owner task_log_bucket task_tenant_cache_seconds worker_region beat_dburi redbeat_redis_url
        singleton_backend_url ONCE annotations default_exchange log_format redis_url webhook_url result_bucket SECRET_KEY
        REDIS_HOST S3_BUCKET DATABASE_URL CELERY_EMAIL_TASK_CONFIG CELERY_DB_REUSE_MAX
    """
    assert said_by(lambda: make(**dict.fromkeys(names.split(), 1))) == []


def test_a_variable_that_supplies_a_setting_causes_no_warning(monkeypatch):
    monkeypatch.setenv("CELERY_TASK_TIME_LIMIT", "5")
    assert said_by(lambda: make(concurrency=2, worker_concurrency=2, task_time_limit=5)) == []


def test_the_short_name_of_the_result_backend_is_reported():
    (said,) = said_by(lambda: make(config_source={"backend": "redis://"}))
    assert "did you mean result_backend?" in said


def test_the_settings_of_a_web_application_cause_no_warning():
    assert said_by(lambda: make(config_source={"ENCRYPTION_KEY": "x", "WEBHOOK_TIMEOUT": 3})) == []


def test_a_prefixed_setting_without_a_namespace_names_the_namespace():
    with pytest.raises(ImproperlyConfigured, match=r"mean task_time_limit\? .*namespace='CELERY'"):
        len(make(config_source={"CELERY_TASK_TIME_LIMIT": 5}).conf)


def test_a_setting_outside_the_namespace_is_reported():
    source = SimpleNamespace(CELERYBEAT_SCHEDULE={}, CELERYD_CONCURRENCY=2, CELERY_WORKER_CONCURRENCY=2, DEBUG=True)
    (said,) = said_by(lambda: make(config_source=source, namespace="CELERY"))
    assert said.endswith("here: CELERYBEAT_SCHEDULE: outside the namespace; write CELERY_BEAT_SCHEDULE")


@pytest.mark.parametrize(("default", "is_reported"), [(None, False), (0, True), (4, True)])
def test_inheriting_priorities_is_reported_if_a_default_priority_prevents_it(default, is_reported):
    warnings = said_by(lambda: make(task_inherit_parent_priority=True, task_default_priority=default))
    assert ["task_default_priority takes precedence" in said for said in warnings] == ([True] if is_reported else [])


@pytest.mark.parametrize(
    ("variable", "advice"),
    [
        ("CELERY_BROKER_ULR", "did you mean CELERY_BROKER_URL?"),
        ("CELERIAC_TASK_TIME_LIMIT", "set task_time_limit in the app's configuration"),
        ("CELERY_WORKER_CONCURENCY", "set worker_concurrency"),
        ("CELERY_WORKER_CONCURRENCY", ""),
        ("CELERY_QUEUES", ""),
        ("CELERY_BROKER_PORT", ""),  # Kubernetes sets it for a service named celery-broker
        ("CELERY_WORKER_PORT", ""),
        ("CELERY_BACKEND_URL", "result_backend"),
        ("CELERY_ALWAYS_EAGER", "task_always_eager"),
    ],
)
def test_a_variable_that_nothing_reads_is_reported(variable, advice, monkeypatch):
    monkeypatch.setenv(variable, "2")
    assert [advice in said for said in said_by(make)] == ([True] if advice else [])


def test_the_warning_points_at_the_line_of_the_application():
    app = make()
    len(app.conf)
    with pytest.warns(NoEffectWarning) as caught:
        app.conf.update(task_timeout=5)
    assert caught[0].filename == __file__

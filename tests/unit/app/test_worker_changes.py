"""A setting that changes while a worker starts is followed, or named in a warning.

The workers here send their signals and complete their configuration, but start no process.
"""

from __future__ import annotations

import warnings
from contextlib import ExitStack

import pytest

from celeriac import Celeriac, signals
from celeriac._settings.defaults import SETTINGS
from celeriac.exceptions import CeleriacError, ImproperlyConfigured

pytestmark = pytest.mark.filterwarnings("ignore::celeriac.exceptions.CeleriacWarning")

LATE_SIGNALS = ("worker_init", "celeryd_after_setup")
BASE = {"broker_url": "redis://127.0.0.1:1", "worker_concurrency": 2, "worker_http_port": 0, "task_blob_store": "blobs"}
"""These also turn on the features without which other settings would change nothing."""
VALUES = {
    "accept_content": ["json", "application/x-own"],
    "broker_url": "redis://127.0.0.1:2",
    "error_mail_to": ["ann@example.com"],
    "result_backend": "disabled",
    "result_compression": "gzip",
    "result_serializer": "pickle",
    "task_queues": {"other": {}},
    "warning_mail_to": ["ann@example.com"],
    "warning_webhook_url": "https://example.com/hook",
    "worker_pool": "threads",
    "worker_redirect_stdouts_level": "ERROR",
    "worker_state_db": "state",
}
"""New values for the settings whose kind does not suggest a valid one."""
FOLLOWED = """accept_content control_exchange dead_letter_expires_s result_backend result_compression result_expires
result_extended result_in_broker result_serializer task_blob_bytes_min task_body_bytes_max task_failure_bytes_max
task_failure_count_max task_failure_expires_s task_hidden_arguments task_track_started worker_enable_remote_control"""


def other_value(setting):
    """Return a value that differs from the default, or None if there is no obvious one."""
    if setting.name in VALUES:
        return VALUES[setting.name]
    if isinstance(setting.kind, tuple):
        return next(value for value in setting.kind if value != setting.default)

    kind = setting.kind.rstrip("?")
    if kind == "flag":
        return not setting.default
    if kind in {"secs", "finite secs", "positive secs", "positive", "count", "number", "concurrency"}:
        return 4711
    return {"text": "made-up", "texts": ["made-up"]}.get(kind)


def start(signal, change, **options):
    """Return a worker with its final configuration, after ``change(worker)`` was called in the signal."""

    def receive(sender, instance=None, **_):
        change(instance or sender)

    with ExitStack() as stack:
        app = stack.enter_context(Celeriac(set_as_current=False, **BASE))
        getattr(signals, signal).connect(receive)
        stack.callback(getattr(signals, signal).disconnect, receive)
        worker = app.Worker(**options)
        worker._after_logging_setup(None)
        return worker


def setting(**values):
    return lambda worker: worker.app.conf.update(values)


def ignored(caplog):
    return [record.getMessage() for record in caplog.records if "The worker ignores" in record.getMessage()]


@pytest.fixture(scope="module")
def changes():
    """The settings that change a worker's configuration in `celeryd_init`, each with its value and that result."""
    unchanged = start("celeryd_init", setting()).config
    found = {}
    for name, row in SETTINGS.items():
        value = other_value(row)
        if row.status != "used" or value is None or name in {"imports", "include"}:
            continue
        try:
            config = start("celeryd_init", setting(**{name: value})).config
        except CeleriacError:  # the value is invalid
            continue
        if config != unchanged:
            found[name] = (value, config)
    return found


@pytest.mark.parametrize("signal", LATE_SIGNALS)
def test_each_setting_that_changes_the_configuration_is_followed_or_named(changes, signal, caplog):
    unchanged = start(signal, setting()).config
    assert not ignored(caplog)

    followed = set()
    for name, (value, expected) in changes.items():
        caplog.clear()
        config = start(signal, setting(**{name: value})).config
        if config == expected:
            followed.add(name)
            assert not ignored(caplog), name
        else:
            assert config == unchanged, name
            (text,) = ignored(caplog)
            assert f"a change of {name} that" in text
            assert "4711" not in text
            assert "made-up" not in text

    assert followed == set(FOLLOWED.split())
    assert {"worker_concurrency", "worker_prefetch_multiplier", "task_time_limit", "task_queues"} <= changes.keys()


@pytest.mark.parametrize("signal", LATE_SIGNALS)
def test_another_broker_is_no_reason_for_a_warning(signal, caplog):
    start(signal, setting(broker_url="amqp://127.0.0.1:1"))

    assert not ignored(caplog)


def test_a_late_queue_that_is_also_selected_is_no_reason_for_a_warning(caplog):
    def add_queue(worker):
        worker.app.conf.task_queues = {"celery": {}, "reports": {}}
        worker.app.queue_selection.select_add("reports")

    assert start("celeryd_after_setup", add_queue).config.queues == ("celery", "reports")
    assert not ignored(caplog)


def test_an_invalid_late_setting_stops_the_worker_only_if_it_is_followed(caplog):
    config = start("worker_init", setting(worker_pool="nonsense", result_expires=60)).config
    assert (config.policy.pools[0].name, config.results.expires_s) == ("prefork", 60)
    assert "unknown pool" in ignored(caplog)[0]

    with pytest.raises(ImproperlyConfigured, match="result_compression"):
        start("worker_init", setting(result_compression="nonsense"))


def test_a_backend_that_was_created_before_the_change_is_replaced():
    with Celeriac(set_as_current=False, **BASE) as app:
        worker = app.Worker()
        assert app._celeriac.result_consumer.keeps_results()

        app.conf.result_backend = "disabled"
        worker._after_logging_setup(None)
        assert not app._celeriac.result_consumer.keeps_results()


def test_the_second_configuration_repeats_no_warning():
    with warnings.catch_warnings(record=True) as seen:
        warnings.simplefilter("always")
        start("worker_init", setting(), exclude_queues="absent")

    assert ["--exclude-queues" in str(one.message) for one in seen].count(True) == 1


@pytest.mark.parametrize(("assigned", "name"), [("scanner@site", "scanner@site"), ("site", "celery@site")])
def test_a_name_that_is_assigned_in_celeryd_init_is_used_everywhere(assigned, name):
    worker = start("celeryd_init", lambda worker: setattr(worker, "hostname", assigned), hostname="first@site")

    consumer = worker.consumer
    names = (worker.hostname, worker.options["hostname"], consumer.hostname, consumer.event_dispatcher.hostname)
    assert {worker.config.hostname, *names} == {name}

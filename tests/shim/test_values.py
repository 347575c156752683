"""Each form of a setting or an option with which Celery 5.7 sends a task gives the same message here."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator

import pytest

from celeriac._core.model.calls.options import CALL_OPTIONS
from celeriac._settings.defaults import SETTINGS
from shim.conftest import PROJECTS, PYTHON, Project
from support.doctor import assert_marked_lines, doctor, write
from support.inventory import entries
from support.paths import ROOT, celery_python

pytestmark = pytest.mark.slow

ALL_SETTINGS = [entry.name for entry in entries("setting")]
# Each case of a setting needs a new app, so only the proof tries all settings.
SAMPLE_SETTINGS = """imports result_backend result_expires task_always_eager task_default_priority task_default_queue
task_time_limit timezone worker_concurrency"""

# A form is an expression, which projects/value_forms/try_values.py evaluates.
EMPTY = ("None", "''", "False")
FLAGS = ("1", "'true'", "'False'")
COUNTS = ("'3'", "3.0", "2.5", "Number.THREE", "True", "0", "-1")
SECONDS = ("'7200'", "'7200.5'", "Decimal(7200)", "timedelta(hours=2)", "0", "-1", "'soon'")
MOMENTS = (
    "datetime.now(ZoneInfo('Asia/Tokyo')) + timedelta(hours=2)",
    "str(datetime.now(timezone.utc) + timedelta(1))",
)
PRIORITIES = (*COUNTS, "10", "300", "'-1'")
MODES = ("'1'", "'transient'", "0", "3")
RATES = ("'10'", "'1.5/m'", "0.5", "0", "-1")
IDS = ("7", "UUID(int=7)", "member('own')")
POLICIES = ("{}", "{'max_retries': '3'}", "{'max_retries': -1}", "{'max_retries': None}", "{'errback': print}")
MODULES = ("'listed_tasks'", "{'listed_tasks'}", "{'listed_tasks': 1}.keys()")

BY_KIND = {
    "any": (),
    "flag": FLAGS,
    "count": COUNTS,
    "concurrency": COUNTS,
    "number": ("'7200'", "-1"),
    "secs": SECONDS,
    "priority": PRIORITIES,
    "rate": RATES,
    "mode": MODES,
    "protocol": ("'1'", "1.0"),
    "text": (),
    "texts": ("'json'", "{'json'}", "{'json': 1}.keys()"),
    "map": ("()",),
}
BY_SETTING = {
    "beat_schedule_filename": ("Path('schedule')",),
    "broker_transport_options": (
        "{'visibility_timeout': '60'}",
        "{'socket_timeout': None}",
        "{'priority_steps': range(10)}",
    ),
    "broker_url": ("[URL]", "member(URL)", "URL + ';' + URL"),
    "imports": MODULES,
    "include": MODULES,
    "redis_db": ("'0'",),
    "redis_port": ("'6379'",),
    "redis_socket_connect_timeout": ("None", "'60'"),
    "redis_socket_timeout": ("None", "'60'"),
    "result_backend": (
        "'own_store.OwnStore'",
        "'own_store:OwnStore'",
        "'own_store.OwnStore://host/1'",
        "'own_store:OwnStore://host/1'",
        "'own_store.OwnStore+redis://host/1'",
        "'celery.backends.redis.RedisBackend' + URL.removeprefix('redis')",
        "member(URL)",
    ),
    "task_annotations": ("()", "{'*': {'time_limit': '7200'}}", "[{'*': {'priority': '3'}}]"),
    "task_default_exchange": ("Exchange('own')",),
    "task_default_queue": ("member('own')",),
    "task_publish_retry_policy": POLICIES,
    "task_queues": (
        "{Queue('celery')}",
        "{'celery': {}}",
        "[Queue('celery', max_priority='9')]",
        "map(Queue, ['celery'])",
    ),
    "task_routes": ("()", "{'*': 'own'}", "([('*', {'queue': 'own'})],)"),
    "task_serializer": ("member('pickle')",),
    "timezone": ("ZoneInfo('Asia/Tokyo')", "timezone.utc", "timezone(timedelta(hours=2))", "member('Asia/Tokyo')"),
    "worker_pool": ("__import__('celery.concurrency.solo').concurrency.solo.TaskPool",),
    "worker_redirect_stdouts_level": ("20", "'info'"),
    "worker_state_db": ("Path('state')",),
}
OF_ROUTES = {
    "compression": ("member('gzip')",),
    "delivery_mode": MODES,
    "exchange": ("Exchange('')",),
    "priority": PRIORITIES,
    "queue": ("Queue('own')", "member('own')"),
    "routing_key": ("member('celery')",),
    "serializer": ("member('pickle')",),
}
OF_BOTH = {**OF_ROUTES, "expires": (*SECONDS, *MOMENTS), "time_limit": SECONDS, "soft_time_limit": SECONDS}
TASK_FLAGS = """acks_late acks_on_failure acks_on_failure_or_timeout acks_on_timeout ignore_result reject_on_worker_lost
retry_jitter send_events store_eager_result store_errors_even_if_ignored track_started trail typing"""
OF_TASKS = {
    **OF_BOTH,
    **dict.fromkeys(TASK_FLAGS.split(), FLAGS),
    **dict.fromkeys(("max_retries", "resultrepr_maxsize"), COUNTS),
    **dict.fromkeys(("default_retry_delay", "retry_backoff", "retry_backoff_max"), SECONDS),
    **dict.fromkeys(("autoretry_for", "dont_autoretry_for", "throws"), ("KeyError", "[KeyError]", "{KeyError: 1}")),
    "rate_limit": RATES,
    "retry_kwargs": ("{'max_retries': 1.0}",),
}
OF_CALLS = {
    **dict.fromkeys(sorted(CALL_OPTIONS - {"transaction", "fair_key", "order_key"}), ()),
    **OF_BOTH,
    **dict.fromkeys(("add_to_parent", "confirm_publish", "ignore_result", "mandatory", "retry"), FLAGS),
    **dict.fromkeys(("task_id", "root_id", "parent_id", "group_id", "reply_to", "correlation_id", "shadow"), IDS),
    **dict.fromkeys(("retries", "group_index", "replaced_task_nesting"), ("'3'", "3.0")),
    **dict.fromkeys(("args", "kwargs", "link", "link_error", "chain", "stamped_headers"), ("[]", "{}")),
    **dict.fromkeys(("argsrepr", "kwargsrepr"), ("['hidden']", "{'card': 'hidden'}")),
    "countdown": SECONDS,
    "eta": (*MOMENTS, "0", "'soon'"),
    "headers": ("[]", "[('own', 1)]"),
    "retry_policy": POLICIES,
}

PAGES = ("tests/shim/values_in_celery.md", "docs/celery/differences.md")
DIFFERENCES = {
    r".* 'soon'": "text that is no number, where a number is needed",
    r"\w+ (soft_)?time_limit -1": "a negative time limit",
    r"setting task_(soft_)?time_limit .*(7200|-1).*": "The sender's `task_time_limit` and `task_soft_time_limit` are not sent.",
    r"setting task_default_queue ''|route exchange (''|False|Exchange\(''\))": "an empty `task_default_queue`, or a route with only an exchange",
}
"""A pattern of the cases that differ, and the first cell of their row in one of `PAGES`."""


def forms_of_setting(name: str) -> tuple[str, ...]:
    kind = SETTINGS[name].kind
    if name in {"broker_url", "redis_socket_connect_timeout", "redis_socket_timeout"}:  # needed to reach the server
        return BY_SETTING[name]
    if name in BY_SETTING:
        return (*EMPTY, *BY_SETTING[name])
    return EMPTY if isinstance(kind, tuple) else (*EMPTY, *BY_KIND[kind.rstrip("?")])


def all_cases(settings: list[str]) -> Iterator[str]:
    for name in settings:
        yield from (f"setting {name} {form}" for form in forms_of_setting(name))
    of_steps = {name: OF_CALLS[name] for name in (*OF_BOTH, "countdown", "eta", "task_id", "headers")}
    by_name = {name: OF_CALLS[name] for name in ("args", "kwargs", "task_id", "priority", "queue")}
    places = {"task": OF_TASKS, "call": OF_CALLS, "send_task": by_name, "chain": of_steps, "route": OF_ROUTES}
    for place, options in places.items():
        for name, forms in options.items():
            yield from (f"{place} {name} {form}" for form in (*EMPTY, *forms))


def outcomes_of(cases, folder, python, redis_url):
    project = Project(PROJECTS / "value_forms", folder, python=python)
    del project.environment["CELERY_BROKER_URL"], project.environment["CELERY_RESULT_BACKEND"]
    (project.folder / "cases.json").write_text(json.dumps(list(cases)))
    return json.loads(project.run("python", "try_values.py", redis_url))


@pytest.mark.skipif(celery_python() is None, reason="real Celery is not installed; run `make peers`")
@pytest.mark.parametrize(
    "settings", [SAMPLE_SETTINGS.split(), pytest.param(ALL_SETTINGS, marks=pytest.mark.proof)], ids=["sample", "all"]
)
def test_each_value_that_celery_accepts_has_the_same_effect_or_is_a_listed_difference(settings, tmp_path, redis_url):
    cases = list(all_cases(settings))
    theirs = outcomes_of(cases, tmp_path / "celery", celery_python(), redis_url)
    accepted = [case for case in cases if "error" not in theirs[case]]
    assert len(accepted) > 0.75 * len(cases)
    ours = outcomes_of(accepted, tmp_path / "shim", PYTHON, redis_url)

    differing = [case for case in accepted if ours[case] != theirs[case]]
    unlisted = [case for case in differing if not any(re.fullmatch(pattern, case) for pattern in DIFFERENCES)]
    assert {case: (theirs[case], ours[case]) for case in unlisted} == {}
    tables = "".join((ROOT / page).read_text() for page in PAGES)
    for pattern, row in DIFFERENCES.items():
        assert any(re.fullmatch(pattern, case) for case in differing), pattern
        assert f"| {row} |" in tables


def test_doctor_reports_the_doubtful_values_and_not_the_clear_ones(tmp_path):
    config = """
        result_expires = "3600"
        task_ignore_result = "False"  # warning: any text counts as True
        task_time_limit = -1  # warning: it counts as None
        accept_content = None  # warning: ('json',) is used
    """
    shop = """
        from celery import Celery
        app = Celery(broker="amqp://", config_source="config", task_queues={"ranked": {"max_priority": 10}})

        @app.task(priority=10)  # warning: use 0 to 9
        def pay(): ...

        @app.task(priority=10, queue="ranked")
        def ship(): ...
    """
    write(tmp_path, shop=shop, config=config)
    assert_marked_lines(tmp_path, doctor(tmp_path, "-A shop doctor --no-servers --json", 0, PYTHON))

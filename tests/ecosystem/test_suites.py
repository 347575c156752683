"""The test suites in the source distributions of add-ons, on Celery and on the compatibility package."""

import re
import shutil
from typing import NamedTuple

import pytest

from ecosystem.conftest import PROJECTS, download_source, install_on
from support.projects import SampleProject
from support.waiting import SCALE

pytestmark = pytest.mark.timeout(1200 * SCALE)


class Suite(NamedTuple):
    arguments: str
    total: int
    failing: dict[str, str]
    """For each library, the names of the tests that fail with it."""
    broker_url: str = ""
    requirements: tuple[str, ...] = ()
    """What else to install, for a suite that needs an environment of its own."""


SUITES = {
    "django-celery-results==2.6.0": Suite(
        "t/unit --ds=results_settings",
        49,
        {
            # They give a request the name of a task in place of the task, which Celery 5.7 does not accept.
            "celery": """test_backend__pickle_serialization__dict_result__protocol_1
            test_backend__pickle_serialization__str_result__protocol_1 test_secrets__json_serialization__protocol_1
            test_backend__pickle_serialization__bytes_result__protocol_1 test_backend__task_result_meta_injection
            test_backend__json_serialization__dict_result__protocol_1 test_secrets__pickle_serialization__protocol_1
            test_backend__json_serialization__str_result__protocol_1""",
            "shim": "test_retry_store_result_succeeds",  # the worker retries a write; the backend does not
        },
    ),
    "django-celery-beat==2.9.0": Suite(
        "t/unit",
        128,
        {
            "celery": "test_heap_always_return_the_first_item",
            # The fixture celery_app makes its app the current one, and a crontab's fields are frozen sets.
            "shim": """test_heap_always_return_the_first_item test_default_timezone_with_settings_config
            test_CrontabSchedule_long_schedule""",
        },
        "memory://",
    ),
    "flower==2.2.0": Suite(
        "tests/unit",
        353,
        {
            "celery": "",
            # By line: a number as a task's id (two lines); the word "celery" in a bug report and
            # a private method; reading a task does not keep it in memory, and a task event is no heartbeat.
            "shim": """test_apply_timeout_expiry_returns_state test_apply_unserializable_result_returns_repr
            test_async_apply_countdown test_async_apply_eta test_async_apply_expires test_async_apply_expires_datetime
            test_default test_with_app test_autodiscovery
            test_event_removes_the_actual_least_recently_used_task test_tasks""",
        },
    ),
    "opentelemetry-instrumentation-celery==0.66b2": Suite("tests", 30, {"celery": "", "shim": ""}),
    "django-user-tasks==4.0.0": Suite(
        "tests/test_models.py tests/test_signals.py tests/test_tasks.py --ds=user_tasks_settings -o addopts=",
        52,
        {"celery": "", "shim": ""},
        "memory://",
        ("testfixtures",),
    ),
    "allianceauth==5.5.0": Suite(
        """--ds=alliance_settings --no-migrations allianceauth/analytics/tests/test_tasks.py
        allianceauth/authentication/task_statistics/tests/test_signals.py
        allianceauth/authentication/tests/core/test_celery_workers.py allianceauth/crontab/tests/test_utils.py
        allianceauth/services/modules/discord/tests/test_tasks.py allianceauth/services/tests/test_tasks.py""",
        60,
        {"celery": "", "shim": ""},
        requirements=("requests-mock", "--override", str(PROJECTS / "suites" / "without_mysql.txt")),
    ),
}
PINS = ("celery[redis]==5.7.0", "django==5.2.20", "pytest==8.4.2", "pytest-django==4.14.0")
SHARED_REQUIREMENTS = (
    *(package for package, suite in SUITES.items() if not suite.requirements),
    "ephem",
    "opentelemetry-test-utils==0.66b2",
    "psycopg[binary]",
    "pytz",
)


@pytest.fixture(params=["celery", "shim"])
def library(request):
    return request.param


@pytest.fixture
def python(library, package):
    requirements = SUITES[package].requirements
    if requirements:
        return install_on(library, package.partition("==")[0], *PINS, package, *requirements)
    return install_on(library, "suites", *PINS, *SHARED_REQUIREMENTS)


@pytest.mark.parametrize("package", SUITES)
def test_only_the_known_tests_of_a_suite_fail(package, library, python, tmp_path, postgres_server, redis_url):
    suite = SUITES[package]
    failing = suite.failing[library].split()
    shutil.unpack_archive(download_source(package), tmp_path)
    [folder] = tmp_path.iterdir()
    environment = {
        "CELERY_BROKER_URL": suite.broker_url,
        "DATABASE_PORT": str(postgres_server.port),
        "REDIS_URL": redis_url,
    }
    with SampleProject(PROJECTS / "suites", folder, python, environment) as site:
        site.start("suite", "-m", "pytest", "-q", *suite.arguments.split())
        site.processes["suite"].wait(600 * SCALE)
    output = site.log("suite")
    assert sorted(re.findall(r"(?m)^FAILED \S+::(\w+)", output)) == sorted(failing), output
    assert f" {suite.total - len(failing)} passed" in " " + output.splitlines()[-1], output

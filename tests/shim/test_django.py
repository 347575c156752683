"""A Django project that is set up as Celery's documentation says."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.processes import run_python

pytestmark = pytest.mark.slow


def test_a_worker_runs_checks_closes_connections_and_gets_only_committed_tasks(project):
    site = project("django_site")
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    printed = site.run_with_worker("mysite", "python", "client.py")
    assert printed.splitlines() == ["Asia/Tokyo", "[False, False] True", "[1, 0]", "None None", "4 PENDING"]
    assert "Django system check: ?: (shop.W001)" in site.log
    assert "Traceback" not in site.log


ROWS = """[('shop.tasks.add', '"hidden"')]"""


@pytest.mark.proof_variants("django-cache")
@pytest.mark.parametrize(
    ("backend", "state", "expected"),
    [
        ("django-db", "", ["DatabaseBackend", ROWS, "None"]),
        ("django-cache", "", ["CacheBackend", "[]", "None"]),
        pytest.param("own_backend.Backend", "disabled", ["Backend", ROWS, "True"], marks=pytest.mark.proof),
    ],
)
def test_the_backends_of_django_celery_results_store_results_groups_and_chords(project, backend, state, expected):
    site = project("django_site")
    site.environment |= {"CELERY_RESULT_BACKEND": backend, **({"STATE_BACKEND": state} if state else {})}
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    printed = site.run_with_worker("mysite", "python", "results_client.py").splitlines()
    assert printed == [
        expected[0],
        "3 KeyError('missing')",
        "status 402 True False",
        "6",
        "[2, 4]",
        *expected[1:],
        "PENDING",
        "STARTED HALFWAY",
        ("1.0, 1.0, 1.0" if backend == "django-cache" else "1.0, 0.5, division by zero") + ", before the kill",
    ]


def test_django_db_stores_the_real_arguments_and_a_context_variable_stays_as_in_celery(project):
    site = project("django_site")
    site.environment["CELERY_RESULT_BACKEND"] = "django-db"
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    assert site.run_with_worker("mysite", "python", "rerun_client.py").splitlines() == [
        """"('s3cret',)" "{'device_token': 'phone-17'}\"""",
        """"('s3cret',)" "hidden\"""",
        "{'acme'}",
    ]


@pytest.fixture
def commands_site(tmp_path, redis_url):
    """A site with results in ``django-db``. Its log `setups` has a line for each setup of Django."""
    site = Project(PROJECTS / "django_commands", tmp_path, redis_url)
    site.environment["CELERY_RESULT_BACKEND"] = "django-db"
    site.run("python", "-m", "django", "migrate", "--settings", "mysite.settings")
    (site.folder / "setups").unlink()
    return site


@pytest.mark.parametrize(
    ("library", "backend"),
    [
        ("celeriac", "django-db"),
        pytest.param("celery", "django-db", marks=pytest.mark.proof),
        pytest.param("celery", "shop.results.Backend", marks=pytest.mark.proof),
    ],
)
def test_commands_set_django_up_for_a_result_backend_with_models(commands_site, library, backend):
    site = commands_site
    site.environment |= {"LIBRARY": library, "CELERY_RESULT_BACKEND": backend}
    task_id = site.run_with_worker("mysite", "python", "client.py").strip()

    for words in (["top"], ["queues"], ["workflows"], ["retry", task_id], ["cancel", task_id, "--yes"]):
        site.run(library, "-A", "mysite", *words)


def test_commands_that_only_talk_to_the_workers_do_not_set_django_up(commands_site):
    site = commands_site
    for words in (["inspect", "ping"], ["control", "enable_events"]):
        site.run("celery", "-A", "mysite", *words, "--timeout", "0.1", code=69)
    assert not (site.folder / "setups").exists()


def test_a_project_may_send_a_task_while_a_command_sets_django_up(commands_site):
    site = commands_site
    site.environment |= {"CELERY_RESULT_BACKEND": "shop.results.Backend", "SENDS_IN_SETUP": "1"}
    site.run("celery", "-A", "mysite", "inspect", "ping", "--timeout", "0.1", code=69)
    assert (site.folder / "setups").read_text() == "ready\n"


def test_a_command_reads_results_in_django_although_a_task_module_is_broken(commands_site):
    site = commands_site
    site.run("python", "client.py", "store")
    (site.folder / "shop" / "tasks.py").write_text("raise RuntimeError('broken')")
    assert site.run("celery", "-A", "mysite", "result", "stored").strip() == "7"


def test_a_command_says_why_django_could_not_be_set_up(commands_site):
    site = commands_site
    (site.folder / "shop" / "models.py").write_text("raise RuntimeError('broken')")
    done = run_python(
        ["-m", "celery", "-A", "mysite", "result", "stored"], cwd=site.folder, env=site.environment, python=PYTHON
    )
    assert done.returncode == 78
    assert "django.setup() raised RuntimeError: broken" in " ".join(done.stderr.split())


def test_a_retried_item_runs_but_does_not_resume_a_chord_in_django_db(commands_site):
    printed = commands_site.run_with_worker("mysite", "python", "client.py", "upload")
    assert "cannot count a member of a chord again" in printed
    assert printed.splitlines()[-2:] == ["SUCCESS FAILURE 1", "2"]


@pytest.mark.parametrize(
    ("library", "python"), [("celery", PYTHON), ("celeriac", Path(sys.executable))], ids=["shim", "native"]
)
def test_an_app_follows_the_settings_that_tests_change(tmp_path, library, python):
    site = Project(PROJECTS / "changed_settings", tmp_path, python=python)
    del site.environment["CELERY_BROKER_URL"], site.environment["CELERY_RESULT_BACKEND"]
    site.environment |= {"LIBRARY": library, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = ("-p", "pytest_django.plugin") if library == "celeriac" else ()
    site.run("python", "-m", "pytest", "-q", "--tb=short", *plugins)

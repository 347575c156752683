"""The broker and result backend ``django://``."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path

import psycopg
import pytest
import sqlalchemy as sa

from support.databases import clean_url, variants
from support.processes import run_python
from support.signers import make_signer
from support.waiting import SCALE
from support.workers import Worker

pytestmark = pytest.mark.slow

pytest.importorskip("django", reason="django:// needs Django")
pytest.importorskip("django_tasks", reason="the task API needs django-tasks")

API_JOBS = """
from django_tasks import task

@task(takes_context=True)
def own_id(context):
    return context.task_result.id
"""
TOKEN_ENGINE = """
from pathlib import Path
from django.db.backends.postgresql import base

class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        return {**super().get_connection_params(), "user": Path(__file__).with_name("user").read_text()}
"""


@pytest.fixture(params=["sqlite", *variants("postgres-pool", "mariadb", "mysql")])
def environment(request, tmp_path):
    url = sa.make_url(clean_url(request, request.param.removesuffix("-pool"), tmp_path))
    database = {"ENGINE": f"django.db.backends.{url.drivername}", "NAME": url.database}
    if request.param == "sqlite":
        database |= {
            "ENGINE": "django.db.backends.sqlite3",
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 60},
        }
    else:
        database |= {"USER": url.username, "HOST": url.host, "PORT": url.port}
    if request.param == "postgres-pool":
        pytest.importorskip("psycopg_pool", reason="Django's connection pool needs psycopg-pool")
        database |= {"OPTIONS": {"pool": True}, "CONN_MAX_AGE": 0}
    for name in ("django_jobs.py", "django_site_tests.py", "django_change_tests.py"):
        shutil.copy(Path(__file__).with_name(name), tmp_path)
    (tmp_path / "django_api_jobs.py").write_text(API_JOBS)
    return {"DJANGO_SETTINGS_MODULE": "django_jobs", "SITE_DATABASE": json.dumps(database)}


def run(folder, environment, scenario):
    return python(folder, environment, "django_jobs.py", scenario)


def python(folder, environment, *arguments):
    done = run_python(arguments, cwd=folder, env=os.environ | environment, timeout_s=150 * SCALE)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def run_with_worker(folder, environment, scenario, *options):
    assert "run 'manage.py migrate" in run(folder, environment, "migrate")
    worker = Worker(folder, "-c", "1", *options, app="django_jobs", environment=environment)
    try:
        worker.ready()
        run(folder, environment, scenario)
    finally:
        worker.kill_all()


@pytest.mark.proof_variants("sqlite")
def test_a_task_runs_only_if_the_transaction_that_sent_it_commits(tmp_path, environment):
    run_with_worker(tmp_path, environment, "transactions")


@pytest.mark.proof_variants("sqlite")
def test_every_way_to_send_is_committed_and_rolled_back_with_its_atomic_block(tmp_path, environment):
    run(tmp_path, environment, "promises")


def check_changes(folder, environment, scenario, *options):
    run(folder, environment, "migrate")
    worker = Worker(folder, *options, app="django_jobs", environment=environment)
    try:
        worker.ready()
        python(folder, environment, "django_change_tests.py", scenario)
    finally:
        worker.kill_all()


@pytest.mark.proof_variants("sqlite")
def test_revocations_events_and_schedules_take_effect_with_the_commit_and_block_nobody(tmp_path, environment):
    check_changes(tmp_path, environment, "in_production", "-c", "1", "-B", "-Q", "celery,orders")


@pytest.mark.proof_variants("sqlite")
def test_the_revocations_of_a_transaction_are_made_together_and_an_impatient_caller_raises(tmp_path, environment):
    check_changes(tmp_path, environment, "with_many_changes", "-c", "1")


@pytest.mark.proof_variants("sqlite")
def test_others_wait_for_the_changes_of_a_slow_process(tmp_path, environment):
    check_changes(tmp_path, environment, "with_slow_changes", "-c", "2")


@pytest.mark.proof_variants("sqlite|pool")
def test_whoever_waits_for_a_process_that_has_died_after_its_commit_makes_its_changes(tmp_path, environment):
    run(tmp_path, environment, "migrate")
    python(tmp_path, environment, "django_change_tests.py", "with_dead_processes")


@pytest.mark.one_store
def test_a_worker_makes_the_changes_of_a_dead_process_before_its_first_task_and_later(tmp_path, environment):
    run(tmp_path, environment, "migrate")
    python(tmp_path, environment, "django_change_tests.py", "leave_the_revocation_of_a_due_task")
    check_changes(tmp_path, environment, "with_a_worker_after_a_dead_process", "-c", "1")


@pytest.mark.proof
def test_a_deadline_or_a_lock_lets_nobody_overtake_and_a_dead_process_costs_five_seconds(tmp_path, environment):
    check_changes(tmp_path, environment, "with_timing", "-c", "2")
    python(tmp_path, environment, "django_change_tests.py", "with_timing_of_a_dead_process")


@pytest.mark.parametrize("environment", ["postgres"], indirect=True)
def test_a_schedule_that_is_changed_in_a_transaction_is_signed(tmp_path, environment):
    pytest.importorskip("cryptography", reason="signing needs cryptography")
    run(tmp_path, environment, "migrate")
    settings = json.dumps(make_signer(tmp_path, "site").settings())
    python(tmp_path, environment, "django_change_tests.py", "with_signing", settings)


@pytest.mark.proof_variants("sqlite|committing")
@pytest.mark.parametrize("selection", ["not transactional", "transactional"], ids=["enclosed", "committing"])
def test_a_projects_tests_see_revocations_and_schedules_as_production_does(tmp_path, environment, selection):
    python(tmp_path, environment, "-m", "pytest", "django_change_tests.py", "-k", selection)


def test_an_open_transaction_with_the_first_unique_call_blocks_nobody(tmp_path, environment):
    if "sqlite3" in environment["SITE_DATABASE"]:
        pytest.skip("SQLite has one writer at a time")
    run(tmp_path, environment, "first_unique_call")


@pytest.mark.proof_variants("sqlite")
def test_migrate_creates_missing_tables_although_its_migration_is_recorded(tmp_path, environment):
    run(tmp_path, environment, "dropped_tables")


ROW_COUNTS = """
import django
django.setup()
from django.db import connection

with connection.cursor() as cursor:
    cursor.execute("CREATE TABLE IF NOT EXISTS own AS SELECT 1 AS number")
    for table in connection.introspection.table_names():
        if not table.startswith(("celeriac_", "celery_")):
            cursor.execute(f"SELECT count(*) FROM {table}")
            print(table, *cursor.fetchone())
"""


@pytest.mark.proof
def test_purging_everything_leaves_the_projects_tables_and_its_migrations(tmp_path, environment):
    def command(*words):
        return python(tmp_path, environment, "-m", "celeriac", "-A", "django_jobs", *words)

    run(tmp_path, environment, "migrate")
    before = python(tmp_path, environment, "-c", ROW_COUNTS)
    assert "own 1" in before
    assert "django_migrations" in before
    command("call", "celery.accumulate")
    preview = command("purge", "--everything", "--dry-run")
    assert "1 waiting task" in preview
    (store,) = re.findall("to delete in (.*), for every app", preview)
    command("purge", "--everything", "--confirm", store)
    assert "no tasks" in command("purge", "--everything", "--dry-run")
    assert python(tmp_path, environment, "-c", ROW_COUNTS) == before
    python(tmp_path, environment, "-m", "django", "migrate", "--check")
    worker = Worker(tmp_path, "-c", "1", app="django_jobs", environment=environment)
    try:
        worker.ready()
        run(tmp_path, environment, "transactions")
    finally:
        worker.kill_all()


RUNNERS = {
    "django": "django test django_site_tests",
    "simple": "django test django_site_tests.WithoutDatabase",
    # With serialized_rollback, the processes of Django 5.2 would share its connection pool; see the findings.
    "parallel": "django test django_site_tests --parallel 2 --exclude-tag serialized",
    "pytest": "pytest django_site_tests.py --no-migrations",
}


@pytest.mark.proof_variants("postgres-simple")
@pytest.mark.proof_variants("sqlite-(django|simple|pytest)|postgres-(django|parallel)")
@pytest.mark.parametrize("runner", RUNNERS)
def test_a_projects_tests_leave_nothing_for_each_other_or_in_the_real_database(tmp_path, environment, runner):
    run(tmp_path, environment, "migrate")
    without_migrations = {"SITE_WITHOUT_MIGRATIONS": "1"} if runner == "parallel" else {}
    python(tmp_path, environment | without_migrations, "-m", *RUNNERS[runner].split())
    run(tmp_path, environment, "is_empty")


@pytest.mark.parametrize("environment", ["postgres"], indirect=True)
def test_a_batch_gets_a_working_connection_after_the_last_one_was_cut(tmp_path, environment):
    run_with_worker(tmp_path, environment, "batches")


@pytest.mark.parametrize("environment", ["postgres"], indirect=True)
def test_receivers_of_task_signals_get_a_working_connection_after_the_last_one_was_cut(tmp_path, environment):
    run_with_worker(tmp_path, environment | {"SITE_AUDIT": "1"}, "receivers")


@pytest.mark.parametrize("environment", ["postgres"], indirect=True)
def test_clients_and_workers_reconnect_with_the_credentials_that_djangos_engine_has_now(tmp_path, environment):
    database = json.loads(environment["SITE_DATABASE"])
    first, second = (f"{database['NAME']}_{number}" for number in (1, 2))
    with psycopg.connect(
        host=database["HOST"], port=database["PORT"], user=database["USER"], dbname="postgres"
    ) as admin:
        admin.execute(f"CREATE ROLE {first} LOGIN SUPERUSER; CREATE ROLE {second} LOGIN SUPERUSER")
    (tmp_path / "tokens").mkdir()
    (tmp_path / "tokens/base.py").write_text(TOKEN_ENGINE)
    (tmp_path / "tokens/user").write_text(first)
    environment |= {
        "SITE_DATABASE": json.dumps(database | {"ENGINE": "tokens", "USER": first}),
        "SITE_NEXT_USER": second,
    }
    run_with_worker(tmp_path, environment, "rotated_token")


@pytest.mark.proof
@pytest.mark.parametrize("environment", ["sqlite"], indirect=True)
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "solo --single-process"])
def test_a_worker_honours_reuse_max_and_the_context_and_priority_of_django_tasks(tmp_path, environment, pool):
    database = json.loads(environment["SITE_DATABASE"]) | {"CONN_MAX_AGE": 0}
    environment |= {"SITE_DATABASE": json.dumps(database), "SITE_REUSE_MAX": "2"}
    routes = 'task_routes={"*batch*": {"queue": "unused"}}'  # a single process refuses batch tasks
    options = ("-P", *pool.split(), "-I", "django_api_jobs", "--", routes)
    run_with_worker(tmp_path, environment, "reuse_and_task_api", *options)

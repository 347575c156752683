"""A Django project in one module, on ``django://``. Run as a program, it checks one scenario against a worker."""

import json
import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from celeriac import Celeriac, Limit, chord, durable, emit, signals

SECRET_KEY = "test"
ALLOWED_HOSTS = ["localhost"]
INSTALLED_APPS = ["celeriac.contrib.django"]
DATABASES = {"default": {"CONN_MAX_AGE": 600, **json.loads(os.environ["SITE_DATABASE"])}}
DATABASES["other"] = {"ENGINE": "django.db.backends.sqlite3", "NAME": "other.db", "TEST": {"DEPENDENCIES": []}}
if "SITE_WITHOUT_MIGRATIONS" in os.environ:
    DATABASES["default"]["TEST"] = {"MIGRATE": False}
TASKS = {"default": {"BACKEND": "celeriac.contrib.django.backend.CeleriacBackend"}}
WAIT_S = 120

app = Celeriac("site", broker="django://")
if DATABASES["default"]["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()
if "SITE_REUSE_MAX" in os.environ:
    app.conf.CELERY_DB_REUSE_MAX = int(os.environ["SITE_REUSE_MAX"])


def query(statement):
    from django.db import connection

    with connection.cursor() as cursor:
        cursor.execute(statement)
        return [row[0] for row in cursor.fetchall()] if cursor.description else None


@app.task(name="note")
def note(text):
    query(f"INSERT INTO notes VALUES ('{text}')")
    return text


@app.task(name="once", unique_for=600)
def once(text):
    pass


@app.task(name="join")
def join(texts):
    return "".join(texts)


@app.task(name="send_and_retry", bind=True)
def send_and_retry(self):
    from django.db import transaction

    with transaction.atomic():
        sent = note.delay(f"try {self.request.retries}")
        if not self.request.retries:
            raise self.retry(countdown=0)
    return sent.id


@app.task(name="album", durable=True)
def album():
    return durable.wait_for("review")


@app.task(name="approval", durable=True)
def approval(deadline):
    try:
        return durable.wait_for("approval", timeout=deadline)
    except durable.WaitTimeout:
        return "timed out"


@app.task(name="read_durably", durable=True)
def read_durably(path):
    return durable.step("read", Path(path).read_text)


@app.task(name="read")
def read(path):
    return Path(path).read_text()


@app.task(name="throttled", limits=[Limit("throttle", rate="1/s")])
def throttled():
    pass


@app.task(name="report_progress", bind=True)
def report_progress(self):
    from django.db import transaction

    with transaction.atomic():
        self.update_state(state="PROGRESS")
        emit("line")
        wait_until(lambda: app.AsyncResult(self.request.id).state == "PROGRESS")
        transaction.set_rollback(True)
    return app.AsyncResult(self.request.id).state


@app.task(name="is_connected")
def is_connected():
    from django.db import connection

    was_connected = connection.connection is not None
    query("SELECT 1")
    return was_connected


def cut_connection():
    """Close this thread's connection on the server's side."""
    from django.db import Error

    with suppress(Error):
        query("SELECT pg_terminate_backend(pg_backend_pid())")


@app.task(name="cut")
def cut(fails):
    cut_connection()
    assert not fails


@app.batch_task(name="cut_in_batch", size=2, wait=60)
def cut_in_batch(items):
    query("SELECT 1")
    cut_connection()
    return items


@app.task(name="last", debounce=600)
def last():
    pass


def batches():
    for _ in range(2):
        assert [result.get(WAIT_S) for result in [cut_in_batch.delay(1), cut_in_batch.delay(2)]] == [1, 2]


def audit(signal, **_):
    query(f"INSERT INTO audit VALUES ('{signal.name}')")
    cut_connection()


if "SITE_AUDIT" in os.environ:
    for name in ("received", "prerun", "success", "failure", "postrun"):
        getattr(signals, f"task_{name}").connect(audit)


def check_that_a_wait_names_the_transaction(result):
    """The timeout of a wait for an uncommitted task gives the cause, and so does the warning of a wait without one."""
    import logging.handlers

    import pytest

    from celeriac.exceptions import TimeoutError as ResultTimeout
    from celeriac.result.diagnosis import warn_if_stuck

    with pytest.raises(ResultTimeout) as timeout:
        result.get(0.01)
    wait_until(lambda: "inside a transaction" in str(timeout.value))

    log = logging.handlers.BufferingHandler(capacity=100)
    logging.getLogger("celeriac.client").addHandler(log)
    warn_if_stuck(app, [result.id])
    wait_until(lambda: any("inside a transaction" in record.getMessage() for record in log.buffer))


def transactions():
    from django.db import transaction

    query("CREATE TABLE notes (note varchar(20))")
    with transaction.atomic():
        query("INSERT INTO notes VALUES ('rolled back')")
        dropped = note.delay("dropped")
        chord([note.s("x"), note.s("y")])(join.s())
        transaction.set_rollback(True)
    with transaction.atomic():
        kept = note.delay("kept")
        with transaction.atomic():
            note.delay("savepoint")
            transaction.set_rollback(True)
        joined = chord([note.s("a"), note.s("b")])(join.s())
        check_that_a_wait_names_the_transaction(kept)
    assert (kept.get(WAIT_S), joined.get(WAIT_S)) == ("kept", "ab")
    assert app.AsyncResult(send_and_retry.delay().get(WAIT_S)).get(WAIT_S) == "try 1"
    assert sorted(query("SELECT note FROM notes")) == ["a", "b", "kept", "try 1"]
    assert dropped.state == "PENDING"
    assert is_connected.delay().get(WAIT_S) == bool(DATABASES["default"]["CONN_MAX_AGE"])


def reuse_and_task_api():
    from django.db import transaction
    from django_api_jobs import own_id

    assert [is_connected.delay().get(WAIT_S) for _ in range(4)] == [False, True, False, True]
    with transaction.atomic():  # the worker sees all three at once
        sent = [own_id.using(priority=priority).enqueue() for priority in (-5, 0, 5)]
    for each in sent:
        assert app.AsyncResult(each.id).get(WAIT_S) == each.id
        each.refresh()
    assert sent[2].started_at < sent[1].started_at < sent[0].started_at


def wait_until(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def promises():
    migrate()
    from django_site_tests import check_transactions

    check_transactions()
    if DATABASES["default"]["ENGINE"].endswith("postgresql"):
        check_compression_and_planner()


def check_compression_and_planner():
    from django.db import transaction

    with transaction.atomic():
        result = join.delay("text " * 10_000)
        assert result.state == "PENDING"
        assert "lz4" in query("SELECT pg_column_compression(data) FROM celeriac_message")
        assert query("SELECT name FROM pg_settings WHERE setting <> reset_val AND category ~ 'Query Tuning'") == []


def is_empty():
    for table in ("celeriac_message", "celeriac_kv", "celeriac_chord", "celery_taskmeta"):
        assert query(f"SELECT 1 FROM {table}") == [], table


def receivers():
    query("CREATE TABLE audit (signal varchar(20))")
    for fails in (False, True):
        cut.delay(fails).get(WAIT_S, propagate=False)
    expected = sorted(f"task_{name}" for name in (*("received", "prerun", "postrun") * 2, "success", "failure"))
    wait_until(lambda: sorted(query("SELECT signal FROM audit")) == expected)


def rotated_token():
    from django.db import connection

    assert join.delay("ab").get(WAIT_S) == "ab"
    query("CREATE TABLE notes (note varchar(20))")
    old = DATABASES["default"]["USER"]
    Path("tokens/user").write_text(os.environ["SITE_NEXT_USER"])
    connection.close()
    query(f"ALTER ROLE {old} NOLOGIN")
    query(f"SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = '{old}'")
    app._celeriac.producer.broker().admin.peek(
        "celery", 1
    )  # a read reconnects; a send on a lost connection may have been stored
    assert note.delay("new token").get(WAIT_S) == "new token"


def migrate():
    from django.core.management import call_command

    from celeriac.exceptions import ImproperlyConfigured

    try:
        note.delay("too early")
    except ImproperlyConfigured as exc:
        print(exc)
    call_command("migrate")
    call_command("migrate", database="other")
    assert app.history.search().runs == []  # its table was created too


def dropped_tables():
    from django.core.management import call_command
    from django.db import connection
    from django.db.migrations.recorder import MigrationRecorder

    MigrationRecorder(connection).record_applied("celeriac", "0001_initial")
    call_command("migrate")
    note.delay("sent")
    assert query("SELECT task FROM celeriac_message") == ["note"]


def first_unique_call():
    from django.core.management import call_command
    from django.db import transaction

    call_command("migrate")
    with transaction.atomic():
        once.delay("uncommitted")
        app._celeriac.state_store.close()  # as in another process
        app.operations.queues.pause_task("note")
    assert app.operations.queues.paused_tasks() == ["note"]


if __name__ == "__main__":
    import django

    django.setup()
    globals()[sys.argv[1]]()

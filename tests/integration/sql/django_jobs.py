"""A Django project in one module, on ``django://``. Run as a program, it checks one scenario against a worker."""

import json
import os
import sys

from celeriac import Celeriac, chord

SECRET_KEY = "test"
INSTALLED_APPS = ["celeriac.contrib.django"]
DATABASES = {"default": {"CONN_MAX_AGE": 600, **json.loads(os.environ["SITE_DATABASE"])}}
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


@app.task(name="is_connected")
def is_connected():
    from django.db import connection

    was_connected = connection.connection is not None
    query("SELECT 1")
    return was_connected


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


def in_a_test_case():
    from django.test import TestCase
    from django.test.utils import setup_databases, setup_test_environment, teardown_databases

    class Sending(TestCase):
        def runTest(self):  # noqa: N802 - unittest's name
            assert note.delay("a").state == "PENDING"
            assert query("SELECT task FROM celeriac_message") == ["note"]

    setup_test_environment()
    databases = setup_databases(0, interactive=False)
    Sending.setUpClass()
    Sending().debug()
    Sending.doClassCleanups()
    Sending.tearDownClass()
    assert query("SELECT task FROM celeriac_message") == []
    teardown_databases(databases, 0)


def migrate():
    from django.core.management import call_command

    from celeriac.exceptions import ImproperlyConfigured

    try:
        note.delay("too early")
    except ImproperlyConfigured as exc:
        print(exc)
    call_command("migrate")
    assert app.history.search().runs == []  # its table was created too


if __name__ == "__main__":
    import django

    django.setup()
    globals()[sys.argv[1]]()

"""The ``encrypted`` serializer with real workers: no planted secret can be read anywhere, and keys can be rotated."""

from __future__ import annotations

import base64
import json
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager

import httpx
import pytest
from aiosmtpd.controller import Controller
from cryptography.fernet import Fernet

from celeriac import chain, chord, group
from celeriac.console import console_app
from celeriac.exceptions import DecodeError
from celeriac.operations import FailureFilter
from support.apps.secret_jobs import make_app
from support.console import runs_of, serving
from support.paths import APPS
from support.processes import run_python
from support.servers.ports import free_port
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow

SECRET = "4242-planted-9797"
SCHEDULED = "5151-scheduled-8686"
"""An argument of a periodic task, which is visible only in the state store."""
OLD, NEW = Fernet.generate_key().decode(), Fernet.generate_key().decode()
ON = {"task_serializer": "encrypted", "result_serializer": "encrypted", "accept_content": ["encrypted"]}
ACCEPTING = {"accept_content": ["json", "encrypted"]}
"""The settings of a worker in a fleet that is being switched over, or that encrypts only some calls."""


@contextmanager
def working(folder, settings, *options):
    shutil.copy(APPS / "secret_jobs.py", folder)
    environment = {"SECRET_SETTINGS": json.dumps(settings), "PERIODIC_VALUE": SECRET}
    worker = Worker(folder, "-c", "2", *options, app="secret_jobs", environment=environment)
    try:
        yield worker.ready()
    finally:
        worker.kill_all()


def command(folder, settings, *words):
    environment = {**os.environ, "SECRET_SETTINGS": json.dumps(settings)}
    program = ["-m", "celeriac", "-A", "secret_jobs", *words]
    done = run_python(program, cwd=folder, env=environment, timeout_s=WAIT_S)
    assert (done.returncode in {0, 1}, bool(done.stdout)) == (True, True), done
    return (done.stdout + done.stderr).encode()


def readable(data, secret=SECRET):
    """Return the surroundings of a secret in data, also within base64 and hex."""
    data = data if isinstance(data, bytes) else str(data).encode()
    texts = [data]
    for run in re.findall(rb"[A-Za-z0-9+/]{24,}", data):
        texts += (base64.b64decode((part := run[at:])[: len(part) // 4 * 4]) for at in range(4))
    positions = (
        (text, text.find(form)) for text in texts for form in (secret.encode(), secret.encode().hex().encode())
    )
    return [text[max(0, at - 150) : at + 50] for text, at in positions if at >= 0]


class Inbox(list):
    async def handle_DATA(self, _server, _session, envelope):  # noqa: N802 - aiosmtpd's name
        self.append(envelope.content.replace(b"=\r\n", b""))
        return "250 OK"


def dump_redis(url):
    import redis

    with redis.Redis.from_url(url) as client:
        readers = {
            b"string": client.get,
            b"hash": client.hgetall,
            b"set": client.smembers,
            b"list": lambda key: client.lrange(key, 0, -1),
            b"zset": lambda key: client.zrange(key, 0, -1),
            b"stream": client.xrange,
            b"none": bytes,
        }
        return repr([(key, readers[client.type(key)](key)) for key in client.scan_iter()])


def dump_postgres(url):
    import psycopg

    with psycopg.connect(re.sub(r"^[^:]*", "postgresql", url)) as connection:
        tables = connection.execute("SELECT relid::regclass::text FROM pg_stat_user_tables").fetchall()
        return repr([connection.execute(f"SELECT t::text FROM {name} t").fetchall() for (name,) in tables])


def send_everything(app):
    """Send the secret on every path. Return pairs of a result and its value, or the name of its exception."""
    task, large = app.tasks, SECRET * 500
    echo, fail = task["echo"], task["fail"]
    resumed = task["resumed"].delay(SECRET)
    resumed.notify("event", SECRET)
    return [
        (echo.delay(SECRET, named={SECRET: 1}), [SECRET, {SECRET: 1}]),
        (echo.apply_async((SECRET,), compression="gzip", argsrepr=SECRET), SECRET),
        (echo.delay(large), large),
        (task["echo_async"].delay(SECRET), SECRET),
        (task["bad_hook"].delay(SECRET), SECRET),
        (task["limited"].delay(SECRET), SECRET),
        (task["replaced"].delay(SECRET), [SECRET, SECRET]),
        (chain(echo.s(SECRET), *(echo.si(SECRET) for _ in range(5))).delay(), SECRET),
        (chord([echo.s(SECRET), group(echo.s(large))], echo.s() | echo.si(SECRET)).delay(), SECRET),
        (fail.apply_async((SECRET,), link_error=[task["bad_errback"].s(), echo.si(SECRET)]), "ValueError"),
        (fail.delay(large), "ValueError"),
        (task["fail_async"].delay(SECRET), "ValueError"),
        (task["expected"].delay(SECRET), "KeyError"),
        (task["retry"].delay(SECRET, exc=True), "OSError"),
        (task["retry"].delay(SECRET, exc=False), "MaxRetriesExceededError"),
        (task["reject"].delay(SECRET), "Reject"),
        (task["crash"].delay(SECRET), "WorkerLostError"),
        (task["overrun"].delay(SECRET), "TimeLimitExceeded"),
        (chain(echo.s(SECRET), fail.s(), echo.s(SECRET), echo.s(SECRET)).delay(), "ValueError"),
        (chord([echo.s(SECRET), fail.s(SECRET)], echo.s(SECRET)).delay(), "ChordError"),
        (resumed, [SECRET] * 3),
        (task["passes_on"].delay(SECRET), "ValueError"),
        (task["undone"].delay(SECRET, "value"), SECRET),
        (task["undone"].delay(SECRET, "error"), "ValueError"),
        (task["undone"].delay(SECRET, "reason"), "TaskRevokedError"),
        (task["undone"].delay(SECRET, "reason", undo="expected"), "KeyError"),
        (task["batched"].delay(SECRET), SECRET),
        (task["batched"].delay(f"{SECRET}!"), "ValueError"),
        *((task[name].delay(SECRET), SECRET) for name in ("fair", "ordered", "debounced") if name in task),
    ]


@contextmanager
def events_of(app):
    events = []
    receiver = app.events.Receiver(None, handlers={"*": events.append})
    thread = threading.Thread(target=receiver.capture, daemon=True)
    thread.start()
    try:
        eventually(lambda: events, WAIT_S)
        yield events
    finally:
        receiver.should_stop = True
        thread.join(WAIT_S)


def pages_of(app, ids):
    tabs = [f"tasks?tab={tab}" for tab in ("failed", "parked", "runs")]
    paths = [*tabs, "failures", "workers", "workflows", "schedules", "tasks?tab=waiting&queue=idle"]
    with serving(console_app(app)) as client:
        pages = {path: client.get(f"/api/{path}") for path in [*paths, *(f"task?id={each}" for each in ids)]}
        missing = {paths[-1]} if app.conf.broker_url.startswith("amqp") else set()
        assert {path for path, page in pages.items() if page.status_code != 200} == missing
        pages |= {f"workflow {each}": client.get(f"/api/workflow?id={each}") for each in ids}
    return {path: page.text for path, page in pages.items()}


@pytest.mark.proof_variants("redis")
@pytest.mark.parametrize(
    ("store", "of_worker"),
    [
        ("sqlite", ON),
        ("redis", ACCEPTING),
        pytest.param("sqlite", {**ACCEPTING, "worker_start": "exec"}, marks=pytest.mark.proof),
        pytest.param("redis", ON, marks=pytest.mark.proof),
        pytest.param("postgres", ON, marks=pytest.mark.proof),
        pytest.param("rabbit", ON, marks=pytest.mark.proof),
    ],
)
def test_no_planted_secret_can_be_read_anywhere(store, of_worker, tmp_path, request):
    file = f"sqlite:///{tmp_path}/q.db"
    url = file if store == "sqlite" else request.getfixturevalue(f"{store}_url")
    dump = {"redis": dump_redis, "postgres": dump_postgres}.get(store, str)  # files are read below
    inbox, port, go = Inbox(), free_port(), tmp_path / "go"
    smtp = Controller(inbox, hostname="127.0.0.1", port=free_port())
    shared = {
        "broker": url,
        "backend": file if store == "rabbit" else url,
        "encryption_keys": [NEW],
        "result_extended": True,
        "task_track_started": True,
        "task_send_sent_event": True,
        "task_crash_limit": 1,
        "task_blob_store": str(tmp_path / "blobs"),
        "task_blob_bytes_min": 5000,
        "worker_log_json": True,
        "error_mail_to": ["ops@example.com"],
        "error_mail_server": f"smtp://127.0.0.1:{smtp.port}?tls=off",
    }
    (tmp_path / "blobs").mkdir()
    settings, options = (
        {**shared, **of_worker},
        ("-E", "-B", "--task-history", "--http-port", str(port), "-Q", "celery"),
    )
    with ExitStack() as stack:
        smtp.start()
        stack.callback(smtp.stop)
        worker = stack.enter_context(working(tmp_path, settings, *options))
        app = stack.enter_context(make_app(**{**shared, **ON, "accept_content": of_worker["accept_content"]}))
        events = stack.enter_context(events_of(app))
        if of_worker is ON:
            app.schedules.add("often", "periodic", 1)
            app.schedules.add("with arguments", "echo", 1, args=(SCHEDULED,))
        running = app.tasks["wait"].delay(SECRET, str(go))
        waiting = app.tasks["echo"].apply_async((SECRET,), queue="idle")
        suspended = app.tasks["suspended"].delay(SECRET)
        sent = send_everything(app)
        for result, expected in sent:
            value = result.get(WAIT_S, propagate=False)
            assert (type(value).__name__ if isinstance(value, Exception) else value) == expected
        failed = sent[9][0]
        assert (failed.result.args, failed.args, SECRET in failed.traceback) == ((SECRET,), [SECRET], True)
        assert app.tasks["limited"].delay(SECRET).id == sent[5][0].id
        eventually(lambda: running.state == "PROGRESS" and running.info["message"] == SECRET)
        eventually(lambda: len(inbox) >= 5 and runs_of(app, failed.id) and runs_of(app, suspended.id))
        if of_worker is ON:
            periodic = eventually(
                lambda: [run for run in app.history.search(limit=500).runs if run.name == "periodic"], WAIT_S
            )
            assert app.AsyncResult(periodic[0].id).get(WAIT_S) == SECRET

        inspect = app.control.inspect(timeout=WAIT_S, limit=1)
        found = pages_of(app, [waiting.id, running.id, suspended.id, *(result.id for result, _ in sent)])
        found |= {"replies": [inspect.active(), inspect.query_task(running.id), inspect.conf()]}
        found |= {"metrics": httpx.get(f"http://127.0.0.1:{port}/metrics", trust_env=False).text}
        commands = (("failures",), ("task", failed.id), ("history",), ("report",), ("doctor",))
        for words in commands if of_worker is ON else ():
            found[words[0] + " command"] = command(tmp_path, settings, *words)
        found["store during the run"] = dump(url)
        go.touch()
        runs_of(app, running.id)
        found |= {"history": app.history.search(limit=500), "events": events, "mail": inbox}
        found |= {
            path.name: path.read_bytes()
            for path in (*tmp_path.glob("q.db*"), *tmp_path.glob("blobs/**/*"))
            if path.is_file()
        }
        found["store"] = dump(url)
        if store == "rabbit":
            broker = app._celeriac.producer.broker()
            found["store"] = [
                broker.admin.peek("idle", 9, None),
                broker.admin.dead(None, 99),
                broker.failures.page(limit=99).letters,
            ]
            assert all(found["store"])

        assert {name: seen for name, data in found.items() if (seen := readable(data, SECRET[::-1]))} == {}
        found["log"] = worker.output()
        for secret in (SECRET, NEW, SCHEDULED):
            assert {name: seen for name, data in found.items() if (seen := readable(data, secret))} == {}
        stores = [data for name, data in found.items() if name.startswith(("store", "q.db"))]
        has_entry_name = any(readable(data, "with arguments") for data in stores)
        assert has_entry_name == (of_worker is ON)  # so the dumps are complete enough to find something
        for name in ("log", "mail", "events", "history", f"task?id={failed.id}"):  # enough is left to find the fault
            assert all(part in str(found[name]) for part in ("ValueError", "<encrypted>")), name
        assert "raise ValueError(value) from error" in found["log"]
        assert running.id in str(found["replies"])
        counts = [len(app.operations.failures.list(FailureFilter(search=each)).tasks) for each in ("OSError", SECRET)]
        assert counts == [1, 0]
        if store == "sqlite" and of_worker is ON:
            assert readable(command(tmp_path, settings, "result", running.id))  # it is `get()`


@pytest.mark.one_store
@pytest.mark.parametrize("store", ["sqlite", "redis"])
def test_the_undos_of_an_encrypted_call_show_no_secret_in_an_app_that_encrypts_nothing_else(store, tmp_path, request):
    url = f"sqlite:///{tmp_path}/q.db" if store == "sqlite" else request.getfixturevalue("redis_url")
    settings = {"broker": url, "backend": url, "encryption_keys": [NEW], "result_extended": True, **ACCEPTING}

    def dump():
        return dump_redis(url) if store == "redis" else b"".join(path.read_bytes() for path in tmp_path.glob("q.db*"))

    with working(tmp_path, settings, "-E", "--task-history") as worker, make_app(**settings) as app:
        with events_of(app) as events:
            send = app.tasks["undone"].s(SECRET, queue="undos").set(serializer="encrypted").delay
            results = {ending: send(ending=ending) for ending in ("value", "error", "reason", "revoked")}
            ids = [result.id for result in results.values()]
            eventually(lambda: app.operations.tasks.describe(results["revoked"].id).state == "SUSPENDED", WAIT_S)
            results["revoked"].revoke()

            # Each journal now has how its body has ended, and each undo is waiting in its queue.
            eventually(lambda: len(app.operations.queues.peek("undos")) == len(results), WAIT_S)
            found = {"store before": dump(), "pages before": pages_of(app, ids)}

            app.control.add_consumer("undos")
            outcomes = {ending: result.get(WAIT_S, propagate=False) for ending, result in results.items()}
            eventually(lambda: app.history.runs(ids[2])[-1].state == "REVOKED", WAIT_S)
            found |= {"store": dump(), "pages": pages_of(app, ids), "history": app.history.search(limit=500)}
        found |= {"events": events, "log": worker.output()}

    assert (outcomes["value"], outcomes["reason"].args) == (SECRET, (SECRET,))
    assert (type(outcomes["error"]), SECRET in str(outcomes["error"])) == (ValueError, True)
    assert {name: seen for name, data in found.items() if (seen := readable(data))} == {}
    assert readable(found["store before"], "undos")  # so the dump is complete enough to find something


def test_keys_rotate_with_tasks_in_flight_and_a_task_with_an_unknown_key_is_retried_within_its_chord(tmp_path):
    base = {"broker": f"sqlite:///{tmp_path}/q.db", **ON}
    with make_app(**base, encryption_keys=[OLD]) as old, make_app(**base, encryption_keys=[NEW, OLD]) as new:
        delayed = old.tasks["echo"].apply_async(("delayed",), countdown=3600)
        half = chord([old.tasks["echo"].s(1), old.tasks["echo"].s(2).set(queue="later")], old.tasks["echo"].s()).delay()
        early = chord([new.tasks["echo"].s(3), new.tasks["echo"].s(4)], new.tasks["echo"].s()).delay()
        with working(tmp_path, {**base, "encryption_keys": [OLD]}, "-Q", "celery"):
            assert half.parent.results[0].get(WAIT_S) == 1
            for part in early.parent.results:
                with pytest.raises(DecodeError, match="no key in encryption_keys"):
                    part.get(WAIT_S)
        letters = new._celeriac.producer.broker().admin.dead(None, 9)
        assert [(letter.crashes, "encryption_keys" in letter.reason) for letter in letters] == [(0, True)] * 2
        settings = {**base, "encryption_keys": [NEW, OLD]}
        with working(tmp_path, settings, "-Q", "celery,later", "-P", "threads"):
            command(tmp_path, settings, "retry", *(part.id for part in early.parent.results))
            command(tmp_path, settings, "queues", "run-now", "celery", delayed.id)
            values = [new.AsyncResult(result.id).get(WAIT_S) for result in (delayed, half, early)]
            assert values == ["delayed", [1, 2], [3, 4]]
        with pytest.raises(DecodeError, match="no key"):
            old.AsyncResult(half.id).get(WAIT_S)


def test_commands_find_the_task_modules_in_the_working_directory(tmp_path):
    settings = {"broker": "sqlite:///q.db", "include": ["jobs"], "encryption_keys": [NEW], **ON}
    (tmp_path / "project.py").write_text(f"import celeriac; app = celeriac.Celeriac('project', **{settings!r})")
    (tmp_path / "jobs.py").write_text("from project import app; app.task(name='echo')(lambda: None)")
    program = [sys.executable, "-I", "-m", "celeriac", "-A", "project"]  # as the script, without this directory
    for words in (("call", "echo"), ("queues", "peek", "celery")):
        done = subprocess.run([*program, *words], cwd=tmp_path, capture_output=True, timeout=WAIT_S, check=True)
    assert b"<encrypted>" in done.stdout

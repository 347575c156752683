"""A Django app in which every hook and receiver writes a row. As a program, it runs tasks without a worker."""

from __future__ import annotations

import asyncio
import json
import os
import sys
import threading
import time
from contextvars import ContextVar
from pathlib import Path
from urllib.parse import urlsplit

import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from django.utils import timezone

from celeriac import Celeriac, Task, current_task, signals

url = urlsplit(os.environ["HOOKS_DATABASE"])
database = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": url.path[1:],
    "USER": url.username,
    "PASSWORD": url.password,
    "HOST": url.hostname,
    "PORT": url.port,
    "CONN_MAX_AGE": int(os.environ.get("HOOKS_CONN_MAX_AGE", "600")),
}
settings.configure(DATABASES={"default": database}, TIME_ZONE="UTC")
django.setup()

app = Celeriac("hook_jobs", task_unknown="fail")
span = ContextVar("span")
HOOKS = ("before_start", "on_success", "on_failure", "on_retry", "after_return")
RUN_SIGNALS = ("task_prerun", "task_success", "task_failure", "task_retry", "task_internal_error", "task_postrun")


def insert(task_id, name, handled=None):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO calls (task_id, name, handled) VALUES (%s, %s, %s)", [task_id, name, handled])


def trace(name):
    """Do what a tracer does, and return the row of this call."""
    request = current_task.request
    if name == "task_prerun":
        assert span.get(None) is None
        request.token = span.set(request.id)
    elif name == "before_start":
        timezone.activate("Asia/Tokyo")
    elif name == "task_postrun":
        span.reset(request.token)
        assert timezone.get_current_timezone_name() == "Asia/Tokyo"
        timezone.deactivate()
    return request.id, name, getattr(sys.exc_info()[0], "__name__", None)


def make_hook(name, kind):
    def plain(*_args, **_named):
        insert(*trace(name))

    async def awaited(*_args, **_named):
        await asyncio.sleep(0)
        await sync_to_async(insert)(*trace(name))

    is_plain = kind == "plain" or (kind == "mixed" and name in ("task_prerun", "on_success", "task_failure"))
    return plain if is_plain else awaited


class Unreadable(list):
    def __iter__(self):
        raise SystemExit(5)


class Replacing(Task):
    def on_replace(self, sig):
        insert(self.request.id, "on_replace")
        return super().on_replace(sig)


def function(self, ending):
    if ending == "fail":
        raise KeyError(ending)
    if ending == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if ending == "replace":
        return self.replace(hook_threads.si())
    if ending == "unprocessable":
        self.request.children = Unreadable([None])
    return [span.get(), timezone.get_current_timezone_name()]


async def coroutine(self, ending):
    return function(self, ending)


def published(signal, **_):
    if current_task:
        insert(current_task.request.id, signal.name)


for kind in ("plain", "async", "mixed"):
    base = type("Hooked", (Replacing,), {name: make_hook(name, kind) for name in HOOKS})
    tasks = [
        app.task(body, name=f"hook_jobs.{body.__name__}_{kind}", base=base, bind=True) for body in (function, coroutine)
    ]
    tasks.append(app.batch_task(size=1, wait=1, name=f"hook_jobs.batch_{kind}", base=base)(lambda items: items))
    for task in tasks:
        for name in RUN_SIGNALS:
            getattr(signals, name).connect(make_hook(name, kind), sender=task, weak=False)
        for signal in (signals.before_task_publish, signals.after_task_publish, signals.task_sent):
            signal.connect(published, sender=task.name)


def in_node(signal, **_):
    insert("node", f"plain {signal.name}")


async def in_node_awaited(signal, **_):
    await sync_to_async(insert)("node", f"async {signal.name}")


async def share_the_loop(**_):
    """Make the coroutines of all threads run on one further thread."""


if "HOOKS_SHARED_LOOP" in os.environ:
    signals.worker_process_init.connect(share_the_loop)
if __name__ != "__main__":
    for signal in (signals.task_received, signals.task_revoked, signals.task_unknown):
        signal.connect(in_node)
        signal.connect(in_node_awaited)


@app.task(name="hook_jobs.hook_threads")
async def hook_threads():
    return sum(thread.name.startswith("hooks") for thread in threading.enumerate())


class Audited(Task):
    def apply_async(self, args=None, kwargs=None, **options):
        insert("audited", args[0])
        return super().apply_async(args, kwargs, **options)


class AuditedDelay(Task):
    def delay(self, name):
        insert("audited", name)  # and it sends nothing


@app.task(base=AuditedDelay, name="hook_jobs.only_audited")
def only_audited(name): ...


@app.task(base=Audited, name="hook_jobs.audited")
async def audited(name):
    if name == "first":
        await only_audited.adelay("own delay")
        await only_audited.adelay_many([("own delay of many",)])
        await audited.adelay("task")
        await audited.s("signature").adelay()
        await (audited.si("chain") | audited.si("later step")).adelay()


def hold(task_id):
    Path(f"{task_id}.held").touch()
    while not Path(f"{task_id}.go").exists():
        time.sleep(0.01)


class Held(Task):
    def before_start(self, task_id, args, _kwargs):
        if args[0] == "before_start":
            hold(task_id)
        if args[0] == "transaction":
            transaction.atomic().__enter__()

    async def on_failure(self, error, task_id, *others):
        await super().on_failure(error, task_id, *others)
        await sync_to_async(insert)(task_id, threading.current_thread().name, type(error).__name__)


@app.task(base=Held, name="hook_jobs.held")
async def held(where):
    await asyncio.sleep(0 if where == "transaction" else 600)


@signals.task_prerun.connect(sender=held)
def hold_prerun(task_id, args, **_):
    if args[0] == "task_prerun":
        hold(task_id)


@app.task(name="hook_jobs.query_on_threads")
async def query_on_threads():
    await sync_to_async(insert)("threads", "shared")
    await asyncio.to_thread(insert, "threads", "default executor")


@app.task(name="hook_jobs.query_in_own_loop")
def query_in_own_loop():
    asyncio.run(sync_to_async(insert)("threads", "own loop"))


def run_here(mode, calls):
    """Run the calls, and print their values and the rows. Where hooks use this thread's connection, nothing is committed."""
    from django.test.utils import setup_test_environment

    from celeriac.testing import Sandbox

    setup_test_environment()

    def apply():
        return [app.tasks[name].apply([ending], task_id=task_id).result for name, ending, task_id in calls]

    async def apply_on_loop():
        return apply()

    with transaction.atomic(), connection.cursor() as cursor:
        if mode == "sandbox":
            with Sandbox(app):
                results = [app.send_task(name, [ending], task_id=task_id) for name, ending, task_id in calls]
                values = [result.get(propagate=False) for result in results]
        else:
            values = apply() if mode == "eager" else asyncio.run(apply_on_loop())
        cursor.execute("SELECT task_id, name, handled FROM calls ORDER BY id")
        sys.stdout.write(json.dumps([values, cursor.fetchall()], default=repr))
        transaction.set_rollback(True)


if __name__ == "__main__":
    run_here(sys.argv[1], json.loads(sys.argv[2]))

"""Two releases of an app. With RELEASE=new, its tasks have the further parameter `language`, and `welcome` exists."""

import functools
import json
import os
from pathlib import Path

from celeriac import Celeriac, Task, durable
from celeriac.contrib.depends import inject

app = Celeriac("release_jobs", task_track_started=True)
app.conf.task_unfit_wait_s = float(os.environ.get("UNFIT_WAIT_S", "3600"))
app.conf.task_unknown = os.environ.get("TASK_UNKNOWN", "park")
app.conf.update(json.loads(os.environ.get("SETTINGS", "{}")))
if app.conf.task_serializer == "auth":
    app.setup_security()


def note(file, line):
    with Path(file).open("a") as opened:
        opened.write(f"{line}\n")
    return line


if os.environ.get("RELEASE") == "new":

    def greet(user, language="en"):
        return note("runs", user)

    async def greet_later(user, language="en"):
        return note("runs", user)

    def greet_in_step(user, language="en"):
        return durable.step("greet", note, "runs", user)

    def greet_all(names):
        return list(map(greet, names))
else:

    def greet_all(users):
        return list(map(greet, users))

    def greet(user):
        return note("runs", user)

    async def greet_later(user):
        return note("runs", user)

    def greet_in_step(user):
        return durable.step("greet", note, "runs", user)


def decorated(function, *supplied):
    @functools.wraps(function)
    def call(*args, **kwargs):
        return function(*supplied, *args, **kwargs)

    return call


class Hooked(Task):
    def on_failure(self, exc, *_):
        note("hooks", f"failure {type(exc).__name__}")

    def on_retry(self, *_):
        note("hooks", "retry")


class Enclosing(Hooked):
    def __call__(self, *args, **kwargs):
        return super().__call__(*args, **kwargs)


class Awaiting(Hooked):
    async def __call__(self, *args, **kwargs):
        return await self.run(*args, **kwargs)


class Removing(Task):
    def before_start(self, task_id, args, kwargs):
        del kwargs["language"]


def define(name, function, base=Hooked, **options):
    app.task(name=f"release_jobs.{name}", base=base, **options)(function)


define("plain", greet)
if os.environ.get("RELEASE") == "new":
    define("welcome", greet)
define("coroutine", greet_later)
define("retrying", greet, autoretry_for=(Exception,))
define("decorated", decorated(greet))
define("injected", inject(greet))
define("enclosed", greet, Enclosing)
define("enclosed_coroutine", greet_later, Enclosing)
define("awaited", greet_later, Awaiting, autoretry_for=(Exception,))
define("validated", greet, pydantic=True)
define("once", greet, acks_late=False, keep_failures=False)
define("supplied", decorated(greet, "supplied"), typing=False)
define("removed", greet, Removing)
if not os.environ.get("CELERY_BROKER_URL", "").startswith("amqp"):
    define("durable", greet_in_step, durable=True)
    define("ordered", greet, ordered_by="user")
    define("debounced", greet, debounce=0.01, debounce_by="user")
    define("limited", greet, unique_for=60, max_concurrency=1)
if os.environ.get("CELERY_BROKER_URL", "").startswith("postgres"):
    define("atomic", greet, atomic=True)
app.batch_task(name="release_jobs.batch", size=2, wait=0.01)(greet_all)


@app.task
def recursive(user):
    return recursive.run(user, "surplus")


@app.task
def calling(user):
    return app.tasks["release_jobs.plain"].apply((user, 1, 2)).get(disable_sync_subtasks=False)


@app.task
def echo(value):
    return value

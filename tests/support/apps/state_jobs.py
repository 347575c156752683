"""The app of the tests of what surrounds a task's body: local state, `__call__`, the event loop and other threads."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from asgiref.sync import async_to_sync, sync_to_async

from celeriac import Celeriac, Task, current_task, signals
from celeriac.exceptions import SoftTimeLimitExceeded

app = Celeriac("state_jobs")

BOUND_S = 120.0
local = threading.local()
variable = contextvars.ContextVar("variable", default=None)
kept = {}


def note(name: str, text: object = "") -> None:
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


# Local state.


@app.task
def swap_user(user):
    """Return the user that each kind of local state holds, and store another."""
    stores = [vars(local)]
    if "gevent" in sys.modules:
        import gevent.local

        stores += [vars(kept.setdefault("local", gevent.local.local())), gevent.getcurrent().spawn_tree_locals]
    seen = {variable.get(), *(store.get("user") for store in stores)}
    variable.set(user)
    for store in stores:
        store["user"] = user
    sys.stdout.write(f"unfinished line of {user}")
    return list(seen)


def _look_from_first_context(task):
    """Return the request as seen by a thread that inherited the context of the task's first run."""
    context = kept.setdefault(task.name, contextvars.copy_context())
    with ThreadPoolExecutor(1) as helper:
        return helper.submit(context.run, lambda: [task.request.id, bool(current_task)]).result()


@app.task(bind=True)
def look(self):
    return _look_from_first_context(self)


@app.task(bind=True)
async def look_async(self):
    return _look_from_first_context(self)


# A base class's __call__.


@contextmanager
def as_tenant(name):
    token, local.tenant = variable.set(name), name
    try:
        yield
    except KeyError as error:
        raise LookupError("rolled back") from error
    finally:
        variable.reset(token)
        del local.tenant


def finish(coroutine):
    return asyncio.run(coroutine)


class WrapsRun(Task):
    def __call__(self, name):
        with as_tenant(name):
            return self.run(name)


class WrapsSuper(Task):
    def __call__(self, name):
        with as_tenant(name):
            result = super().__call__(name)
        return list(result)


class Awaits(Task):
    async def __call__(self, name):
        with as_tenant(name):
            return await super().__call__(name)


class AsyncioRun(Task):
    def __call__(self, name):
        with as_tenant(name):
            return asyncio.run(self.run(name))


class Helper(Task):
    def __call__(self, name):
        with as_tenant(name):
            return finish(super().__call__(name))


class OwnLoop(Task):
    def __call__(self, name):
        loop = asyncio.new_event_loop()
        try:
            with as_tenant(name):
                result = self.run(name)
                return loop.run_until_complete(result) if inspect.isawaitable(result) else result
        finally:
            loop.close()


class AsyncToSync(Task):
    def __call__(self, name):
        with as_tenant(name):
            return async_to_sync(self.run)(name)


class Bypasses(Task):
    def __call__(self, name):
        with as_tenant(name):
            return type(self).run(name)


class Drops(Task):
    """A wrapper that runs an event loop, but discards the task's coroutine."""

    def __call__(self, name):
        self.run(name)
        finish(asyncio.sleep(0))


class WrapsAwaits(Awaits):
    def __call__(self, name):
        with as_tenant(name):
            return super().__call__(name)


async def tenant(name):
    try:
        await asyncio.sleep(BOUND_S if name == "slow" else 0)
    except SoftTimeLimitExceeded:
        name = "soft limit"
    if name == "unknown":
        raise KeyError(name)
    return [name, variable.get(), getattr(local, "tenant", None)]


for _base in (WrapsRun, WrapsSuper, Awaits, AsyncioRun, Helper, OwnLoop, AsyncToSync, Bypasses, Drops, WrapsAwaits):
    app.task(tenant, base=_base, name=f"state_jobs.{_base.__name__}")


# The loop of start-up code.


def _keep_loop(**_):
    kept["loop"] = asyncio.get_event_loop()


def _set_loop(**_):
    kept["loop"] = asyncio.new_event_loop()
    asyncio.set_event_loop(kept["loop"])


async def _await_loop(**_):
    await asyncio.sleep(0)
    kept["loop"] = asyncio.get_running_loop()


async def _on_shutdown(**_):
    await asyncio.sleep(0)
    note("shutdown", asyncio.get_running_loop() is kept["loop"])


def _run_on_shutdown(**_):
    kept["loop"].run_until_complete(_on_shutdown())


if _receiver := os.environ.get("START_UP"):
    signals.worker_process_init.connect(globals()[f"_{_receiver}"])
    signals.worker_process_shutdown.connect(_run_on_shutdown if _receiver == "keep_loop" else _on_shutdown)


@app.task
async def is_on_loop_of_start_up(wait_s=0):
    try:
        await asyncio.sleep(wait_s)
    except SoftTimeLimitExceeded:
        return "soft limit"
    return asyncio.get_running_loop() is kept["loop"]


# Calls on other threads.


def _work(name, how):
    note(name, os.getpid())
    try:
        for _ in range(1 if how == "blocks" else int(BOUND_S * 100)):
            time.sleep(BOUND_S if how == "blocks" else 0.01)
    finally:
        note(name, "unwound")


@app.task
async def on_thread(name, through, how):
    try:
        await (asyncio.to_thread(_work, name, how) if through == "to_thread" else sync_to_async(_work)(name, how))
    except SoftTimeLimitExceeded:
        return "soft limit"
    return "not interrupted"


@app.task
def on_thread_of_own_loop(name):
    return asyncio.run(on_thread.run(name, "sync_to_async", "loops"))


@app.task
async def meet(is_second):
    """Wait for a second call, and note its arrival. The second call leaves time for that."""
    arrival = kept.setdefault("arrival", asyncio.Event())
    if is_second:
        arrival.set()
        await asyncio.sleep(0.1)
    else:
        await arrival.wait()
        note("met")


@app.task
def meet_on_kept_loop(is_second):
    if "wrapper's loop" not in kept:
        kept["wrapper's loop"] = asyncio.new_event_loop()
    kept["wrapper's loop"].run_until_complete(meet.run(is_second))


@app.task
async def pid():
    return await sync_to_async(os.getpid)()


@app.task(bind=True)
async def hold(self, name):
    note(name, os.getpid())
    while not await asyncio.to_thread(Path(f"{name}.go").exists):  # noqa: ASYNC110 - another process creates it
        await asyncio.sleep(0.02)
    return self.request.attempt


# The exception that is being handled.


def _note_handled(where, task_name):
    if task_name.startswith("state_jobs.fail"):
        note(task_name, f"{where} {type(sys.exc_info()[1]).__name__}")


class Reporting(Task):
    def on_failure(self, *_):
        _note_handled("on_failure", self.name)

    def on_retry(self, *_):
        _note_handled("on_retry", self.name)

    def after_return(self, *_):
        _note_handled("after_return", self.name)


@signals.task_failure.connect
@signals.task_retry.connect
@signals.task_postrun.connect
def _on_signal(signal, sender, **_):
    _note_handled(signal.name, sender.name)


@app.task
def errback(request, _error, _traceback):
    _note_handled("errback", request.task)


@app.task(base=Reporting, bind=True)
def fail(self):
    raise self.retry(exc=KeyError(), countdown=0, max_retries=1)


@app.task(base=Reporting, bind=True)
async def fail_async(self):
    raise self.retry(exc=KeyError(), countdown=0, max_retries=1)

"""Tasks that act on the process that runs them. Broker and result store come from the environment."""

import asyncio
import builtins
import contextlib
import contextvars
import ctypes
import decimal
import functools
import multiprocessing
import multiprocessing.util
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from celeriac import Celeriac, Task, current_task
from celeriac.result import allow_join_result

app = Celeriac("process_jobs")


def note(name, text="run"):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


@app.task
def add(x, y):
    return x + y


@app.task
async def add_async(x, y):
    await asyncio.sleep(0)
    return x + y


def _raise(kind):
    if kind == "SystemExit":
        sys.exit(0)
    raise getattr(builtins, kind, asyncio.CancelledError)


@app.task
def raises(name, kind):
    note(name)
    _raise(kind)


@app.task
async def raises_async(name, kind):
    note(name)
    await asyncio.sleep(0)
    _raise(kind)


@app.task
async def raises_in_subtask(name, kind):
    await asyncio.gather(raises_async.run(name, kind))


class RaisingHooks(Task):
    def on_success(self, value, task_id, args, kwargs):
        _raise(args[1])

    def on_failure(self, error, task_id, args, kwargs, einfo):
        _raise(args[1])

    def after_return(self, state, value, task_id, args, kwargs, einfo):
        _raise(args[1])


@app.task(base=RaisingHooks)
def hooks_raise(name, kind, fails):
    note(name)
    if fails:
        raise ValueError("from the body")
    return "done"


@app.task
def errback_raises(request, error, traceback):
    _raise(request.args[1])


class ExitsWhenShown(Exception):
    def __repr__(self):
        sys.exit(4)

    __str__ = __repr__


class Unprocessable(list):
    """A value for `request.children` that cannot be serialized."""

    def __iter__(self):
        sys.exit(5)


@app.task(bind=True)
def bad_outcome(self, name, how):
    note(name)
    if how == "repr":
        raise ValueError(ExitsWhenShown())
    self.request.children = Unprocessable([None])


@app.task(bind=True)
async def bad_outcome_async(self, name, how):
    return bad_outcome.run.__func__(self, name, how)


@app.task(bind=True)
def cannot_be_logged(self, name):
    note(name)
    self.throws = ["not a class"]
    raise ValueError("from the body")


@app.task
def exit_code_of_fork():
    pid = os.fork()
    if pid == 0:
        sys.exit(7)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@app.task
def exit_code_of_terminated_fork():
    pid = os.fork()
    if pid == 0:
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


application = contextvars.ContextVar("application", default=None)
_open_blocks = []


@app.task
def swap_variable(value):
    previous = application.get()
    application.set(value)
    return previous


@functools.cache
def set_up_once():
    decimal.setcontext(decimal.Context(prec=50))


@app.task
def use_lazy_setup():
    set_up_once()
    return decimal.getcontext().prec


@app.task(bind=True)
def upload(self):
    with ThreadPoolExecutor(1) as threads:
        threads.submit(self.progress, 1, 2).result()
    return self.AsyncResult(self.request.id).progress().percent


@app.task(bind=True)
def leave_blocks_open(self):
    self.push_request(id="pushed")
    for block in (app.batch(), allow_join_result()):
        block.__enter__()
        _open_blocks.append(block)


@app.task
def look_around():
    """Return what is left of `leave_blocks_open`, and the id of a task sent from here."""
    sent = add.delay(1, 2)
    try:
        sent.get(timeout=0.01)
    except RuntimeError as error:
        refusal = str(error)
    return current_task.name, leave_blocks_open.request.id, refusal, sent.id


@app.task
def hold_the_gil(name, then_sleep_s=0):
    """Stay in one C call that keeps the GIL, until the test writes to the FIFO `release`."""
    fifo = os.open("release", os.O_RDWR)
    note(name, f"{os.getpid()} {threading.current_thread().name}")
    ctypes.PyDLL(None).read(fifo, ctypes.create_string_buffer(1), 1)
    time.sleep(then_sleep_s)
    return "done"


@app.task
def wait_for_file(name):
    note(name)
    while not Path(f"{name}.go").exists():
        time.sleep(0.01)
    return "done"


@app.task
def identity():
    return os.getresuid(), os.getresgid(), os.getgroups()


def _start_program(name):
    """Start a program through a shell that leaves it behind, so that it is no descendant of this process."""
    subprocess.run(["sh", "-c", f"sleep 600 & echo $! > {name}"], check=True)


@app.task
def run_program(name):
    try:
        _start_program(name)
        while True:
            with contextlib.suppress(Exception):
                time.sleep(0.05)
    finally:
        note(f"{name}.unwound")


@app.task
def run_program_with_failing_cleanup(name):
    try:
        run_program(name)
    finally:
        raise OSError("the cleanup has failed")


@app.task
async def run_program_async(name):
    try:
        _start_program(name)
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(0)
        note(f"{name}.unwound")


@app.task
def leave_program(name):
    _start_program(name)


@app.task
def exit_codes_of_signalled_forks(signums):
    codes = []
    for signum in signums:
        process = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
        process.start()
        os.kill(process.pid, signum)
        process.join()
        codes.append(process.exitcode)
    return codes


class Connection:
    pid = os.getpid()

    def reopen(self):
        self.pid = os.getpid()


connection = Connection()
multiprocessing.util.register_after_fork(connection, Connection.reopen)


@app.task
def describe_process():
    process = multiprocessing.current_process()
    return process.index, process.name, connection.pid == os.getpid()


@app.task
def debugged(secret):
    from celeriac.contrib import rdb

    rdb.set_trace()
    doubled = secret * 2
    return doubled  # noqa: RET504 - a line to step to


if "LISTEN_AT_IMPORT" in os.environ:
    import socket

    listener = socket.socket(socket.AF_UNIX)
    listener.bind("health")  # fails in a second interpreter
    listener.listen()
    threading.Thread(target=listener.accept, daemon=True).start()

if "ADOPT_ORPHANS" in os.environ:
    ctypes.CDLL(None).prctl(36, 1, 0, 0, 0)  # PR_SET_CHILD_SUBREAPER

if "SEND_AT_IMPORT" in os.environ:
    hooks_raise.delay(os.environ["SEND_AT_IMPORT"], "ValueError", False)


_KEPT_POOLS = []


@app.task
def use_process_pools():
    """Keep two process pools for later tasks, and return the ids of their processes."""
    from concurrent.futures import ProcessPoolExecutor
    from multiprocessing import get_context

    executor = ProcessPoolExecutor(1, get_context("fork"))
    pool = get_context("fork").Pool(1)
    _KEPT_POOLS.extend([executor, pool])
    return executor.submit(os.getpid).result(), pool.apply(os.getpid)

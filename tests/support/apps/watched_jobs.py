"""Tasks that log and then wait in different ways, until a file is created."""

import asyncio
import ctypes
import logging
import os
import signal
import threading
import time
from pathlib import Path

from celeriac import Celeriac, signals
from celeriac.utils.log import get_task_logger

app = Celeriac("watched", worker_task_history=True, task_log_lines_max=int(os.environ.get("LINES_MAX", "50")))
logger = get_task_logger(__name__)


@signals.after_setup_task_logger.connect
def drop_passwords(logger, **_):
    for handler in logger.handlers:
        handler.addFilter(lambda record: "password" not in record.getMessage())


def announce(name):
    logger.debug("%s is below the level", name)
    logger.info("%s began", name)
    logger.warning("the password of %s", name)
    logging.getLogger("library").warning("%s <b id=planted>called</b> a library", name)
    print(name, "printed")


def is_released(name):
    return Path(f"{name}.go").exists()


def wait_for_release(name):
    while not is_released(name):
        time.sleep(0.02)


@app.task
def export(name):
    token = f"secret-of-{name}"
    announce(name)
    wait_for_release(name)
    return len(token)


@app.task(acks_late=False)
def export_once(name):
    return export(name)


async def fetch_page(name):
    while not is_released(name):  # noqa: ASYNC110 - another process releases it
        await asyncio.sleep(0.02)


@app.task
async def crawl(name):
    announce(name)
    await asyncio.gather(asyncio.wait_for(fetch_page(name), 600))


@app.task
async def crawl_on_thread(name):
    announce(name)
    await asyncio.to_thread(wait_for_release, name)


@app.batch_task(size=10, wait=0.01)
def export_many(names):
    wait_for_release(names[0])


@app.batch_task(size=10, wait=0.01)
async def crawl_many(names):
    await fetch_page(names[0])


def read_in_c(name, holds_gil):
    """Wait for a named pipe in a system call that any signal would end, and return what that call has returned."""
    libc = (ctypes.PyDLL if holds_gil else ctypes.CDLL)(None)
    descriptor = os.open(f"{name}.pipe", os.O_RDWR)
    print("entering C")
    return libc.poll((ctypes.c_int * 2)(descriptor, 1), 1, 600_000)


@app.task
def block(name, holds_gil):
    return read_in_c(name, holds_gil)


@app.task
async def block_loop(name, holds_gil):
    return read_in_c(name, holds_gil)


@app.task
def chatter(count, chars):
    for number in range(count):
        print(number + 1, "x" * chars)


@app.task
def say(text, end):
    print(text, end=end)


@app.task
def use_thread():
    thread = threading.Thread(target=logger.warning, args=("from a thread",))
    thread.start()
    thread.join()


@app.task(bind=True)
def end_badly(self, how):
    print("attempt", self.request.retries + 1)
    if how == "retry" and not self.request.retries:
        raise self.retry(countdown=0)
    if how == "die" and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if how == "hang":
        wait_for_release("never")

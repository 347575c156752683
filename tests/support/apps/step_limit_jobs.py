"""Tasks whose steps have time limits. Unless interrupted, their work outlasts every test timeout."""

import asyncio
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from celeriac import Celeriac
from celeriac._core.execution.step_limits import limit_step
from celeriac._core.model.runs.context import get_worker_run
from celeriac._core.model.runs.shield import shielded
from celeriac.exceptions import SoftTimeLimitExceeded

app = Celeriac("step_limit_jobs")

LONG_S = 120.0
SHORT_S = 0.1


def compute(seconds=LONG_S):
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        pass


def nap(seconds=LONG_S):
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        time.sleep(0.01)


def read():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.recv(1)


WORK = {"compute": compute, "nap": nap, "read": read, "sleep": lambda: time.sleep(LONG_S)}


def step(run, limit_s, work, *args):
    try:
        with limit_step(run, limit_s):
            work(*args)
    except SoftTimeLimitExceeded:
        return "limited"
    return "finished"


async def astep(limit_s, work, *args):
    try:
        with limit_step(get_worker_run(), limit_s):
            await work(*args)
    except SoftTimeLimitExceeded as error:
        return "limited" if type(error) is SoftTimeLimitExceeded else repr(type(error).__mro__)
    return "finished"


@app.task(name="one_step")
def one_step(work):
    run = get_worker_run()
    outcomes = [step(run, SHORT_S, WORK[work]), step(run, LONG_S, nap, SHORT_S)]
    nap(SHORT_S)
    return outcomes


@app.task(name="steps_in_threads")
def steps_in_threads():
    run = get_worker_run()
    with ThreadPoolExecutor(2) as executor:
        futures = [executor.submit(step, run, SHORT_S, nap), executor.submit(step, run, LONG_S, nap, 3 * SHORT_S)]
        return [future.result() for future in futures]


@app.task(name="steps_that_end_at_their_limit")
def steps_that_end_at_their_limit():
    run = get_worker_run()
    for number in range(150):
        step(run, 0.002, compute, number * 0.00004)
        compute(0.001)
    nap(SHORT_S)
    return "undisturbed"


@app.task(name="shielded_step")
def shielded_step():
    events = []

    @shielded
    def section():
        nap(3 * SHORT_S)
        events.append("section ended")

    def work():
        section()
        nap()

    events.append(step(get_worker_run(), 2 * SHORT_S, work))
    return events


@app.task(name="own_alarm")
def own_alarm():
    rung = threading.Event()
    earlier = signal.signal(signal.SIGALRM, lambda *_: rung.set())
    signal.setitimer(signal.ITIMER_REAL, 3 * SHORT_S)
    outcome = step(get_worker_run(), SHORT_S, nap)
    while not rung.is_set():
        time.sleep(0.01)
    signal.signal(signal.SIGALRM, earlier)
    return outcome


@app.task(name="outlasting_step", soft_time_limit=0.5)
def outlasting_step():
    events = [step(get_worker_run(), LONG_S, nap, 1.2)]
    with suppress(SoftTimeLimitExceeded):
        nap(SHORT_S)
        events.append("went on")
        nap()
    return events


@app.task(name="endless_step", time_limit=0.5)
def endless_step():
    return step(get_worker_run(), LONG_S, nap)


@app.task(name="concurrent_steps")
async def concurrent_steps():
    outcomes = await asyncio.gather(astep(SHORT_S, asyncio.sleep, LONG_S), astep(LONG_S, asyncio.sleep, 3 * SHORT_S))
    return [*outcomes, await astep(SHORT_S, asyncio.sleep, LONG_S), await astep(LONG_S, asyncio.sleep, SHORT_S)]


@app.task(name="blocking_coroutine")
async def blocking_coroutine():
    async def block():
        compute()

    return [await astep(SHORT_S, block), await astep(LONG_S, asyncio.sleep, 2 * SHORT_S)]


@app.task(name="step_on_a_thread")
async def step_on_a_thread():
    begun = threading.Event()
    ended = threading.Event()

    def work():
        try:
            begun.set()
            nap()
        finally:
            ended.set()

    outcome = await astep(3 * SHORT_S, asyncio.to_thread, work)
    return [outcome, not begun.is_set() or await asyncio.to_thread(ended.wait, LONG_S)]


@app.task(name="outlasting_coroutine", soft_time_limit=0.5)
async def outlasting_coroutine():
    events = [await astep(LONG_S, asyncio.sleep, 1.2)]
    with suppress(SoftTimeLimitExceeded):
        await asyncio.sleep(SHORT_S)
        events.append("went on")
        await asyncio.sleep(LONG_S)
    return events


@app.task(name="endless_coroutine", time_limit=0.5)
async def endless_coroutine():
    return await astep(LONG_S, asyncio.sleep, LONG_S)

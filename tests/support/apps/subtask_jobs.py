"""Coroutine tasks that create asyncio tasks, themselves or through libraries."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import suppress
from pathlib import Path

from celeriac import Celeriac, Task, detached, durable, group
from celeriac.exceptions import SoftTimeLimitExceeded

app = Celeriac("subtask_jobs")

_BOUND_S = 120.0
_background = {}
_clients = {}


def note(name, text):
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


async def mailing(name, started):
    try:
        started.release()
        await asyncio.sleep(_BOUND_S)
    finally:
        await asyncio.create_task(asyncio.sleep(0.01))
        note(name, "unwound")


async def nested(coroutine):
    await asyncio.wait([asyncio.create_task(coroutine)])


async def send_mailings(name, ending):
    """Start five mailings in different ways, and end as `ending` says."""
    started = asyncio.Semaphore(0)
    _background[name] = [
        asyncio.create_task(mailing(name, started)),
        asyncio.create_task(nested(mailing(name, started))),
        asyncio.shield(mailing(name, started)),
        asyncio.gather(mailing(name, started), return_exceptions=True),
    ]

    async def end():
        for _ in range(5):
            await started.acquire()
        note(name, "started")
        if ending == "raises":
            raise ValueError(name)
        if ending == "retries":
            raise campaign.retry(args=(name, "returns"), countdown=0)
        await asyncio.sleep(_BOUND_S)

    await next(iter(asyncio.as_completed([mailing(name, started), end()])))


@app.task
async def campaign(name, ending):
    try:
        if ending != "returns":
            await send_mailings(name, ending)
    except SoftTimeLimitExceeded:
        if ending != "catches":
            raise


@app.task
async def gathered(name):
    await asyncio.gather(mailing(name, asyncio.Semaphore()), asyncio.sleep(_BOUND_S))


@app.task
async def grouped():
    async with asyncio.TaskGroup(), asyncio.TaskGroup():
        await asyncio.sleep(_BOUND_S)


@app.task(bind=True, autoretry_for=(SoftTimeLimitExceeded,), retry_kwargs={"countdown": 0, "soft_time_limit": _BOUND_S})
async def grouped_with_retry(self):
    async with asyncio.TaskGroup():
        await asyncio.sleep(0 if self.request.retries else _BOUND_S)
    return "retried"


class Wrapped(Task):
    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


wrapped = app.task(name="subtask_jobs.wrapped", base=Wrapped)(send_mailings)


@app.batch_task(size=1, wait=0.01)
async def batched(names):
    await send_mailings(names[0], "raises")


@app.task(durable=True, bind=True)
async def stepping(self, name, ending):
    """End while one step runs, and at a time limit also one that hangs. The retry repeats the first unless it is recorded."""
    has_started = asyncio.Event()
    has_ended = asyncio.Event()

    async def charge():
        note(name, "charging")
        has_started.set()
        await has_ended.wait()
        await asyncio.sleep(0.05)

    async def branch():
        await durable.astep("charge", charge)
        await asyncio.sleep(_BOUND_S)

    if ending == "returns":
        has_ended.set()
        return await durable.astep("charge", charge)
    branches = [branch(), mailing(name, asyncio.Semaphore())]
    if ending == "waits":
        branches.append(durable.astep("hang", asyncio.sleep, _BOUND_S))
    _background[name] = [asyncio.create_task(each) for each in branches]
    with suppress(SoftTimeLimitExceeded):
        await has_started.wait()
        await asyncio.sleep(_BOUND_S if ending == "waits" else 0)
    has_ended.set()
    raise self.retry(args=(name, "returns"), countdown=0)


async def start(name):
    _background[name] = asyncio.create_task(asyncio.sleep(_BOUND_S))


async def preload():
    await start("preloaded")


async def stubborn():
    for _ in range(3):
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(_BOUND_S)


@app.task
async def succeeds():
    await start("after success")


@app.task(queue="elsewhere", preload=preload)  # so that its first run loads the preload
async def leaves():
    with detached():
        await start("detached")
        await asyncio.create_task(start("below detached"))
    await start("attached")
    _background["stubborn"] = asyncio.create_task(stubborn())
    await asyncio.sleep(0)
    raise ValueError


@app.task
async def with_token(role):
    if role == "fails":
        _background["token"] = [asyncio.Event(), asyncio.create_task(refresh_token())]
        note("token", "refreshing")
        await _background["token"][0].wait()
        raise ValueError
    has_neighbour, refresh = _background["token"]
    has_neighbour.set()
    return await asyncio.shield(refresh)


async def refresh_token():
    await _background["token"][0].wait()
    return await asyncio.create_task(asyncio.sleep(0.3, "token"))


@app.task
async def survivors():
    return sorted(name for name, task in _background.items() if isinstance(task, asyncio.Task) and not task.done())


@app.task
def forgets():
    survivors.adelay()  # forgotten
    survivors.s().adelay()  # forgotten
    group(survivors.s()).aapply_async()  # forgotten
    app.asend_task(survivors.name)  # forgotten
    app.AsyncResult("id").anotify("event")  # forgotten
    app.AsyncResult("id").arevoke()  # forgotten
    _result = survivors.aapply_async()  # forgotten
    return inspect.iscoroutinefunction(survivors.adelay)


@app.task
async def forgets_async():
    later = survivors.adelay()
    await asyncio.gather(survivors.adelay(), survivors.s().aapply_async())
    await later
    return forgets()


# Each of these opens a pool, and returns a function that occupies one of its connections for some seconds.


async def open_asyncpg(url):
    import asyncpg

    pool = await asyncpg.create_pool(url, min_size=1, max_size=2)
    return lambda seconds: pool.execute(f"select pg_sleep({seconds})")


async def open_psycopg(url):
    from psycopg_pool import AsyncConnectionPool

    pool = AsyncConnectionPool(url, min_size=1, max_size=2, open=False)
    await pool.open()

    async def use(seconds):
        async with pool.connection() as connection:
            await connection.execute(f"select pg_sleep({seconds})")
            await connection.close()  # so the pool's own asyncio tasks have to replace it

    return use


async def open_aiohttp(_url):
    import aiohttp

    session = aiohttp.ClientSession(await serve(), connector=aiohttp.TCPConnector(limit=2))

    async def use(seconds):
        async with session.get(f"/{seconds}") as response:
            await response.read()

    return use


async def open_httpx(_url):
    import httpx

    client = httpx.AsyncClient(
        base_url=await serve(), limits=httpx.Limits(max_connections=2), timeout=_BOUND_S, trust_env=False
    )
    return lambda seconds: client.get(f"/{seconds}")


async def serve():
    async def answer(reader, writer):
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            while request := await reader.readuntil(b"\r\n\r\n"):
                await asyncio.sleep(float(request.split()[1][1:]))
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")

    with detached():
        server = await asyncio.start_server(answer, "127.0.0.1")
    return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"


@app.task
async def opens(library, url):
    """Open a pool, and occupy all its connections until the task is stopped."""
    use = await globals()[f"open_{library}"](url)
    _clients[library] = use
    await asyncio.gather(use(0), use(0))
    requests = [asyncio.create_task(use(_BOUND_S)) for _ in range(2)]
    note(library, "opened")
    await asyncio.wait(requests)


@app.task
async def shares(library):
    note(library, "sharing")
    return len(await asyncio.gather(*(_clients[library](0) for _ in range(3))))

"""The ways to catch an exception. Each awaits `call()`, and then `handle(error)` if that has raised."""

import asyncio
import contextvars
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress


async def under_except(call, handle):
    try:
        await call()
    except BaseException as error:
        await handle(error)


async def under_finally(call, handle):
    with suppress(BaseException):
        try:
            await call()
        finally:
            if error := sys.exc_info()[1]:
                await handle(error)


async def in_gather(call, handle):
    (error,) = await asyncio.gather(call(), return_exceptions=True)
    if error:
        await handle(error)


async def in_task_group(call, handle):
    try:
        async with asyncio.TaskGroup() as branches:
            branches.create_task(call())
    except BaseException as errors:
        await handle(errors.exceptions[0])


async def on_thread(call, handle):
    with ThreadPoolExecutor(1) as pool:
        error = pool.submit(contextvars.copy_context().run, lambda: asyncio.run(call())).exception()
    if error:
        await handle(error)

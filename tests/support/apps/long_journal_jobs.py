"""Durable tasks whose journals are long enough for short waits to stay in their runs."""

import asyncio
import os
from pathlib import Path

from celeriac import Celeriac, durable

app = Celeriac("long_journal_jobs")
ENTRIES = 2500
"""Enough for a wait of up to a second to stay."""


@app.task
def note(file, text):
    with Path(file).open("a") as opened:
        opened.write(f"{text}\n")
    return text


def lengthen_journal(entries):
    for _ in range(entries):  # unlike steps, these entries share one write
        durable.done("first")


async def begin(file, entries):
    note(f"{file}.runs", os.getpid())
    await durable.acall("first", note.s("first", ""))
    lengthen_journal(entries)


def child(file, number):
    return note.s(file, number).set(queue="unread") if "unread" in file else note.s(file, number)


def plain_body(file, count, sleep_s=None, entries=ENTRIES):
    """Make `count` sleeps, or else calls. Return early if another task has written a file."""
    note(f"{file}.runs", os.getpid())
    durable.call("first", note.s("first", ""))
    lengthen_journal(entries)
    try:
        for number in range(count):
            if durable.step("poll", os.path.exists, f"{file}.stop"):
                return "stopped"
            if sleep_s is None:
                assert durable.call("wait", child(file, number)) == number
            else:
                durable.sleep("wait", sleep_s)
    except durable.Cancelled:
        durable.step("undo", note, file, "undo")
    return "done"


plain = app.task(plain_body, name="plain", durable=True)
limited = app.task(plain_body, name="limited", durable=True, max_concurrency=5)
controlled = app.task(plain_body, name="controlled", durable=True)


@app.task(name="coroutine", durable=True)
async def coroutine(file, count, sleep_s=None, entries=ENTRIES):
    await begin(file, entries)
    try:
        for number in range(count):
            if await durable.astep("poll", os.path.exists, f"{file}.stop"):
                return "stopped"
            if sleep_s is None:
                assert await durable.acall("wait", child(file, number)) == number
            else:
                await durable.asleep("wait", sleep_s)
    except durable.Cancelled:
        await durable.astep("undo", note, file, "undo")
    return "done"


@app.task(name="under_timeout", durable=True)
async def under_timeout(file, count, entries):
    await begin(file, entries)
    async with asyncio.timeout(60):
        for _ in range(count):
            await durable.acall("wait", child(file, ""))


@app.task(name="with_subtask", durable=True)
async def with_subtask(file, count, entries):
    await begin(file, entries)
    subtask = asyncio.create_task(asyncio.sleep(60))
    for _ in range(count):
        await durable.acall("wait", child(file, ""))
    subtask.cancel()

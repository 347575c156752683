"""A task whose retry reports which subtasks of its first run have ended."""

import asyncio
from pathlib import Path

from opentelemetry.instrumentation.asyncio import AsyncioInstrumentor

from celeriac import Celeriac

AsyncioInstrumentor().instrument()
app = Celeriac("shop", broker="sqlite:///celeriac.db", backend="sqlite:///celeriac.db")
subtasks = []


def note_end(name):
    Path(f"{name}.ended").touch()


def ended_subtasks():
    return sorted(path.stem for path in Path().glob("*.ended"))


async def charge(name):
    try:
        await asyncio.sleep(600)
    finally:
        note_end(name)


@app.task(bind=True)
async def order(self):
    if self.request.retries:
        return ended_subtasks()
    subtasks.extend(getattr(asyncio, name)(charge(name)) for name in ("create_task", "ensure_future", "gather"))
    await asyncio.sleep(0)
    raise self.retry(countdown=0)

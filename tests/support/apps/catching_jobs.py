"""A durable task that catches whatever its steps raise. It needs a copy of `support.catching` beside it."""

import asyncio

import catching

from celeriac import Celeriac, durable

app = Celeriac("catching_jobs")


@app.task(bind=True, durable=True)
async def agent(self, way):
    notes = []

    async def send():
        if not self.request.retries:
            raise self.retry(countdown=0)
        return "sent"

    async def use_tools():
        notes.append(await durable.astep("send", send))
        await durable.astep(durable.Step("hang", soft_time_limit=0.05), asyncio.sleep, 120)

    async def handle(error):
        notes.append(await durable.astep("handle", str, type(error).__name__))

    await getattr(catching, way)(use_tools, handle)
    return notes

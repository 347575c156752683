import socket
from contextlib import asynccontextmanager
from pathlib import Path

import uvicorn
from fastapi import FastAPI, Request
from tasks import Order, app, offline, total

from celeriac.contrib.fastapi import exception_handlers, lifespan


@asynccontextmanager
async def own_lifespan(web):
    yield {"currency": "EUR"}
    await total.aapply_async([Order(item="last", count=1)], task_id="at-shutdown")


web = FastAPI(lifespan=lifespan(app, own_lifespan), exception_handlers=exception_handlers())


@web.post("/total")
async def ask(order: Order, request: Request):
    return [await (await total.adelay(order)), request.state.currency]


@web.post("/slow")
async def slow(order: Order):
    result = await total.aapply_async([order], queue="unserved")
    return await result.aget(timeout=0.01)


@web.post("/offline")
async def send_offline():
    await offline.asend_task("any")


listener = socket.create_server(("127.0.0.1", 0))
Path("port").write_text(f"{listener.getsockname()[1]}\n")
uvicorn.Server(uvicorn.Config(web)).run([listener])

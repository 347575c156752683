"""Tasks with FastAPI's dependencies, as type checkers see them."""

from __future__ import annotations

from sqlite3 import Connection, connect

from fastapi import Depends
from typing_extensions import assert_type

from celeriac import AsyncResult, Celeriac, Task
from celeriac.contrib.depends import inject

app = Celeriac("typing")


def get_session() -> Connection:
    return connect(":memory:")


@app.task
@inject
def count(customer: str, session: Connection = Depends(get_session)) -> int:
    return session.total_changes


@app.task(bind=True)
@inject
async def fetch(self: Task[..., int], page: int, session: Connection = Depends(get_session)) -> int:
    return page


assert_type(count.delay("acme"), AsyncResult[int])
assert_type(fetch.delay(1), AsyncResult[int])
count.delay(1)  # E: [arg-type]
count.delay()  # E: [call-arg]
fetch.delay("one")  # E: [arg-type]

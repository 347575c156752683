"""Batch tasks, as type checkers see them: a call takes one item and gives one value."""

from __future__ import annotations

from typing_extensions import assert_type

from celeriac import AsyncResult, Celeriac, shared_batch_task

app = Celeriac("typing")


@app.batch_task(size=500, wait=0.2)
def store(events: list[str]) -> list[int | Exception]:
    return [len(event) for event in events]


@app.batch_task(size=500, wait=0.2, queue="bulk")
async def fetch(numbers: list[int]) -> list[bytes]:
    return [bytes(number) for number in numbers]


@shared_batch_task(size=10, wait=1)
def note(events: list[str]) -> None:
    pass


@shared_batch_task(size=10, wait=1)
async def note_later(events: list[str]) -> None:
    pass


assert_type(store.delay("home"), AsyncResult[int])
assert_type(store("home"), int)
assert_type(fetch.delay(1), AsyncResult[bytes])
assert_type(note.delay("home"), AsyncResult[None])
assert_type(note_later.delay("home"), AsyncResult[None])
store.delay(["home"])  # E: [arg-type]

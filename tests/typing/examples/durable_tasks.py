"""Durable calls keep the types of their functions and signatures."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from datetime import timedelta
from typing import Any

from typing_extensions import assert_type

from celeriac import Celeriac, durable, group

app = Celeriac("typing")
RETRIED = durable.Step("retried", autoretry_for=(ConnectionError,), max_retries=None, soft_time_limit=30)


@app.task
def label(parcel: int) -> str:
    return str(parcel)


def charge(order_id: int) -> float:
    return order_id


async def acharge(order_id: int) -> float:
    return order_id


def lines(after: int | None, name: str) -> Iterator[int]:
    yield after or len(name)


async def alines(after: int | None, name: str) -> AsyncIterator[int]:
    yield after or len(name)


@app.task(durable=True)
def blocking() -> None:
    assert_type(durable.step("a", charge, 1), float)
    assert_type(durable.wait_for("b", bytes, timeout=timedelta(days=1)), bytes)
    assert_type(durable.wait_for("c"), Any)
    assert_type(durable.call("d", label.s(1)), str)
    assert_type(durable.call("e", group(label.s(n) for n in range(2))), list[str])
    durable.loop("f", lines, "text")
    assert_type(durable.step(RETRIED, charge, 1), float)
    assert_type(durable.key(RETRIED), str)
    assert_type(durable.wait_for_any({"g": int, "h": str}, timeout=60), tuple[str, Any])
    assert_type(durable.call(RETRIED, label.s(1), timeout=timedelta(hours=1)), str)
    assert_type(durable.call("i", label.s(1), propagate=False), Any)
    with durable.undo("j", label.s(1)) as block:
        assert_type(block, None)


@app.task(durable=True)
def giving_up(parcel: int | None) -> str:
    """No return is missing, because a block swallows no error. After `cancel`, the parcel cannot be None."""
    if parcel is None:
        durable.cancel("no parcel")
    with durable.undo("a", label.s(parcel)):
        return durable.call("a", label.s(parcel))


@app.task(durable=True)
async def giving_up_on_a_loop(parcel: int | None) -> str:
    if parcel is None:
        await durable.acancel(ValueError("no parcel"))
    with durable.undo("a", label.s(parcel)):
        return await durable.acall("a", label.s(parcel))


@app.task(durable=True)
async def awaiting() -> None:
    assert_type(await durable.astep("a", acharge, 1), float)
    assert_type(await durable.await_for("b", bytes), bytes)
    assert_type(await durable.acall("d", label.s(1)), str)
    await durable.aloop("f", alines, "text")
    assert_type(await durable.astep(RETRIED, acharge, 1), float)
    assert_type(await durable.await_for_any({"g": int}), tuple[str, Any])
    assert_type(await durable.acall("i", label.s(1), propagate=False), Any)


assert_type(blocking.delay().notify("b", b"", key="click-1"), bool)
durable.Step("a", max_retries="5")  # E: [arg-type]
durable.step("a", charge, "text")  # E: [arg-type]
durable.undo("a", label)  # E: [arg-type]
durable.undo("a", charge)  # E: [arg-type]
caught = durable.Cancelled  # E: [attr-defined]
durable.cancel(404)  # E: [arg-type]

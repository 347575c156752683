"""The calls of a system's client, made from the ways in which its library sends.

A call is named by a verb and a task, as in "bulk order". It is a coroutine function if the library's function is one.

| Verb | Arguments | Effect |
|---|---|---|
| ``send``, ``asend``, ``trip`` | none | Call that function once. |
| ``bulk`` | a count | Send in lots of 1,000. It is missing if the library has no way to do so. |
| ``fill`` | a count | Send in bulk if the library can, and otherwise one by one. |
| ``paced`` | a count, the monotonic time of the first send, and the gap in seconds | Send one by one, in the usual way. |
"""

from __future__ import annotations

import asyncio
import inspect
import time

from bench.field.work import argument

_LOT = 1000


def make_calls(tasks, *, send=None, asend=None, bulk=None, trip=None, usual=None):
    """Return the calls of a client by their names.

    Args:
        tasks: The names of the app's tasks.
        send: ``send(task, x)`` sends one call.
        asend: Its awaited form.
        bulk: ``bulk(task, xs)`` sends a call for each item.
        trip: ``trip(task, x)`` sends one call and waits for its end.
        usual: The one of `send` and `asend` that the library's manual teaches, if that is not `asend`.
    """
    usual = usual or asend or send

    calls = {}
    for task in tasks:
        for verb, function in {"send": send, "asend": asend, "trip": trip}.items():
            if function:
                calls[f"{verb} {task}"] = _once(function, task)

        calls[f"paced {task}"] = calls[f"fill {task}"] = _one_by_one(usual, task)
        if bulk:
            calls[f"bulk {task}"] = calls[f"fill {task}"] = _in_lots(bulk, task)
    return calls


def _once(function, task):
    x = argument(task, 0)

    def call():
        function(task, x)

    async def acall():
        await function(task, x)

    return acall if inspect.iscoroutinefunction(function) else call


def _one_by_one(function, task):
    def call(count, first_at=0.0, gap_s=0.0):
        for number in range(count):
            if gap_s:
                time.sleep(max(0, first_at + number * gap_s - time.monotonic()))
            function(task, argument(task, number))

    async def acall(count, first_at=0.0, gap_s=0.0):
        for number in range(count):
            if gap_s:
                await asyncio.sleep(first_at + number * gap_s - time.monotonic())
            await function(task, argument(task, number))

    return acall if inspect.iscoroutinefunction(function) else call


def _in_lots(function, task):
    def lots(count):
        x = argument(task, 0)
        return ([x] * min(_LOT, count - start) for start in range(0, count, _LOT))

    def call(count):
        for lot in lots(count):
            function(task, lot)

    async def acall(count):
        for lot in lots(count):
            await function(task, lot)

    return acall if inspect.iscoroutinefunction(function) else call

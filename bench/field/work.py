"""The tasks that every system runs. They count themselves, and some write a number to the file of notes."""

from __future__ import annotations

import asyncio
import os
import time

from bench.ordinary.work import Counter

SLOTS = 100
"""How many coroutines each worker runs at once, which is Celeriac's default."""
WAIT_S = 0.05
LONG_S = 3
ORDER = {
    "id": "5f0c1a52-3c1e-4b7a-9d55-0e8a6f3b2c41",
    "placed_at": "2026-03-14T09:26:53.589793+00:00",
    "customer": {"id": 48213, "name": "Ada Lovelace", "email": "ada@example.com"},
    "currency": "EUR",
    "lines": [{"sku": f"SKU-{n:05}", "quantity": n % 3 + 1, "cents": 1999 + 100 * n} for n in range(12)],
}
"""Plain JSON, because not every library can send more."""

_counter = Counter(os.environ["BENCH_COUNTER"])
_notes_fd = os.open("notes", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)


def argument(task, number):
    """Return the argument for a call of a task."""
    if task.startswith("stamp"):
        return {**ORDER, "sent_at": time.monotonic()}
    return ORDER if task.startswith(("order", "def")) else number


def _note(number):
    os.write(_notes_fd, b"%f\n" % number)


def empty(x):
    _counter.add()


def order(x):
    _counter.add()
    return {"id": x["id"], "total": sum(line["cents"] * line["quantity"] for line in x["lines"])}


def stamp(x):
    """Note the seconds since the send."""
    _note(time.monotonic() - x["sent_at"])
    return order(x)


def long(x):
    """Run long enough to be killed, and note the number of the call at the end."""
    time.sleep(LONG_S)
    _note(x)


def nap_1ms(x):
    time.sleep(0.001)
    _counter.add()


def nap_10ms(x):
    time.sleep(0.01)
    _counter.add()


async def aempty(x):
    _counter.add()


async def aorder(x):
    return order(x)


async def astamp(x):
    return stamp(x)


async def along(x):
    await asyncio.sleep(LONG_S)
    _note(x)


async def wait(x):
    await asyncio.sleep(WAIT_S)
    _counter.add()


# Each of these maps the name of a task to its function, and to whether its result is stored.
FUNCTIONS = {
    "empty": (empty, False),
    "empty_result": (empty, True),
    "order": (order, False),
    "order_result": (order, True),
    "stamp": (stamp, False),
    "stamp_result": (stamp, True),
    "long": (long, False),
    "def": (order, True),
    "nap_1ms": (nap_1ms, True),
    "nap_10ms": (nap_10ms, True),
}
COROUTINES = {
    "empty": (aempty, False),
    "empty_result": (aempty, True),
    "order": (aorder, False),
    "order_result": (aorder, True),
    "stamp": (astamp, False),
    "stamp_result": (astamp, True),
    "long": (along, False),
    "wait": (wait, False),
}
COROUTINES_AND_ONE_FUNCTION = {**COROUTINES, "def": FUNCTIONS["def"]}
COROUTINES_WITHOUT_RESULTS = {name: function for name, (function, is_stored) in COROUTINES.items() if not is_stored}

"""The client process of one system. It reads ``[call, times, arguments]`` lines and answers with each call's seconds.

A system's module has `CALLS`, which are functions or coroutine functions. It may have a function `prepare`, and a coroutine
function `startup`.
"""

from __future__ import annotations

import asyncio
import importlib
import inspect
import json
import sys
import time


def repeat(call, times, arguments) -> list[float]:
    """Return the seconds of each call."""
    seconds = []
    for _ in range(times):
        began = time.perf_counter()
        call(*arguments)
        seconds.append(time.perf_counter() - began)
    return seconds


async def arepeat(call, times, arguments) -> list[float]:
    """Return the seconds of each awaited call."""
    seconds = []
    for _ in range(times):
        began = time.perf_counter()
        await call(*arguments)
        seconds.append(time.perf_counter() - began)
    return seconds


def main() -> None:
    """Serve requests until the input ends."""
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)

    system = importlib.import_module(sys.argv[1])
    if hasattr(system, "startup"):
        loop.run_until_complete(system.startup())
    if hasattr(system, "prepare"):
        system.prepare()
    print(json.dumps(list(system.CALLS)), flush=True)

    for line in sys.stdin:
        name, times, arguments = json.loads(line)
        call = system.CALLS[name]
        if inspect.iscoroutinefunction(call):
            seconds = loop.run_until_complete(arepeat(call, times, arguments))
        else:
            seconds = repeat(call, times, arguments)
        print(json.dumps(seconds), flush=True)


if __name__ == "__main__":
    main()

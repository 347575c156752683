"""The client process of one system. It reads ``[call, times, arguments]`` lines and answers with each call's seconds."""

from __future__ import annotations

import asyncio
import importlib
import json
import sys
import time


async def main() -> None:
    """Serve requests until the input ends."""
    system = importlib.import_module(sys.argv[1])
    is_async = hasattr(system, "startup")
    if is_async:
        await system.startup()
    elif hasattr(system, "prepare"):
        system.prepare()
    print(json.dumps(list(system.CALLS)), flush=True)
    for line in sys.stdin:
        name, times, arguments = json.loads(line)
        call, seconds = system.CALLS[name], []
        for _ in range(times):
            began = time.perf_counter()
            if is_async:
                await call(*arguments)
            else:
                call(*arguments)
            seconds.append(time.perf_counter() - began)
        print(json.dumps(seconds), flush=True)


if __name__ == "__main__":
    asyncio.run(main())

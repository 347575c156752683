#!/bin/sh
# nest-asyncio 1.6.0 replaces asyncio's tasks with those written in Python, which resume a coroutine from inside an
# `except` block. After a coroutine has handled the error of a future, sys.exc_info() therefore still shows that error,
# until the coroutine next waits. Code that asks whether a handler has ended gets the wrong answer. PyPy 7.3.19, which has
# only those tasks, did the same without the package.
# Seen on CPython 3.11: without it: None; with it: ValueError()
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q --no-compile nest-asyncio==1.6.0
cat >"$folder/program.py" <<'PROGRAM'
import asyncio
import sys

import nest_asyncio


async def fail():
    raise ValueError


async def error_after_the_handler():
    try:
        await asyncio.gather(fail())
    except ValueError:
        pass
    return sys.exc_info()[1]


without = asyncio.run(error_after_the_handler())
asyncio.set_event_loop(asyncio.new_event_loop())
nest_asyncio.apply()
patched = asyncio.run(error_after_the_handler())
print(f"without it: {without!r}; with it: {patched!r}")
assert without is None
assert isinstance(patched, ValueError)
PROGRAM
"$folder/venv/bin/python" "$folder/program.py"

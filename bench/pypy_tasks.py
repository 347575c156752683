"""The tasks of `bench.pypy`. As a program, it sends a number of one of them."""

import importlib
import os
import sys

from bench.stamp import here

library = importlib.import_module(os.environ["BENCH_LIBRARY"])
app = getattr(library, library.__name__.title())("pypy_tasks", broker=os.environ["BENCH_BROKER"])
stamp = here()
STEPS = 300_000


@app.task(name="empty")
def empty():
    stamp.mark()


@app.task(name="arithmetic")
def arithmetic():
    total = 0
    for number in range(STEPS):
        total = (total + number * number) % 1_000_003
    stamp.mark()
    return total


if __name__ == "__main__":
    for _ in range(int(sys.argv[2])):
        app.tasks[sys.argv[1]].delay()

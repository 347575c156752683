"""How the cost of what operators look at grows with the number of failures and of waiting tasks.

Usage: python -m bench.incidents [sqlite|redis|postgres]

Two stores are filled: one with 1,000 failures and 1,000 waiting tasks, and one with 100,000 and 1,000,000. Each listing
is timed on both in turns. "First" is the first call of a process, as a command makes it, and "repeated" is what a page of
the console costs when it refreshes. Then all failures are retried and a tenth of the waiting tasks is moved.
"""

from __future__ import annotations

import contextlib
import statistics
import sys
import tempfile
import time
from pathlib import Path

from bench.stores import empty_store
from celeriac import Celeriac
from celeriac.operations import FailureFilter, Operations, WaitingFilter, WorkflowFilter
from support.deploy import seed_failures

SIZES = ((1000, 1000), (100_000, 1_000_000))
ROUNDS = 5
QUEUE = "exports"
FLOOD = WaitingFilter(search="tenant=t3")
LISTINGS = {
    "failure groups": lambda operations, _: operations.failures.groups(),
    "failures": lambda operations, _: operations.failures.list(),
    "failures of one error": lambda operations, _: operations.failures.list(FailureFilter(error="OSError")),
    "search in failures": lambda operations, _: operations.failures.list(FailureFilter(search="nothing")),
    "one failure": lambda operations, _: operations.failures.find("order-500"),
    "dead letters": lambda operations, _: operations.failures.list(FailureFilter(dead=True, parked=True)),
    "queue depths": lambda operations, _: operations.queues.list(),
    "waiting tasks": lambda operations, _: operations.queues.search(QUEUE),
    "search in a queue": lambda operations, _: operations.queues.search(QUEUE, WaitingFilter(search="nothing")),
    "count by an argument": lambda operations, _: operations.queues.count(QUEUE, by="tenant"),
    "workflows": lambda operations, _: operations.workflows.list(),
    "search in workflows": lambda operations, _: operations.workflows.list(WorkflowFilter(search="nothing")),
    "why, for the last task": lambda operations, last_id: operations.tasks.why(last_id),
}


def fill(app, failures, waiting):
    """Store the failures in two groups and the tasks for ten tenants. Return the id of the last task."""
    seed_failures(app, range(failures - 100))
    seed_failures(app, range(failures - 100, failures), exception="OSError")
    for start in range(0, waiting, 1000):
        with app.batch():
            for order in range(start, start + 1000):
                last = app.send_task("shop.export", (order,), {"tenant": f"t{order % 10}"}, queue=QUEUE)
    return last.id


def seconds(call, *arguments):
    began = time.perf_counter()
    call(*arguments)
    return time.perf_counter() - began


def first_and_repeated(listing, app, last_id):
    with contextlib.closing(Operations(app, app._celeriac.make_broker)) as operations:
        operations.queues.check_name(QUEUE)  # connects
        return [seconds(listing, operations, last_id) for _ in range(2)]


def report_listings(stores):
    for name, listing in LISTINGS.items():
        rounds = [[first_and_repeated(listing, *store) for store in stores] for _ in range(ROUNDS)]
        cells = []
        for index, label in enumerate(("first", "repeated")):
            small, large = (statistics.median(each[side][index] for each in rounds) for side in (0, 1))
            cells.append(f"{label} {small * 1000:7.1f} -> {large * 1000:7.1f} ms {large / small:6.1f}x")
        print(f"{name:24}", *cells, sep="   ", flush=True)


def report_action(name, action):
    count, steps_s, cursor = 0, [], action.start()
    while cursor is not None:
        began = time.perf_counter()
        step = action.run_page(cursor)
        steps_s.append(time.perf_counter() - began)
        count, cursor = count + step.count, step.cursor
    each_us = sum(steps_s) / count * 1e6
    print(f"{name} {count:,}: {each_us:.0f} µs each, the longest step {max(steps_s) * 1000:.0f} ms", flush=True)


def main(kind="sqlite"):
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        stores = []
        for sizes in SIZES:
            url, _ = stack.enter_context(empty_store(kind, Path(folder)))
            app = stack.enter_context(Celeriac(broker=url))
            stores.append((app, fill(app, *sizes)))
        report_listings(stores)
        for app, _ in stores:
            report_action("retry", app.operations.failures.retrying(FailureFilter()))
            report_action("move", app.operations.queues.moving(QUEUE, FLOOD, to="slow"))


if __name__ == "__main__":
    main(*sys.argv[1:])

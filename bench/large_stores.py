"""The cost of operations and of idle processes beside a million tasks, and beside a thousand.

It counts SQLite's steps, Redis's commands or PostgreSQL's pages. An operation is measured with no count at hand, as a
command runs it, and then again, as in a console. The cost of a process is for one second, and covers its periodic jobs.

With --pages, it times the first page of each list instead, beside 100,000 waiting workflows, 10,000 failed ones and a
million waiting tasks, while a worker answers. Each page should take under a second. It is read as a command does, with
no count at hand, and then again, as in a console. The best of three rounds is shown. On a busy machine, judge by the CPU
times and the requests, which are those of the first reading.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple, get_args

import redis

from bench import large_store_tasks
from bench.copies import Copier
from bench.large_store_tasks import QUEUE
from bench.processes import tree_cpu_s
from celeriac._core.model.ids import new_id
from celeriac._core.runtime.batches import batched
from celeriac.console.cluster import Cluster
from celeriac.console.metrics import ClusterMetrics
from celeriac.operations import FailureFilter, Operations, WorkflowFilter
from celeriac.operations.tasks.listing import Tab, TaskFilter
from support.apps.counted_jobs import make_app
from support.large_stores import STORES, WEEK_S
from support.paths import APPS, ROOT
from support.servers.ports import free_port
from support.servers.sql import sql
from support.waiting import eventually
from support.workers import Worker

SMALL = 1000
START_S = 6
ROUNDS = 3
RUNNING_COUNT = 20
"""Fewer than a page, so that the list of running workflows also examines as many others as it may."""
SUCCEEDED_COUNT = 60
MAIN = """
import pathlib, sys
from celeriac.cli import main
from support.large_stores import counting_steps
with counting_steps(pathlib.Path("steps")):
    main(["-A", "counted_jobs", *sys.argv[1:]])
"""
PROCESSES = {
    "worker": "worker -Q celery -c 1",
    "worker --http-port": "worker -Q celery -c 1 --http-port {port}",
    "worker --autoscale": "worker -Q celery --autoscale 4,1",
    "scheduler": "beat",
    "console": "console --port {port}",
}


def operations_of(app):
    """Return the operations by name. Those that are meant to visit every task, such as a purge, are left out."""
    ops = app.operations
    queues = ops.queues
    plain = app.tasks["plain"]
    delayed, revoked = (plain.apply_async(countdown=2 * WEEK_S) for _ in range(2))
    ready = app.tasks["mail"].delay()

    def later():
        return plain.apply_async(countdown=2 * WEEK_S).id

    return {
        "send": later,
        "result": lambda: ops.results.status(delayed.id),
        "revoke": revoked.revoke,
        "why, delayed": lambda: ops.tasks.why(delayed.id),
        "why, ready": lambda: ops.tasks.why(ready.id),
        "why, unknown": lambda: ops.tasks.why("unknown"),
        "describe": lambda: ops.tasks.describe(delayed.id),
        "/metrics": lambda: ClusterMetrics(Cluster(app)).render(),
        "warnings": ops.health.warnings,
        "queues.list": queues.list,
        "queues.get, empty": lambda: queues.get("reports"),
        "queues.stats": lambda: queues.stats(interval_s=0),
        "queues.peek, ready": lambda: queues.peek("mail"),
        "queues.peek, delayed": lambda: queues.peek("celery"),
        "queues.peek, empty": lambda: queues.peek("reports"),
        "queues.search": lambda: queues.search("mail"),
        "queues.count": lambda: queues.count("mail"),
        "queues.keys": lambda: queues.keys("mail"),
        "pause, resume": lambda: (queues.pause("mail"), queues.resume("mail")),
        "delete one": lambda: queues.deleting("celery", later()).run(),
        "move one": lambda: queues.moving("celery", later(), to="other").run(),
        "purge, empty": lambda: queues.purge("reports"),
        "failures.groups": ops.failures.groups,
        "failures.list": ops.failures.list,
        "failures.retry": lambda: ops.failures.retry(["unknown"]),
        "failures.list, dead": partial(ops.failures.list, FailureFilter(dead=True, parked=True)),
        "workflows.list": ops.workflows.list,
        "cancel, unknown": lambda: ops.workflows.cancelling("unknown").preview(),
        "workflows.graph": lambda: ops.workflows.graph(delayed.id),
        "limits.list": ops.limits.list,
        "stats.list": ops.stats.list,
        "activity.report": ops.activity.report,
        "workers.list": ops.workers.list,
        "release.check": ops.release.check,
        "check_broker": ops.servers.check_broker,
        "schedules.list": app.schedules.list,
    }


def idle_cost(store, folder, command, idle_s):
    environment = {**os.environ, "COUNTED_BROKER": store.url, "PYTHONPATH": f"{APPS}{os.pathsep}{ROOT / 'tests'}"}
    arguments = [sys.executable, "-c", MAIN, *command.format(port=free_port()).split()]
    log = folder / "process.log"
    with (
        log.open("w") as out,
        subprocess.Popen(arguments, cwd=folder, env=environment, stdout=out, stderr=out) as process,
    ):
        try:
            eventually(log.read_text, 60)
            time.sleep(START_S)
            cost = store.cost(lambda: time.sleep(idle_s))
            assert process.poll() is None, log.read_text()
        finally:
            process.terminate()
    return round(cost / idle_s)


def measure(store, app, folder, idle_s):
    costs = {}
    for name, operation in operations_of(app).items():
        app.operations.queues.resume("reports")  # an action discards the counts at hand
        app.operations.without_pickle.queues.resume("reports")
        costs[name] = [store.cost(operation), store.cost(operation)]
    for name, command in PROCESSES.items() if idle_s else ():
        costs[name] = [idle_cost(store, folder, command, idle_s)]
    return costs


def report_costs(store, folder, options):
    with make_app(store.url) as app:
        store.add_tasks(app, SMALL)
        small = measure(store, app, folder, options.idle)
        store.add_tasks(app, options.tasks - SMALL)
        large = measure(store, app, folder, options.idle)

    print(f"{options.store:22}{SMALL:>10,}{options.tasks:>12,}{'ratio':>8}{'again':>10}")
    for name in small:
        pairs = zip(small[name], large[name], strict=True)
        print(f"{name:22}" + "".join(f"{few:>10,}{many:>12,}{many / max(few, 1):>8.1f}" for few, many in pairs))


class Reading(NamedTuple):
    """What one reading of a page has cost, and what it has shown."""

    time_s: float
    cpu_s: float
    other_cpu_s: float
    """That of the server and the worker."""
    requests: int
    shown: str
    again_s: float = 0.0
    """The time of a second reading with the same connections."""


def workflow_page(operations, **fields):
    page = operations.workflows.list(WorkflowFilter(**fields))
    return f"{len(page.workflows)} rows" + (", partial" if page.is_partial else "")


def task_page(operations, tab, **fields):
    page = operations.task_list.page(tab, TaskFilter(**fields))
    return f"{len(page.tasks)} rows" + ("" if page.is_last else ", more")


def tab_counts(operations):
    counts = (operations.task_list.count(tab, TaskFilter()) for tab in get_args(Tab) if tab != "runs")
    return " ".join(str(each.count) for each in counts)


def cancel_unknown(operations):
    report = operations.workflows.cancelling(new_id()).run()
    return "refused" if report.skipped else "recorded"


WORKFLOW_PAGES = {
    "Workflows": workflow_page,
    "Workflows, failed": partial(workflow_page, state="failed"),
    "Workflows, running": partial(workflow_page, state="running"),
    "Workflows, suspended": partial(workflow_page, state="suspended"),
    "Workflows, succeeded": partial(workflow_page, state="succeeded"),
    "Workflows, cancelled": partial(workflow_page, state="cancelled"),
    "Workflows, by name": partial(workflow_page, task="shop.review"),
    "Workflows, by name, no match": partial(workflow_page, task="shop.nothing"),
    "Workflows, by event": partial(workflow_page, awaits="approved"),
    "Workflows, by event, no match": partial(workflow_page, awaits="nothing"),
    "Workflows, by argument, no match": partial(workflow_page, search="tenant=nobody"),
}
TASK_PAGES = {
    **{f"Tasks, {tab}": partial(task_page, tab=tab) for tab in get_args(Tab)},
    "Tasks, delayed, among timers": partial(task_page, tab="delayed", queue=QUEUE),
    "Tasks, counts of the tabs": tab_counts,
}
BEHIND_ORDINARY_FAILURES = ("Workflows", "Workflows, failed", "Workflows, by argument, no match")


def count_requests(url):
    """Return the requests that a server has had: Redis's reads from sockets, or PostgreSQL's statements."""
    if url.startswith("redis"):
        with redis.Redis.from_url(url) as client:
            return client.info("stats")["total_reads_processed"]
    return int(sql(url, "SELECT sum(calls) FROM pg_stat_statements")[0][0])


def read_page(app, url, page):
    with closing(Operations(app, app._celeriac.make_broker)) as operations:
        operations.queues.check_name(QUEUE)  # connects
        idle_requests = count_requests(url)
        requests = count_requests(url)
        counting_requests = requests - idle_requests

        other_cpu_s = tree_cpu_s(os.getpid()) - time.process_time()
        cpu_s = time.process_time()
        began = time.perf_counter()
        shown = page(operations)

        first = Reading(
            time_s=time.perf_counter() - began,
            cpu_s=time.process_time() - cpu_s,
            other_cpu_s=max(0, tree_cpu_s(os.getpid()) - time.process_time() - other_cpu_s),
            requests=count_requests(url) - requests - counting_requests,
            shown=shown,
        )

        began = time.perf_counter()
        page(operations)
        return first._replace(again_s=time.perf_counter() - began)


def report_readings(app, url, pages):
    for name, page in pages.items():
        readings = [read_page(app, url, page) for _ in range(ROUNDS)]
        best = min(readings)
        again_s = min(each.again_s for each in readings)

        times = "".join(f"{each * 1000:>12,.0f}" for each in (best.time_s, best.cpu_s, best.other_cpu_s))
        print(f"{name:36}{times}{best.requests:>10,}{again_s * 1000:>10,.0f}  {best.shown}", flush=True)


@contextmanager
def answering_worker(folder, url):
    environment = {"PAGES_BROKER": url, "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'tests'}"}
    arguments = ("-Q", QUEUE, "-c", "1", "--task-history")
    worker = Worker(folder, *arguments, app=large_store_tasks.__name__, environment=environment, new_interpreter=True)
    try:
        yield worker.ready(60)
    finally:
        worker.kill_all()


def add_workflows(app, waiting_count, failed_count):
    """Let the worker run a workflow of each kind, and copy the waiting and the failed ones. Return a waiting one's id."""
    tasks = app.tasks
    charge = tasks["shop.charge"]
    failures = app._celeriac.producer.broker().failures

    waiting = tasks["shop.review"].delay(7, "acme")
    failed = tasks["shop.checkout"].delay(7, "acme", fails=True)
    chain = (charge.si(7, "acme", fails=True) | charge.si(8, "acme")).delay()
    eventually(lambda: len(failures.find([failed.id, chain.parent.id])) == 2, 60)
    eventually(lambda: app.operations.tasks.describe(waiting.id).state == "SUSPENDED", 60)
    Copier(app, waiting.id).add_waiting(QUEUE, range(1, waiting_count))

    # Failed chains and failed durable tasks alternate, so that a search meets both.
    copiers = [Copier(app, chain.parent.id), Copier(app, failed.id)]
    for numbers in batched(range(1, failed_count // 2), 20):
        for copier in copiers:
            copier.add_failed(numbers)

    for order in range(RUNNING_COUNT):
        tasks["shop.report"].delay(order)
    for result in [tasks["shop.checkout"].delay(order, "acme") for order in range(SUCCEEDED_COUNT)]:
        result.get(timeout=600)
    return waiting.id


def add_ordinary_failures(app, count):
    failed = app.tasks["shop.charge"].delay(7, "acme", fails=True)
    eventually(lambda: app._celeriac.producer.broker().failures.find([failed.id]), 60)
    Copier(app, failed.id).add_failed(range(1, count))


def report_pages(store, folder, options):
    with large_store_tasks.make_app(store.url) as app, answering_worker(folder, store.url):
        waiting_id = add_workflows(app, options.workflows, options.failures)
        store.add_tasks(app, options.tasks)  # comes last, because it also updates PostgreSQL's statistics
        for each in app.operations.queues.list(exact=True):
            print(f"{each.queue}: {each.ready:,} ready, {each.delayed:,} delayed, {each.failed:,} failed")

        single_pages = {
            "One waiting workflow": lambda operations: operations.timelines.read(waiting_id).task.state,
            "Cancel an unknown id": cancel_unknown,
        }
        print(f"{options.store:36}{'ms':>12}{'own CPU':>12}{'other CPU':>12}{'requests':>10}{'again':>10}")
        report_readings(app, store.url, {**WORKFLOW_PAGES, **TASK_PAGES, **single_pages})

        print(f"With {options.failures // 2:,} ordinary failures in front:")
        add_ordinary_failures(app, options.failures // 2)
        report_readings(app, store.url, {name: WORKFLOW_PAGES[name] for name in BEHIND_ORDINARY_FAILURES})


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("store", choices=STORES)
    parser.add_argument("--tasks", type=int, default=1_000_000)
    parser.add_argument("--idle", type=float, default=120, help="seconds to watch each process; 0 leaves them out")
    parser.add_argument("--pages", action="store_true", help="time the first page of each list; not on SQLite")
    parser.add_argument("--workflows", type=int, default=100_000, help="waiting workflows, with --pages")
    parser.add_argument("--failures", type=int, default=10_000, help="failed workflows, with --pages")
    options = parser.parse_args()
    if options.pages and options.store == "sqlite":
        parser.error("--pages: SQLite has no server that counts requests; use redis or postgres")

    report = report_pages if options.pages else report_costs
    with tempfile.TemporaryDirectory() as path, STORES[options.store](Path(path)) as store:
        report(store, Path(path), options)


if __name__ == "__main__":
    main()

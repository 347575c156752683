"""What a distant server and many senders cost.

Usage: python -m bench.distance redis|rabbitmq|postgres [senders|slots|rate|trips]...

- senders: `delay()` from 16 threads and from 16 greenlets, 2 ms from the server. Beside Celery if `make peers` has installed it,
  except on PostgreSQL.
- slots: the share of four slots that is busy with a backlog of 250 ms tasks, at 2, 20 and 80 ms.
- rate: the starts a second of empty tasks under a global rate limit of 1000/s, at 80 ms.
- trips: the round trips of workflows and limits, as the growth of their time from 2 to 80 ms.

A proxy in a process of its own adds the round-trip time. With RabbitMQ, results and limits are on an equally distant Redis.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import multiprocessing
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from bench import ROOT
from bench.rabbit_server import rabbit_server
from bench.stores import empty_store
from celeriac import Celeriac, chain, chord, group
from celeriac_conformance.proxy import FaultyProxy

SLOTS, TASK_S = 4, 0.25
CELERY = ROOT / ".venvs/celery/bin/python"
SENDERS = """
import json, sys
library, kind, url = sys.argv[1:]
if kind == "greenlets":
    from gevent import monkey
    monkey.patch_all()
import importlib, time
from concurrent.futures import ThreadPoolExecutor
app = importlib.import_module(library).Celery(broker=url)
@app.task(name="empty", ignore_result=True)
def empty():
    pass
def sends_per_s(senders, count):
    began_at = time.monotonic()
    with ThreadPoolExecutor(senders) as threads:
        list(threads.map(lambda _: [empty.delay() for _ in range(count)], range(senders)))
    return senders * count / (time.monotonic() - began_at)
empty.delay()
sends_per_s(16, 5)
print(json.dumps([sends_per_s(1, 300), sends_per_s(16, 300)]))
"""


def note_start(path, seconds=0.0, key=0):
    with Path(path).open("a") as starts:
        starts.write(f"{time.monotonic()}\n")
    time.sleep(seconds)


def keeps_order(broker):
    """Return whether a broker has `ordered_by`. A worker on another one refuses to start with such a task."""
    return not broker.startswith("amqp")


def make_app(broker, results):
    made = Celeriac(broker=broker, backend=results)
    made.task(name="plain", shared=False)(note_start)
    made.task(name="rated", shared=False, rate_limit="1000/s", rate_scope="global")(note_start)
    if keeps_order(broker):
        made.task(name="ordered", shared=False, ordered_by="key")(note_start)
    made.task(name="single", shared=False, max_concurrency=1)(note_start)
    return made


if "BENCH_STORE" in os.environ:
    app = make_app(os.environ["BENCH_STORE"], os.environ["BENCH_RESULTS"])


def run_proxy(port, round_trip_s, pipe):
    with FaultyProxy(("127.0.0.1", port)) as proxy:
        proxy.delay(round_trip_s / 2)
        pipe.send(proxy.port)
        signal.pause()


@contextlib.contextmanager
def distant(url, round_trip_s):
    """Yield a URL that leads to the same server, with this round-trip time."""
    port = urlsplit(url).port
    ours, its = multiprocessing.Pipe()
    proxy = multiprocessing.Process(target=run_proxy, args=(port, round_trip_s, its))
    proxy.start()
    try:
        yield url.replace(f":{port}", f":{ours.recv()}")
    finally:
        proxy.kill()
        proxy.join()


@contextlib.contextmanager
def distant_worker(urls, round_trip_s, queue):
    """Run a worker at this distance, and yield its URLs."""
    with contextlib.ExitStack() as stack:
        broker, results = (stack.enter_context(distant(url, round_trip_s)) for url in urls)
        results = broker if urls[0] == urls[1] else results
        worker = subprocess.Popen(
            [sys.executable, "-m", "celeriac", "-A", "bench.distance", "worker", "-c", str(SLOTS), "-Q", queue],
            env={**os.environ, "BENCH_STORE": broker, "BENCH_RESULTS": results, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        stack.callback(worker.wait)
        stack.callback(os.killpg, worker.pid, signal.SIGTERM)
        yield broker, results


def start_times(urls, round_trip_s, task, count, seconds=0.0, workflow=group):
    """Let a distant worker run a backlog, and return when its tasks started, without the first third."""
    with tempfile.NamedTemporaryFile() as file:
        starts = Path(file.name)
        queue = starts.name
        with make_app(*urls) as near:
            workflow([near.tasks[task].si(str(starts), seconds).set(queue=queue) for _ in range(count)]).delay()
        with distant_worker(urls, round_trip_s, queue):
            deadline = time.monotonic() + 90
            while len(starts.read_text().split()) < count and time.monotonic() < deadline:
                time.sleep(0.2)
            times = sorted(map(float, starts.read_text().split()))
    return times[len(times) // 3 :]


def starts_per_s(urls, round_trip_s, task, count, seconds=0.0):
    times = start_times(urls, round_trip_s, task, count, seconds)
    return (len(times) - SLOTS) / (times[-SLOTS] - times[0])


def gaps_s(urls, round_trip_s, task, workflow=group):
    """Return the seconds between the starts of tasks that run one after another."""
    times = start_times(urls, round_trip_s, task, 30, workflow=workflow)
    return [after - before for before, after in itertools.pairwise(times)]


def chords_s(urls, round_trip_s):
    """Return the seconds from sending a chord of 20 to its result, after one that opens the connections."""
    spans = []
    with distant_worker(urls, round_trip_s, "chords") as its_urls, make_app(*its_urls) as client:
        step = client.tasks["plain"].si(os.devnull).set(queue="chords")
        for _ in range(4):
            began_at = time.monotonic()
            chord([step.clone() for _ in range(20)], step.clone()).delay().get(90)
            spans.append(time.monotonic() - began_at)
    return spans[1:]


def senders(urls):
    with distant(urls[0], 0.002) as url:
        peers = () if url.startswith("postgresql") else (("celery", CELERY),)
        for library, python in (("celeriac", sys.executable), *peers):
            for kind in ("threads", "greenlets") if Path(python).exists() else ():
                command = [python, "-c", SENDERS, library, kind, url]
                alone, together = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
                yield f"{library}, 16 {kind}: {together:,.0f} sends/s, {together / alone:.1f} times one sender's"


def slots(urls):
    for ms in (2, 20, 80):
        yield f"{ms} ms: {starts_per_s(urls, ms / 1000, 'plain', 96, TASK_S) * TASK_S / SLOTS:.0%} of the slots are busy"


def rate(urls):
    yield f"80 ms: {starts_per_s(urls, 0.08, 'rated', 150):.1f} starts/s"


def trips(urls):
    near_s, far_s = 0.002, 0.08
    workloads = {
        "a step of a chain": partial(gaps_s, task="plain", workflow=chain),
        "an ordered task": partial(gaps_s, task="ordered"),
        "a run under max_concurrency=1": partial(gaps_s, task="single"),
        "a chord of 20": chords_s,
    }
    if not keeps_order(urls[0]):
        del workloads["an ordered task"]
    for name, measure in workloads.items():
        near, far = measure(urls, near_s), measure(urls, far_s)
        median, mean = ((of(far) - of(near)) / (far_s - near_s) for of in (statistics.median, statistics.mean))
        yield f"{name}: {median:.1f} round trips, and {mean:.1f} on average, with the worker's periodic requests"


FIGURES = {"senders": senders, "slots": slots, "rate": rate, "trips": trips}


def main(kind, *figures):
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        results, _ = stack.enter_context(empty_store("postgres" if kind == "postgres" else "redis", Path(name)))
        broker = stack.enter_context(rabbit_server(Path(name))).url if kind == "rabbitmq" else results
        for figure in figures or FIGURES:
            for line in FIGURES[figure]((broker, results)):
                print(f"{kind}: {figure}: {line}", flush=True)


if __name__ == "__main__":
    if sys.argv[1:2] not in (["redis"], ["rabbitmq"], ["postgres"]):
        sys.exit(__doc__)
    main(*sys.argv[1:])

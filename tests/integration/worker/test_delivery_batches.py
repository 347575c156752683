"""A random workload leaves the same traces, whether or not its plain tasks are handled in batches."""

from __future__ import annotations

import json
import random
import re
from contextlib import closing

import pytest

from support.events import Listener
from support.paths import APPS
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

CALLS = 150
TASKS = ("stored", "stored", "ignored", "ignored", "ignored", "hooked", "awaited")
OUTCOMES = ("return",) * 12 + ("raise", "retry", "ignore", "reject", "unencodable")
VALUES = (None, 7, 'a "quoted" text', "Zoë", [1.5, {"id": "x"}], "x" * 5000)
OPTIONS = (
    {"headers": {"traceparent": "00-4bf92f35-01"}},
    {"group_id": "group", "group_index": 3},
    {"ignore_result": True},
    {"ignore_result": False},
    {"time_limit": 600},
    {"shadow": "other_name"},
    {"delivery_mode": 1},
    {"compression": "zlib"},
)
VARYING_FIELDS = {"clock", "timestamp", "local_received", "pid", "runtime", "traceback"}


def send_workload(site, seed, prefix):
    """Send the calls of a seed, and return their ids and the number of runs that they take."""
    chance = random.Random(seed)
    ids = [f"{prefix}-{number:03}" for number in range(CALLS)]
    outcomes = chance.choices(OUTCOMES, k=CALLS)
    for task_id, how in zip(ids, outcomes, strict=True):
        options = {name: value for each in OPTIONS if chance.random() < 0.1 for name, value in each.items()}
        site.send(chance.choice(TASKS), how, kwargs={"value": chance.choice(VALUES)}, task_id=task_id, **options)
    return ids, CALLS + outcomes.count("retry")


def traces(folder, url, seed, options, *, mode, has_receivers):
    """Return, for each call, its result, log lines, events, signals and requests as one text."""
    folder.mkdir()
    environment = {"PLAIN_JOBS": mode, "RECEIVERS": "1" if has_receivers else ""}
    backend = f"sqlite:///{folder}/results.db" if url.startswith("amqp") else url
    site = Site(folder, APPS / "plain_jobs.py", url, backend, environment=environment)
    with closing(site), Listener(site.app) as listener:
        ids, runs = send_workload(site, seed, f"id-{mode}")
        # With a fixed prefetch, no task is handed back by chance.
        worker = site.start_worker(*options.split(), "--prefetch-multiplier=200", log_level=None, is_awaited=False)
        eventually(lambda: sum('"ran"' in line for line in site.lines("notes")) == runs, 60)
        assert worker.stop() == 0, worker.output()
        if "-E" in options:
            listener.the("worker-offline")
        notes = [json.loads(line) for line in site.lines("notes")]
        log = re.sub(r"^\[.*?\] |in [\d.e-]+s", "", worker.output(), flags=re.MULTILINE).splitlines()
        return [_trace_of(site, task_id, notes, log, listener).replace(task_id, "ID") for task_id in ids]


def _trace_of(site, task_id, notes, log, listener):
    result = site.app.AsyncResult(task_id)
    events = [
        {name: value for name, value in event.items() if name not in VARYING_FIELDS}
        for event in listener.events
        if event.get("uuid") == task_id
    ]
    lines = [line for line in log if task_id in line]
    return repr([result.state, result.result, lines, events, [note for note in notes if note[0] == task_id]])


@pytest.mark.one_store
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.proof) for seed in range(1, 6))])
@pytest.mark.parametrize(
    ("options", "has_receivers"),
    [
        ("-P solo -l warning", False),
        ("-c 2 -l info -E", True),
        pytest.param("-c 2 -l info -E", False, marks=pytest.mark.proof),
        pytest.param("-P threads -c 3 -l info -E", True, marks=pytest.mark.proof),
    ],
)
def test_batches_change_no_result_log_event_or_signal(tmp_path, broker_url, options, has_receivers, seed):
    with_batches, without_batches = (
        traces(tmp_path / mode, broker_url, seed, options, mode=mode, has_receivers=has_receivers)
        for mode in ("on", "off")
    )
    assert with_batches == without_batches
    text = "".join(with_batches)
    assert ("task_postrun" in text) == has_receivers
    assert ("task-succeeded" in text) == ("-E" in options)
    assert ("] succeeded" in text) == ("-l info" in options)

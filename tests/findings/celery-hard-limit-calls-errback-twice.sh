#!/bin/sh
# Celery 5.7.0, prefork pool: one task that exceeds its hard time limit sends task_failure twice and has its error callback
# called twice. A task that raises sends the signal and calls the callback once. Needs redis-server.
# Seen: raises: 1 task_failure, 1 errback; overruns: 2 task_failure, 2 errback
set -eu
folder=$(mktemp -d)
trap 'kill $worker $server 2>/dev/null; wait; rm -rf "$folder"' EXIT
worker='' server=''
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile 'celery[redis]==5.7.0'
cat >jobs.py <<'PROGRAM'
import os
import time
from pathlib import Path

from celery import Celery, signals

url = f"redis+socket://{os.getcwd()}/redis.sock"
app = Celery("jobs", broker=url, backend=url)


def note(task_id, text):
    with open(task_id, "a") as file:
        file.write(text + "\n")


@signals.task_failure.connect
def failed(task_id, **_):
    note(task_id, "task_failure")


@app.task
def errback(request, error, traceback):
    note(request.id, "errback")


@app.task(time_limit=1)
def work(seconds):
    time.sleep(seconds)
    raise KeyError


if __name__ == "__main__":
    for name, seconds, expected in (("raises", 0, 1), ("overruns", 30, 2)):
        work.apply_async((seconds,), task_id=name, link_error=errback.s()).get(60, propagate=False)
        time.sleep(5)
        counts = [Path(name).read_text().split().count(text) for text in ("task_failure", "errback")]
        print(f"{name}: {counts[0]} task_failure, {counts[1]} errback")
        assert counts == [expected, expected]
PROGRAM
redis-server --port 0 --unixsocket "$folder/redis.sock" --save '' >/dev/null &
server=$!
venv/bin/celery -A jobs worker -c 1 >worker.log 2>&1 &
worker=$!
sleep 2
venv/bin/python jobs.py

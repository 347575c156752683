"""The app that the hosts run. As a program it is a client, which sends tasks and reads their results.

Clients and tasks append what happens to one file, with the time of the monotonic clock, which all hosts share.
"""

import json
import os
import queue
import socket
import sys
import threading
import time
from collections import deque
from pathlib import Path

from celeriac import Celeriac
from celeriac.exceptions import BackendUnavailable, BrokerUnavailable
from celeriac.exceptions import TimeoutError as ResultTimeout

_SLOW_TASK_S = 0.5
_SEND_INTERVAL_S = 0.05
_SENDS_MAX = 9_000

_newest = deque(maxlen=1)

app = Celeriac("shop", broker=os.environ["SHOP_BROKER"], backend=os.environ["SHOP_BACKEND"])
if app.conf.broker_url.startswith("amqp"):
    app.conf.task_default_queue_type = "quorum"
    app.conf.state_backend = "redis://state:6379/0"
    # The client and the two workers each begin on another node.
    _nodes = deque(os.environ["SHOP_BROKER"].split(";"))
    _nodes.rotate({"worker1": 1, "worker2": 2}.get(socket.gethostname(), 0))
    app.conf.broker_url = ";".join(_nodes)


def record(kind, task_id, began_at):
    event = {"kind": kind, "task_id": task_id, "host": socket.gethostname(), "began_at": began_at}
    with Path("events").open("a") as events:
        events.write(json.dumps({**event, "at": time.monotonic()}) + "\n")


@app.task(bind=True)
def work(self):
    record("ran", self.request.id, time.monotonic())
    if Path("slow").exists():
        time.sleep(_SLOW_TASK_S)


@app.task
async def unused():
    """Gives the workers a second pool."""


def read_results(results):
    """Read the results in the order of sending, so that each one shows that all earlier tasks have finished."""
    while True:
        result = results.get()
        began_at = time.monotonic()
        while not has_succeeded(result):
            time.sleep(_SEND_INTERVAL_S)
        record("finished", result.id, began_at)


def read_newest_results():
    """Wait for the result of the newest task, again and again. An earlier task that is held up does not matter here."""
    while True:
        time.sleep(_SEND_INTERVAL_S)
        began_at = time.monotonic()
        for result in list(_newest):
            if has_succeeded(result):
                record("answered", result.id, began_at)


def has_succeeded(result):
    try:
        result.get(timeout=1)
    except (ResultTimeout, BackendUnavailable, BrokerUnavailable):
        return False
    return True


def send(results, countdown_s):
    began_at = time.monotonic()
    try:
        result = work.apply_async(countdown=countdown_s)
    except (BackendUnavailable, BrokerUnavailable) as exc:
        print(f"{began_at:.1f} {exc!r}", flush=True)
        record("refused", "", began_at)
    else:
        record("confirmed", result.id, began_at)
        results.put(result)
        _newest.append(result)


def main(burst, countdown_s):
    """Send `burst` tasks at once, and then about 20 a second until the file `stop` exists."""
    results = queue.SimpleQueue()
    threading.Thread(target=read_results, args=(results,)).start()
    threading.Thread(target=read_newest_results).start()
    for number in range(_SENDS_MAX):
        if Path("stop").exists():
            break
        send(results, countdown_s)
        if number >= burst:
            time.sleep(_SEND_INTERVAL_S)
    record("stopped", "", time.monotonic())


if __name__ == "__main__":
    main(burst=int(sys.argv[1]), countdown_s=float(sys.argv[2]) or None)

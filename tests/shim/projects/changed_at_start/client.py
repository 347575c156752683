"""Prints, for each subject, the moments whose change the running worker follows."""

import json
import os
import re
import time
from pathlib import Path

os.environ["CLIENT"] = "1"
from jobs import MOMENTS, app, echo, hang, limit_of, number_of, routed

WAIT_S = 120


def ask(command):
    return getattr(app.control.inspect(limit=1, timeout=WAIT_S), command)().popitem()[1]


def successful(results):
    """Return the moments whose call has succeeded. A call that the worker refuses may never get a state."""
    for _ in range(3):  # these are behind the calls in the queue
        echo.delay(0).get(WAIT_S)
    return [moment for moment, result in results.items() if result.successful()]


def with_number(number):
    return [moment for moment in MOMENTS if number_of(moment) == number]


echo.delay(0).get(WAIT_S)
stats = ask("stats")
concurrency = stats["pool"]["max-concurrency"]
consumed = {queue["name"] for queue in ask("active_queues")}
calls = {moment: echo.apply_async([0], serializer=moment) for moment in MOMENTS}
imported = {moment: app.send_task(f"module_{moment}.work") for moment in MOMENTS}
routes = routed.delay().get(WAIT_S)
error = hang.delay().get(WAIT_S, propagate=False)
limit_s = float(re.search(r"\d[\d.]*", str(error))[0]) if error else 0
time.sleep(1)
table = {
    "queues": [moment for moment in MOMENTS if moment in consumed],
    "routes": routes,
    "concurrency": with_number(concurrency),
    "prefetch": with_number(stats["prefetch_count"] / concurrency),
    "time limit": [moment for moment in MOMENTS if abs(limit_of(moment) - limit_s) < 0.006],
    "imports": successful(imported),
    "content": successful(calls),
    "schedule": [moment for moment in MOMENTS if Path(f"sent_{moment}").exists()],
}
print(stats["prefetch_count"], concurrency, repr(error))
print(json.dumps(table))

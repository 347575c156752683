"""Prints, for each subject, the moments whose change the running worker follows. With an argument, only its queues."""

import json
import re
import sys
import time
from pathlib import Path

from jobs import MOMENTS, app, echo, hang, limit_of, number_of, routed

WAIT_S = 60


def ask(command):
    return getattr(app.control.inspect(limit=1, timeout=WAIT_S), command)().popitem()[1]


def with_number(number):
    return [moment for moment in MOMENTS if number_of(moment) == number]


def accepted():
    """Return the moments whose content type the worker reads. A call that it refuses may never get a state."""
    results = {moment: echo.apply_async([0], serializer=moment) for moment in MOMENTS}
    while True:
        echo.delay(0).get(WAIT_S)  # it is behind those calls in the queue
        if not ask("reserved") and not ask("active"):
            return [moment for moment, result in results.items() if result.successful()]


def scheduled():
    """Return the moments whose periodic task has run, once the first has run three times. All have one interval."""
    first = Path(f"sent_{MOMENTS[0]}")
    while not (first.exists() and len(first.read_text()) >= 3):
        time.sleep(0.1)
    return [moment for moment in MOMENTS if Path(f"sent_{moment}").exists()]


echo.delay(0).get(WAIT_S)
consumed = sorted(queue["name"] for queue in ask("active_queues"))
if sys.argv[1:]:
    print(*consumed)
    sys.exit()

concurrency = ask("stats")["pool"]["max-concurrency"]
registered = ask("registered")
table = {
    "queues": [moment for moment in MOMENTS if moment in consumed],
    "routes": routed.delay().get(WAIT_S),
    "concurrency": with_number(concurrency),
    "prefetch": with_number(int(Path("prefetch").read_text()) / concurrency),
    "imports": [moment for moment in MOMENTS if f"module_{moment}.work" in registered],
    "content": accepted(),
    "schedule": scheduled(),
}

# This comes last, because the process that replaces the killed one inherits later changes. The error names the limit.
limit_s = float(re.search(r"\d[\d.]*", str(hang.delay().get(WAIT_S, propagate=False)))[0])
table["time limit"] = [moment for moment in MOMENTS if abs(limit_of(moment) - limit_s) < 0.006]
print(json.dumps(table))

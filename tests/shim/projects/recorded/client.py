"""Runs each scenario, and prints the names of the hooks that could have been recorded."""

import json
import time
from collections import Counter

from celery import chord, group
from jobs import HOOKS, OVERRIDES, REQUEST_HOOKS, SIGNALS, TASKS, app, errback
from recorder import RECORDS, record

WAIT_S = 50
CALLS = {
    "plain": lambda t: t.first.delay(1, action="progress"),
    "options": lambda t: t.first.apply_async(
        [1],
        task_id="own",
        countdown=0.01,
        expires=600,
        queue="other",
        priority=3,
        headers={"tenant": "a"},
        shadow="shown",
        time_limit=90,
    ),
    "declared": lambda t: t.first.delay(1),
    "by-name": lambda t: app.send_task(t.first.name, (1,)),
    "failure": lambda t: t.first.apply_async((1, "fail"), link_error=errback.s()),
    "retry": lambda t: t.first.delay(1, action="retry"),
    "autoretry": lambda t: t.first.delay(1, "fail once"),
    "link": lambda t: t.first.apply_async((1,), link=t.second.s()),
    "replace": lambda t: t.first.delay(1, "replace"),
    "chain": lambda t: (t.first.s(1) | t.second.s() | t.third.si(3)).delay(),
    "group": lambda t: group(t.first.s(1), t.second.s(2)).delay(),
    "chord": lambda t: chord([t.first.s(1), t.second.s(2)], t.third.s()).delay(),
    "expired": lambda t: t.first.apply_async((1,), expires=-1),
    "eager": lambda t: t.first.delay(1),
    "apply": lambda t: t.first.apply((1,), headers={"tenant": "a"}),
    "direct": lambda t: t.first(1, action="none"),
    "direct-retry": lambda t: t.first(1, "retry"),
}


def is_finished():
    """Return whether the worker has reported every message, which may be later than its result. The last one expires."""
    counts = Counter(json.loads(line)["hook"] for line in RECORDS.read_text().split("\n")[:-1])
    return (
        counts["heartbeat_sent"] and counts["task_revoked"] and counts["Request.on_accepted"] >= counts["task_received"]
    )


app.send_task("unknown.first")
for scenario, tasks in TASKS.items():
    app.conf.task_always_eager = scenario.startswith("eager")
    try:
        outcome = CALLS[scenario.removeprefix("eager-")](tasks)
        if scenario != "direct":
            outcome = outcome.get(timeout=WAIT_S)
    except Exception as error:
        outcome = type(error)
    record("outcome", tasks.first.name, (outcome,))

deadline = time.monotonic() + WAIT_S
while not is_finished():
    assert time.monotonic() < deadline
    time.sleep(0.05)
print(HOOKS, OVERRIDES, *SIGNALS, *(f"Request.{name}" for name in REQUEST_HOOKS.split()), "send_task router errback")

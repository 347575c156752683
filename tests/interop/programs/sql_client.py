"""A client of the real Celery with a SQL result backend. It prints what it reads as JSON."""

import json
import sys

from celery import Celery, chord

WAIT_S = float(sys.argv[1])
app = Celery("sql_client")
app.conf.result_extended = True
s = app.signature

# Celery creates the tables and writes first.
app.backend.store_result("theirs", {"a": [1]}, "SUCCESS")
app.backend.mark_as_failure("theirs-failed", KeyError("gone"), "the traceback")
app.GroupResult("their-group", [app.AsyncResult("theirs")]).save()
print(flush=True)
input()

good = chord([s("add", (1, 1)), s("add", (2, 2))], s("total") | s("add", (10,))).apply_async()
bad = chord([s("add", (1, 1)), s("fail")], s("total").on_error(s("report"))).apply_async()
failed = app.send_task("fail")
seen = {
    "chord": good.get(timeout=WAIT_S, interval=0.05),
    "failed chord": repr(bad.get(timeout=WAIT_S, interval=0.05, propagate=False)),
    "failure": [repr(failed.get(timeout=WAIT_S, interval=0.05, propagate=False)), "sql_jobs.py" in failed.traceback],
    "group": [each.result for each in app.GroupResult.restore("our-group").results],
}
print(json.dumps(seen))

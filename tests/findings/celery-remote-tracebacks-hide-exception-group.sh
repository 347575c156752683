#!/bin/sh
# Celery 5.7.0 with tblib 3.2.2, Python 3.11 or newer: with task_remote_tracebacks, get() of a task that raised an
# ExceptionGroup raises tblib's parse error instead of the task's exception.
# Seen: TracebackParseError
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q celery==5.7.0 tblib==3.2.2
"$folder/bin/python" - <<'PROGRAM'
from celery import Celery

app = Celery(backend="cache+memory://")
app.conf.update(task_remote_tracebacks=True, task_always_eager=True, task_store_eager_result=True)


@app.task
def fail():
    raise ExceptionGroup("several", [KeyError("k")])


seen = None
try:
    app.AsyncResult(fail.delay().id).get(timeout=5)
except Exception as exc:
    seen = type(exc).__name__
print(seen)
assert seen == "TracebackParseError"
PROGRAM

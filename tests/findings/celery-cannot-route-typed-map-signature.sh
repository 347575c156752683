#!/bin/sh
# Celery 5.7.0: a map's signature with the registered subtask_type "xmap" cannot be sent if task_routes is a mapping.
# The same signature without a subtask_type, which is how Celery writes it, can.
# Seen: None: sent; xmap: TypeError("unhashable type: 'dict'")
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q celery==5.7.0
"$folder/bin/python" - <<'PROGRAM'
import json

from celery import Celery, signature

app = Celery(broker="memory://")
app.conf.task_routes = {"other": {"queue": "other"}}


@app.task(name="echo")
def echo(value):
    return value


def send(kind):
    received = json.loads(json.dumps(dict(echo.map([1])), default=list))
    try:
        signature({**received, "subtask_type": kind}, app=app).apply_async()
    except TypeError as error:
        return repr(error)
    return "sent"


plain, typed = send(None), send("xmap")
print(f"None: {plain}; xmap: {typed}")
assert plain == "sent" and "unhashable type: 'dict'" in typed
PROGRAM

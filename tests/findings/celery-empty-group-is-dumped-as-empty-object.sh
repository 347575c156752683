#!/bin/sh
# Celery 5.7.0 on Python 3.11: `json.dump` writes a group without members as `{}`, which is no longer a signature, while
# `json.dumps` keeps its keys. A group is a dict whose length is the number of its members, and the pure Python encoder,
# which `json.dump` uses, skips the items of a dict that is false.
# Seen: {'dumps': 'celery.group', 'dump': None}
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile celery==5.7.0 kombu==5.7.0
venv/bin/python - <<'PROGRAM'
import io
import json

from celery import group

file = io.StringIO()
json.dump(group(), file)
seen = {"dumps": json.loads(json.dumps(group())).get("task"), "dump": json.loads(file.getvalue()).get("task")}
print(seen)
assert seen == {"dumps": "celery.group", "dump": None}
PROGRAM

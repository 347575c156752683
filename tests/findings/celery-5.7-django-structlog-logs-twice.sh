#!/bin/sh
# django-structlog 11.0.0, set up as documented (DJANGO_STRUCTLOG_CELERY_ENABLED and its bootstep), connects two instances
# of its receiver in a worker. Celery 5.6.3 takes the same method of both for one receiver; 5.7.0 calls both. After that
# upgrade, each task that a worker sends is logged twice.
# Seen: 5.6.3 logs task_enqueued 1 time(s); 5.7.0 logs task_enqueued 2 time(s)
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
cat >"$folder/program.py" <<'PROGRAM'
import sys

import celery
import django
from django.conf import settings
from structlog.testing import capture_logs

settings.configure(INSTALLED_APPS=["django_structlog"], DJANGO_STRUCTLOG_CELERY_ENABLED=True)
django.setup()
from django_structlog.celery.steps import DjangoStructLogInitStep

app = celery.Celery(broker="memory://")
app.steps["worker"].add(DjangoStructLogInitStep)
worker = app.WorkController(pool_cls="solo")
with capture_logs() as lines:
    app.send_task("any")
count = sum(line["event"] == "task_enqueued" for line in lines)
print(celery.__version__, "logs task_enqueued", count, "time(s)")
assert count == int(sys.argv[1])
PROGRAM
for case in 5.6.3:1 5.7.0:2; do
    "$folder/venv/bin/python" -m pip install -q --no-compile django-structlog==11.0.0 "celery==${case%:*}"
    "$folder/venv/bin/python" "$folder/program.py" "${case#*:}"
done

#!/bin/sh
# Celery 5.7.0: in the repeated autumn hour, a daily crontab is due although it has just run, so beat sends it on every tick.
# Seen: True
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q celery==5.7.0 tzdata
"$folder/bin/python" - <<'PROGRAM'
from datetime import datetime
from zoneinfo import ZoneInfo

from celery import Celery
from celery.schedules import crontab

app, zone = Celery(), ZoneInfo("Europe/Berlin")
app.conf.timezone = "Europe/Berlin"
now = datetime(2027, 10, 31, 2, 10, fold=1, tzinfo=zone)
is_due = crontab(30, 2, nowfun=lambda: now, app=app).is_due(last_run_at=now).is_due
print(is_due)
assert is_due
PROGRAM

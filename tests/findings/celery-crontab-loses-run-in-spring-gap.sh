#!/bin/sh
# Celery 5.7.0: of two crontab times in the spring gap, only the first runs. After 02:15 ran at 03:15, 02:45 is left out.
# Seen: next run in 23.0 hours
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
now = datetime(2027, 3, 28, 3, 15, tzinfo=zone)
hours = crontab("15,45", 2, nowfun=lambda: now, app=app).is_due(last_run_at=now).next / 3600
print("next run in", hours, "hours")
assert hours == 23
PROGRAM

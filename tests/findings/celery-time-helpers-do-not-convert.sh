#!/bin/sh
# Celery 5.7.0, celery.utils.time: localize() is documented to convert an aware datetime to another zone, but converts only one
# whose tzinfo is ZoneInfo("UTC"), not even datetime.timezone.utc. to_utc() replaces the zone of an aware datetime, and so
# returns another instant.
# Seen: localize 12:00:00+00:00 (timezone.utc), 13:00:00+01:00 (ZoneInfo); to_utc of 12:00:00+09:00 is 12:00:00+00:00
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q --no-compile celery==5.7.0 tzdata
"$folder/venv/bin/python" - <<'PROGRAM'
from datetime import datetime, timezone
from zoneinfo import ZoneInfo

from celery.utils.time import localize, to_utc

noon, berlin = datetime(2024, 1, 1, 12), ZoneInfo("Europe/Berlin")
fixed, named = (localize(noon.replace(tzinfo=utc), berlin) for utc in (timezone.utc, ZoneInfo("UTC")))
tokyo = noon.replace(tzinfo=ZoneInfo("Asia/Tokyo"))
print("localize", fixed, "(timezone.utc),", named, "(ZoneInfo); to_utc of", tokyo, "is", to_utc(tokyo))
assert (fixed.hour, named.hour) == (12, 13)
assert to_utc(tokyo) != tokyo
PROGRAM

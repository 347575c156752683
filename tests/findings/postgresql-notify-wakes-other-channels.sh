#!/bin/sh
# PostgreSQL 18.6: a NOTIFY wakes every session of the database that listens, also if it listens only to another channel.
# A channel for each consumer therefore does not keep the server's cost of a notification from growing with their number.
# Seen: after 50 notifications on another channel: listening session woken for most: True; other session: False
set -eu
folder=$(mktemp -d)
chmod 777 "$folder"
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install -q 'psycopg[binary]==3.3.11'
micromamba create -qy -p "$folder/pg" -c conda-forge postgresql=18.6 >/dev/null
as=
[ "$(id -u)" != 0 ] || as='setpriv --reuid=65534 --regid=65534 --clear-groups'
cd "$folder"
$as pg/bin/initdb -D data -U test -A trust --no-sync >/dev/null
$as pg/bin/pg_ctl -D data -o "-h 127.0.0.1 -p 28511 -k ''" -l data/log -w start >/dev/null
trap '$as pg/bin/pg_ctl -D data -m immediate stop >/dev/null; rm -rf "$folder"' EXIT
venv/bin/python - <<'PY'
import re, time
import psycopg

def wakeups(connection):
    with open(f"/proc/{connection.info.backend_pid}/status") as status:
        return int(re.search(r"^voluntary_ctxt_switches:\s*(\d+)", status.read(), re.M)[1])

sender, listening, other = (
    psycopg.connect(host="127.0.0.1", port=28511, user="test", dbname="postgres", autocommit=True) for _ in range(3)
)
listening.execute("LISTEN mine")
before = [wakeups(each) for each in (listening, other)]
for _ in range(50):
    sender.execute("NOTIFY theirs")
    time.sleep(0.05)
woken = [wakeups(each) - count > 25 for each, count in zip((listening, other), before)]
seen = "after 50 notifications on another channel: listening session woken for most: {}; other session: {}".format(*woken)
print(seen)
assert woken == [True, False]
PY

#!/bin/sh
# Django 5.2.20 with its connection pool for PostgreSQL, `test --parallel` and a test that has serialized_rollback: the runner
# serializes the test database after it has cloned it, which opens the pool again. Forked test processes inherit that pool,
# and so query the original test database while their settings name a clone. Needs PostgreSQL's programs.
# Seen: serialized_rollback=False: connected to its clone; serialized_rollback=True: connected to test_shop
set -eu
folder=$(mktemp -d)
PATH=$PATH:$(ls -d /usr/lib/postgresql/*/bin 2>/dev/null | tail -n 1)
as_user=
[ "$(id -u)" != 0 ] || { as_user="runuser -u nobody --" && chown nobody "$folder"; }
trap '$as_user pg_ctl -s -D "$folder/data" -m immediate stop; rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/python -m pip install -q --no-compile django==5.2.20 'psycopg[binary]==3.3.11' psycopg-pool==3.3.4
$as_user initdb -D data -U postgres -A trust --no-sync >/dev/null
$as_user pg_ctl -s -w -D data -l log -o "-k $folder -c listen_addresses= -c fsync=off" start
cat >settings.py <<SETTINGS
SECRET_KEY = "test"
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "USER": "postgres", "HOST": "$folder"}}
DATABASES["default"]["OPTIONS"] = {"pool": True}
SETTINGS
cat >checks.py <<'PROGRAM'
import os

from django.db import connection
from django.test import SimpleTestCase, TransactionTestCase


class WithDatabase(TransactionTestCase):
    serialized_rollback = os.environ["SERIALIZED"] == "True"

    def test(self):
        with connection.cursor() as cursor:
            cursor.execute("SELECT current_database()")
            (name,) = cursor.fetchone()
        found = "its clone" if name == connection.settings_dict["NAME"] else name
        print(f"serialized_rollback={self.serialized_rollback}: connected to {found}", flush=True)


class ForASecondProcess(SimpleTestCase):
    def test(self):
        pass
PROGRAM
for case in "False:its clone" "True:test_shop"; do
    SERIALIZED=${case%:*} venv/bin/python -m django test checks --settings settings --parallel 2 --noinput 2>/dev/null |
        grep "connected to ${case#*:}\$"
done

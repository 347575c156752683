"""A database of accounts, with workers for `atomic_jobs` and a client."""

from __future__ import annotations

import json
import os
import signal
from contextlib import suppress

import sqlalchemy as sa

from celeriac.adapters.sql.deadlines import BULK
from support.databases import clean_url, keep_send_open
from support.paths import APPS
from support.processes import run_python
from support.servers.sql import sql
from support.waiting import WAIT_S, eventually
from support.workers import Site, lines

ON_POSTGRESQL = (
    "CREATE TABLE singles (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)",
    "CREATE TABLE conflicts (n int)",
    "CREATE FUNCTION conflict() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE serialization_failure; END'",
    "CREATE CONSTRAINT TRIGGER late AFTER INSERT ON conflicts INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION conflict()",
)


class Bank(Site):
    """`kind` is the name of a server, optionally after ``django-``. `accounts` begin with a balance of 0."""

    def __init__(self, request, kind, folder, accounts=2, **settings):
        super().__init__(folder, APPS / "atomic_jobs.py")
        self.is_django = kind.startswith("django-")
        self.url = clean_url(request, kind.removeprefix("django-"), folder)
        self.is_postgresql = self.url.startswith("postgresql")
        self.settings = settings
        sql(self.url, "CREATE TABLE accounts (id int PRIMARY KEY, balance bigint)")
        sql(self.url, f"INSERT INTO accounts VALUES {', '.join(f'({n}, 0)' for n in range(accounts))}")
        sql(self.url, "CREATE TABLE ledger (task_id varchar(50))")
        for statement in ON_POSTGRESQL if self.is_postgresql else ():
            sql(self.url, statement)
        if self.is_django:
            self.python("-m", "django", "migrate")
        has_own_schema = self.is_postgresql and not self.is_django
        self.message_table = "celeriac.celeriac_message" if has_own_schema else "celeriac_message"
        self.app.conf.broker_url = self.url + ("?schema=public" if self.is_postgresql and self.is_django else "")
        self.app.conf.update(settings)
        self.open_send = keep_send_open(request, self.app.conf.broker_url)

    def variables(self, port=None):
        url = sa.make_url(self.url)
        url = url.set(port=port or url.port)
        found = {"BANK_URL": url.render_as_string(False), "BANK_SETTINGS": json.dumps(self.settings)}
        if not self.is_django:
            return found
        database = {"ENGINE": f"django.db.backends.{url.drivername}", "NAME": url.database, "USER": url.username}
        database |= {"HOST": url.host, "PORT": url.port}
        return found | {"DJANGO_SETTINGS_MODULE": "atomic_jobs", "SITE_DATABASE": json.dumps(database)}

    def python(self, *arguments):
        done = run_python(arguments, cwd=self.folder, env=os.environ | self.variables())
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self, *options, port=None):
        return self.start_worker(*options, is_awaited=False, environment=self.variables(port))

    def transfer(self, **faults):
        return self.app.signature("transfer", (0, 1, 5), faults)

    def runs(self, result):
        return len(lines(self.folder / f"{result.id}.runs"))

    def query(self, statement):
        """Run a statement on one of the client's connections, and return its rows."""

        def run(conn):
            result = conn.exec_driver_sql(statement)
            return [tuple(row) for row in result] if result.returns_rows else []

        return self.app._celeriac.producer.broker().database.execute(run, timeout=BULK)

    def wait_until_idle(self, within_s=WAIT_S):
        """Wait until only dead letters and kept failures are left."""
        eventually(lambda: not self.query(f"SELECT 1 FROM {self.message_table} WHERE state < 3 LIMIT 1"), within_s)

    def take_effects(self):
        """Return how many transfers of 5 were made and booked since the last call."""
        self.wait_until_idle()
        (source,), (target,) = self.query("SELECT balance FROM accounts ORDER BY id")
        ((booked,),) = self.query("SELECT count(*) FROM ledger")
        self.query("UPDATE accounts SET balance = 0")
        self.query("DELETE FROM ledger")
        assert -source == target == 5 * booked
        return booked


def signal_all(pids, signum=signal.SIGKILL):
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signum)

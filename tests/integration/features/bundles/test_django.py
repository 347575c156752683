"""Bundles and Django's transactions. Django is set up in a process of its own."""

import pytest

from support.processes import run_python

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys, time
from contextlib import suppress

import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

broker, database = sys.argv[1:]
if database.startswith("postgres"):
    import sqlalchemy

    url = sqlalchemy.make_url(database)
    default = {"ENGINE": "django.db.backends.postgresql", "NAME": url.database, "USER": url.username}
    default |= {"PASSWORD": url.password or "", "HOST": url.host, "PORT": url.port}
else:
    default = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
settings.configure(INSTALLED_APPS=["celeriac.contrib.django"], DATABASES={"default": default})
django.setup()
call_command("migrate", verbosity=0)

from celeriac import Celeriac
from celeriac.contrib.testing.worker import start_worker
from celeriac.exceptions import BrokerRejected

app = Celeriac("mailer", broker=broker)
sent = []
reports = {}


@app.task
def send(value):
    sent.append(value)


@app.task
def report(counts, name):
    reports[name] = counts["succeeded"]


def bundle(name):
    return app.bundle(name, on_end=report.s(name))


def seen(name):
    return bundle(name).state, bundle(name).counts()["waiting"]


ways = {"on_commit": send.delay_on_commit}
if broker == "django://":
    ways["delay"] = send.delay

for name, way in ways.items():
    with transaction.atomic():
        with bundle(name):
            way("dropped")
        transaction.set_rollback(True)
    if (broker, database) != ("django://", "sqlite"):  # there the rollback also undoes the creation of the bundle
        assert seen(name) == ("open", 0), seen(name)

    with transaction.atomic():
        with bundle(name):
            way(name)
            way(name)
        assert seen(name) == ("open", 0), seen(name)
    assert seen(name) == ("closed", 2), seen(name)

with bundle("inside"):
    send.delay_on_commit("inside")
    if broker == "django://":
        with suppress(BrokerRejected), transaction.atomic():
            send.delay("refused")
            sys.exit("a transaction inside the block was accepted")
    else:
        with transaction.atomic():
            send.delay_on_commit("inside")
inside = 1 if broker == "django://" else 2
assert seen("inside") == ("closed", inside), seen("inside")


async def fill():
    async with bundle("async"):
        await send.adelay("async")


asyncio.run(fill())

expected = {**dict.fromkeys(ways, 2), "inside": inside, "async": 1}
with start_worker(app, concurrency=2, pool="threads", perform_ping_check=False):
    deadline = time.monotonic() + 40
    while len(reports) < len(expected) and time.monotonic() < deadline:
        time.sleep(0.05)
assert reports == expected, reports
assert len(sent) == sum(expected.values()), sent
"""


@pytest.mark.parametrize(
    ("broker", "database"), [("django://", "sqlite"), ("django://", "postgres"), ("sqlite:///queue.db", "sqlite")]
)
def test_the_calls_and_the_closing_follow_the_commit(request, tmp_path, broker, database):
    pytest.importorskip("django")
    if database == "postgres":
        database = request.getfixturevalue("postgres_server").new_database()
    done = run_python(["-c", PROGRAM, broker, database], cwd=tmp_path)
    assert done.returncode == 0, done.stderr

"""Bundles and Django's transactions. Django is set up in a process of its own."""

import pytest

from support.processes import run_python

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, sys, time
from contextlib import nullcontext, suppress

import django
from asgiref.sync import async_to_sync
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


@app.task(ordered_by="value")
def send_in_order(value):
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
    with transaction.atomic():
        send.delay_on_commit("inside")
assert seen("inside") == ("closed", 2), seen("inside")


@transaction.atomic
def send_six(value, *, is_kept):
    send.delay(value)
    send.delay_on_commit(value)
    send.delay_many([(value,)] * 2)
    async_to_sync(send.adelay)(value)
    with app.batch():
        send.delay(value)
        with transaction.atomic():
            send.delay_many([("dropped",)])
            transaction.set_rollback(True)
    transaction.set_rollback(not is_kept)


nested = {}
if broker == "django://":
    for name, around in {"savepoints": transaction.atomic, "transactions": nullcontext, "batch": app.batch}.items():
        with around(), bundle(name):
            send.delay(name)
            send_six("dropped", is_kept=False)
            send_six(name, is_kept=True)
            send_six("dropped", is_kept=False)
        assert seen(name) == ("closed", 7), (name, seen(name))
        nested[name] = 7

    with bundle("undone"), transaction.atomic():
        send_six("dropped", is_kept=True)
        transaction.set_rollback(True)
    assert seen("undone") == ("closed", 0), seen("undone")

    with bundle("refusals") as refusals:
        send_in_order.delay("refusals")
        for refused in (refusals.close, lambda: send_in_order.delay("refusals")):
            with suppress(BrokerRejected), transaction.atomic():
                refused()
                sys.exit("a savepoint has taken along or overtaken an earlier call")
    nested |= {"undone": 0, "refusals": 1}


async def fill():
    async with bundle("async"):
        await send.adelay("async")


asyncio.run(fill())

expected = {**dict.fromkeys(ways, 2), **nested, "inside": 2, "async": 1}
with start_worker(app, concurrency=2, pool="threads", perform_ping_check=False):
    deadline = time.monotonic() + 40
    while len(reports) < len(expected) and time.monotonic() < deadline:
        time.sleep(0.05)
assert reports == expected, reports
assert sorted(sent) == sorted(name for name, count in expected.items() for _ in range(count)), sent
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

"""Durable tasks and Django's transactions. Django is set up in a process of its own."""

import subprocess
import sys

import pytest

from support.waiting import SCALE

pytestmark = pytest.mark.slow

SETUP = """
import django
from django.conf import settings
from django.core.management import call_command
from django.db import transaction

settings.configure(
    INSTALLED_APPS=["celeriac.contrib.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
)
django.setup()
call_command("migrate", verbosity=0)

from celeriac import Celeriac, durable
from celeriac.contrib.testing.worker import start_worker
from celeriac.testing import Sandbox

app = Celeriac("shop", broker="django://")
charges = []


@app.task(durable=True)
def approved():
    return durable.wait_for("approval")


@app.task(durable=True)
@transaction.atomic
def enclosed():
    durable.step("charge", charges.append, "enclosed")


@app.task(durable=True)
def inside():
    durable.step("charge", transaction.atomic(charges.append), "inside")
    durable.sleep("nap", 0.01)
"""

EVENTS = f"""
@app.task(durable=True)
def collect():
    return [durable.wait_for("vote") for _ in range(30)]

with start_worker(app, concurrency=4, pool="threads", perform_ping_check=False):
    votes = collect.delay()
    with transaction.atomic():
        for number in range(30):
            votes.notify("vote", number, key=str(number))
            votes.notify("vote", "repeated", key=str(number))
    assert votes.get({30 * SCALE}) == list(range(30))

    result = approved.delay()
    with transaction.atomic():
        assert result.notify("approval", "rolled back")
        transaction.set_rollback(True)
    with transaction.atomic():
        assert result.notify("approval", "committed")
    assert result.get({30 * SCALE}) == "committed"
"""

STEPS = """
def check(run):
    error = run(enclosed).get(propagate=False)
    assert "step 'charge': it is called inside a Django transaction" in str(error), error
    assert "inside the function of one step" in str(error)
    run(inside).get()
    assert charges == ["inside"]
    charges.clear()


with transaction.atomic():  # that of a test
    check(lambda task: task.apply())
    with Sandbox(app):
        check(lambda task: task.delay())
"""


@pytest.mark.parametrize(
    "program",
    [
        pytest.param(EVENTS, id="an event commits and rolls back"),
        pytest.param(STEPS, id="only a transaction of the body refuses a step"),
    ],
)
def test_in_a_django_transaction(program, tmp_path):
    pytest.importorskip("django")
    done = subprocess.run(
        [sys.executable, "-c", SETUP + program], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr

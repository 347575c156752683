"""In a program for Celery too, a failed order stays listed until it is refunded, and its canvas can cancel it."""

from __future__ import annotations

import json

import pytest

from shim.conftest import PYTHON
from support.processes import run_python

pytestmark = pytest.mark.slow

PROGRAM = """
import json
from celery import Celery, chain, chord, group
from celeriac import durable
from celeriac.testing import Sandbox

app = Celery("shop", broker="memory://", backend="memory://")
ledger = []
refund = app.task(name="refund")(lambda: ledger.append("refund"))
note = app.task(name="note")(lambda: ledger.append("note"))

def order():
    with durable.undo("charge", refund.s()):
        durable.step("ship", {}.pop, "stock")

def observe(send):
    ledger.clear()
    with Sandbox(app) as sandbox:
        result = send()
        if "order" not in app.tasks:
            app.task(name="order", durable=True)(order)
        sandbox.drain()
        result.revoke()
        sandbox.advance(60)
        failed = [row for row in app.operations.workflows.list().workflows if row.state == "FAILURE"]
        return [ledger.count("refund"), len(failed)]

def steps():
    return app.signature("order", immutable=True) | note.si()

print(json.dumps({
    "unknown to the sender": observe(lambda: steps().delay()),
    "chain": observe(lambda: steps().delay()),
    "group": observe(lambda: group(steps(), note.si()).delay()),
    "chord": observe(lambda: chord([steps(), note.si()], note.si()).delay()),
    "generator": observe(lambda: chord((steps() for _ in "a"), note.si()).delay()),
}))
"""


@pytest.fixture(scope="module")
def observed(tmp_path_factory):
    done = run_python(["-c", PROGRAM], cwd=tmp_path_factory.mktemp("debts"), python=PYTHON)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("canvas", ["chain", "group", "chord", "generator"])
def test_revoking_a_canvas_refunds_its_failed_order(observed, canvas):
    assert observed[canvas] == [1, 0]


def test_an_order_that_the_revocation_has_not_reached_stays_listed(observed):
    assert observed["unknown to the sender"] == [0, 1]

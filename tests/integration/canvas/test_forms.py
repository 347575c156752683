"""What follows a task, stored or embedded, on real workers and every store."""

from __future__ import annotations

import os

import pytest

from celeriac.canvas import chain, group
from celeriac.wire.plans import PREFIX
from support.waiting import eventually
from support.workflows import in_both_forms

WAIT_S = 20


@in_both_forms
def test_long_chains_and_wide_chords_complete_and_leave_no_stored_plan(flows, start):
    def plans():
        return list(flows.app.result_consumer.backend().kv.scan(PREFIX))

    line = chain(flows.add.s(0, 1), *(flows.add.s(1) for _ in range(39))).delay()
    wide = (group(flows.add.s(i, i) for i in range(12)) | flows.total.s() | flows.mul.s(10)).delay()
    assert bool(plans()) == (os.environ["FLOWS_FORM"] == "stored")
    start()
    assert line.get(timeout=WAIT_S) == 40
    assert wide.get(timeout=WAIT_S) == 1320
    eventually(lambda: not plans())
    broken = chain(flows.add.s(0, 1), flows.fail.s(), *(flows.add.s(1) for _ in range(39))).delay()
    with pytest.raises(ValueError, match="1"):
        broken.get(timeout=WAIT_S)
    if flows.app.conf.broker_url.startswith("amqp"):  # RabbitMQ keeps no failures
        eventually(lambda: not plans())
    else:
        assert bool(plans()) == (os.environ["FLOWS_FORM"] == "stored"), "a retry of the failure needs them"

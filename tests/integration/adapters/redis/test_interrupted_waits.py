"""Waiting for results in Redis is broken into by time limits at any line; nothing is left half-way."""

from __future__ import annotations

import gc
import itertools

import pytest

import celeriac
from celeriac import Celeriac
from support.interrupts import LINES_MAX, broken_at, on_another_thread

pytestmark = pytest.mark.slow


@pytest.fixture
def app(redis_url):
    app = Celeriac("broken", broker="memory://broken-waits", backend=redis_url)
    yield app
    app.close()


def is_clean(mailbox):
    return (mailbox._waiter_counts, mailbox._waits, mailbox._arrived, mailbox._watches, mailbox._reading) == (
        {},
        {},
        {},
        [],
        False,
    )


@pytest.mark.proof_variants("True")
@pytest.mark.parametrize("connected", [True, False])
def test_a_wait_interrupted_at_any_line_leaks_nothing(app, redis_server, connected):
    backend = app._celeriac.result_consumer.backend()
    mailbox = backend._connection.mailbox
    result = app.AsyncResult("never")
    for line in itertools.count(1, 1 if connected else 3):
        if not connected:
            mailbox.listener.close()
        if not broken_at(line, lambda: result.get(timeout=0.002)):
            break
        assert on_another_thread(lambda: backend.waits.wait(["other"], 0.001) == [])
        assert is_clean(mailbox)
    assert 40 < line < LINES_MAX
    with redis_server.client() as client:
        assert client.pubsub_channels() == []


@pytest.fixture
def small_heap():
    """Collections look at what this test makes alone: all else that a process of tests holds would make each of them
    slow."""
    gc.collect()
    gc.freeze()
    yield
    gc.unfreeze()


def test_a_result_set_wait_interrupted_at_any_line_leaks_nothing(app, small_heap):
    backend = app._celeriac.result_consumer.backend()
    results = [app.AsyncResult(f"never-{number}") for number in range(3)]
    line = 1
    while broken_at(line, lambda: celeriac.ResultSet(results, app=app).get(timeout=0.002)):
        gc.collect()  # what was dropped on the way
        assert on_another_thread(lambda: backend.waits.wait(["other"], 0.001) == [])
        assert is_clean(backend._connection.mailbox)
        line += 1
    assert 40 < line < LINES_MAX


def test_a_read_interrupted_at_any_line_does_not_block_other_threads(app):
    backend = app._celeriac.result_consumer.backend()
    line = 1
    while broken_at(line, lambda: app.AsyncResult("never").state):
        assert on_another_thread(lambda: backend.read(["other"])) == [None]
        line += 1
    assert 10 < line < LINES_MAX

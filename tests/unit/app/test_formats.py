"""The forms in which calls and results are written, as settings choose them."""

from __future__ import annotations

import json

import pytest

from celeriac import chain
from celeriac.exceptions import EncodeError, ImproperlyConfigured


@pytest.fixture
def add(app):
    return app.task(lambda x, y=1: x + y, name="add")


def test_protocol_1_puts_the_call_in_the_body(app, add, peek):
    app.conf.task_protocol = 1
    result = add.apply_async((1,), {"y": 2}, expires=60, headers={"mine": 1, "task": "no"})
    (message,) = peek(app)
    body = json.loads(message.body)
    assert (body["task"], body["id"], body["args"], body["kwargs"]) == ("add", result.id, [1], {"y": 2})
    assert json.loads(message.headers) == {"mine": 1}


def test_workers_run_calls_of_the_first_protocol_and_repeat_them_in_it(app, drain, peek):
    app.conf.task_protocol = 1

    @app.task(bind=True, name="twice")
    def twice(self):
        if not self.request.retries:
            raise self.retry(countdown=60)

    twice.delay()
    drain(app)
    (again,) = peek(app)
    assert json.loads(again.body)["retries"] == 1


def test_a_chain_in_the_first_protocol_is_made_of_callbacks(app, add, drain):
    app.conf.task_protocol = 1
    result = chain(add.s(1), add.s(10), add.s(100)).apply_async()
    drain(app)
    assert result.get(timeout=1) == 112
    assert result.parent.get(timeout=1) == 12


def test_only_task_protocols_1_and_2_are_accepted(app):
    with pytest.raises(ImproperlyConfigured, match="2 or 1"):
        app.conf.task_protocol = 3


def test_results_are_compressed_and_read_whatever_the_reader_has_set(app, drain):
    long = app.task(lambda: "a" * 10_000, name="long")
    app.conf.result_compression = "zlib"
    result = long.delay()
    drain(app)
    (record,) = app._celeriac.result_consumer.backend().read([result.id])
    assert len(record.payload) < 1000
    app.conf.result_compression = None
    assert result.get(timeout=1) == "a" * 10_000


def test_an_unknown_result_compression_is_refused_at_worker_start(app):
    app.conf.result_compression = "zib"
    with pytest.raises(ImproperlyConfigured, match=r"result_compression.*zlib"):
        app._celeriac.worker_config()


def test_an_unknown_call_compression_raises_in_the_caller(add):
    with pytest.raises(EncodeError, match="zlib"):
        add.apply_async((1,), compression="zib")

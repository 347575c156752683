"""Each option that travels as a header reaches `task.request` on every path."""

from __future__ import annotations

import json
import runpy

import pytest
from msgspec.structs import replace

from celeriac._core.model.calls.call import Call
from celeriac._core.model.calls.options import HEADER_OPTIONS
from celeriac._core.model.errors import SignatureError
from celeriac._core.model.runs.context import Context
from celeriac._core.wire.headers import STANDARD_HEADERS
from celeriac._core.wire.protocol2 import decode_request, encode_call
from celeriac._core.wire.serialization.signed_headers import (
    SIGNED_HEADERS_KEY,
    check_signed_headers,
    encode_signed_headers,
)
from celeriac.signals import before_task_publish
from support.deploy import url_of
from support.waiting import WAIT_S
from support.workers import Worker

pytestmark = pytest.mark.slow

FIELDS = {
    option.field: {"text": f"own-{option.name}", "count": number, "": True}[option.kind]
    for number, option in enumerate(HEADER_OPTIONS, 1)
}
OPTIONS = {option.name: FIELDS[option.field] for option in HEADER_OPTIONS}
CALL = Call(id="id", task="job", queue="celery", **FIELDS)

PROGRAM = """
from celeriac import Celeriac

app = Celeriac("jobs", broker={url!r}, backend={backend!r}, set_as_current=False)

@app.task(name="function", bind=True, max_retries=None)
def function(self, path, retries=0):
    if self.request.retries < retries:
        raise self.retry(countdown=0)
    app.backend.store_result(path, {{name: getattr(self.request, name) for name in {names}}}, "SUCCESS")

@app.task(name="coroutine", bind=True)
async def coroutine(self, path):
    function.run.__func__(self, path)
"""


@pytest.mark.one_store
@pytest.mark.parametrize("store", ["sqlite", "redis", "rabbit"])
def test_the_request_has_each_value(store, request, tmp_path):
    url = url_of(request, store, tmp_path)
    source = tmp_path / "jobs.py"
    source.write_text(PROGRAM.format(url=url, backend=f"sqlite:///{tmp_path}/results.db", names=[*FIELDS]))
    app = runpy.run_path(str(source))["app"]
    request.addfinalizer(app.close)
    function = app.tasks["function"]

    def edit_headers(headers, **_):
        headers.update(FIELDS)

    series = [f"series-{number}" for number in range(40)]  # the decoders learn the shape of repeated messages
    for path in series:
        function.apply_async([path], **OPTIONS)
    function.apply(["eager"], **OPTIONS)
    function.s("signature").set(**OPTIONS).delay()
    function.apply_async(["custom header"], headers={"own": 1}, **OPTIONS)
    function.apply_async(["retry", FIELDS["retries"]], **{**OPTIONS, "retries": FIELDS["retries"] - 1})
    app.send_task("coroutine", ["coroutine"], **OPTIONS)
    before_task_publish.connect(edit_headers)
    try:
        function.delay("receiver")
    finally:
        before_task_publish.disconnect(edit_headers)

    worker = Worker(tmp_path, "-c", "1", app="jobs")
    request.addfinalizer(worker.kill_all)
    for path in (*series, "eager", "signature", "custom header", "retry", "coroutine", "receiver"):
        assert app.AsyncResult(path).get(WAIT_S) == FIELDS, path


def test_each_is_a_standard_header_with_a_type_in_the_request():
    assert FIELDS.keys() <= STANDARD_HEADERS & Context.__annotations__.keys()
    assert not any(getattr(Context(), name) for name in FIELDS)


def test_the_lenient_decoder_reads_each():
    message = encode_call(CALL)
    headers = {**json.loads(message.headers), "retries": str(CALL.retries)}
    fields = decode_request(replace(message, headers=json.dumps(headers).encode()))
    assert {name: getattr(fields, name) for name in FIELDS} == FIELDS


@pytest.mark.parametrize("name", sorted(FIELDS.keys() - {"argsrepr", "kwargsrepr"}))
def test_a_signature_covers_each_except_the_texts_for_logs(name):
    links = {SIGNED_HEADERS_KEY: encode_signed_headers(CALL)}
    fields = decode_request(encode_call(CALL))
    check_signed_headers(fields, links, is_required=True)
    with pytest.raises(SignatureError, match=name):
        check_signed_headers(replace(fields, **{name: None}), links, is_required=True)

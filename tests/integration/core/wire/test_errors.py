"""Errors pass unchanged through a real worker and a result store, and Celery still reads their records."""

import pickle
import runpy

import pytest

from celeriac._core.wire.records import RecordHead, encode_failure
from celeriac._core.wire.serialization.serializers import SERIALIZERS
from support.paths import ROOT, celery_python
from support.processes import run_python
from support.raised_errors import ERRORS, assert_same_error
from support.waiting import WAIT_S
from support.workers import Worker

pytestmark = pytest.mark.slow

JOBS = """
from celeriac import Celeriac

app = Celeriac("jobs", set_as_current=False)
app.conf.update({settings!r})

@app.task(name="fail")
def fail(name):
    from support.raised_errors import ERRORS
    raise ERRORS[name]()
"""


@pytest.mark.proof_variants("sql-pickle")
@pytest.mark.parametrize(("store", "serializer"), [("redis", "json"), ("sql", "pickle")])
def test_the_caller_and_the_command_get_the_error_that_the_task_has_raised(request, tmp_path, store, serializer):
    backend = request.getfixturevalue("redis_url") if store == "redis" else f"db+sqlite:///{tmp_path}/results.db"
    settings = {
        "broker_url": f"sqlite:///{tmp_path}/broker.db",
        "result_backend": backend,
        "result_serializer": serializer,
        "result_accept_content": [serializer],
    }
    (tmp_path / "jobs.py").write_text(JOBS.format(settings=settings))
    worker = Worker(tmp_path, "-c", "1", environment={"PYTHONPATH": str(ROOT / "tests")})
    request.addfinalizer(worker.kill_all)
    with runpy.run_path(str(tmp_path / "jobs.py"))["app"] as app:
        results = {name: app.tasks["fail"].delay(name) for name in ERRORS}
        for name, result in results.items():
            original = ERRORS[name]()
            with pytest.raises(type(original)) as raised:
                result.get(timeout=WAIT_S)
            assert_same_error(raised.value, original)
    printed = run_python(["-m", "celeriac", "-A", "jobs", "result", results["starlette"].id], cwd=tmp_path)
    assert "HTTPException: 402: card declined" in printed.stdout + printed.stderr


CELERY_READER = """
import pathlib, pickle, subprocess
from celery import Celery

for serializer, payload in pickle.loads(pathlib.Path("records").read_bytes()):
    app = Celery(backend="cache+memory://", result_serializer=serializer, accept_content=[serializer])
    print(type(app.backend.decode_result(payload)["result"]).__name__)
"""


@pytest.mark.skipif(celery_python() is None, reason="needs real Celery")
def test_celery_reads_records_that_have_corrections(tmp_path):
    rows = [
        ("json", "keywords", "ApiError"),
        ("json", "botocore", "NoSuchKey"),
        ("json", "file", "FileNotFoundError"),
        ("pickle", "httpx", "HTTPStatusError"),
        ("pickle", "celeriac", "TaskError"),
    ]
    records = []
    for serializer, name, _ in rows:
        head = RecordHead("id", serializer=SERIALIZERS[serializer])
        records.append((serializer, encode_failure(head, ERRORS[name](), None, 1.0).payload))
    (tmp_path / "records").write_bytes(pickle.dumps(records))
    (tmp_path / "reader.py").write_text(CELERY_READER)
    printed = run_python(["reader.py"], cwd=tmp_path, python=celery_python())
    assert printed.stdout.split() == [class_name for _, _, class_name in rows], printed.stderr

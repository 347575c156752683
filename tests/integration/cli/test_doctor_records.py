"""``celeriac doctor`` checks each kind of record that ``migrate`` moves, unless no change of the code can break it."""

from collections.abc import Iterator
from dataclasses import make_dataclass
from typing import get_args

import pytest

from celeriac import Celeriac, chord, durable, group
from celeriac._core.model.message import Bury, Settlement
from celeriac.cli.commands.doctor.release_checks import check_release
from celeriac.cli.commands.doctor.source_checks import Source
from celeriac.operations.migrate.contents import KindName
from support.deploy import url_of
from support.memory_app import drain, plain_environment
from support.waiting import eventually

pytestmark = pytest.mark.slow

__all__ = ["drain", "plain_environment"]

OLD = make_dataclass("Page", [("text", str)])
NEW = make_dataclass("Page", [("text", str), ("language", str)])
PAGE = {"text": "hello"}
HOUR_S = 3600


def release(url, model):
    app = Celeriac("jobs", broker=url, set_as_current=False)

    def task(**options):
        return lambda function: app.task(name=function.__name__, shared=False, **options)(function)

    def read_pages(cursor: model | None) -> Iterator[model]:
        yield OLD("hello")
        raise OSError

    @task()
    def parse() -> model:
        return OLD("hello")

    @task()
    def index(pages: list[model]): ...

    @task()
    def compare(pages: tuple[model, model]): ...

    @task()
    def publish(page: model): ...

    @task(durable=True, autoretry_for=[OSError], default_retry_delay=HOUR_S)
    def agent(kind):
        if kind == "event":
            durable.wait_for("page", model)
        elif kind == "call":
            durable.call("parse", half_finished(app))
        else:
            durable.loop("read", read_pages)

    return app


def half_finished(app):
    return group(app.signature("parse"), app.signature("parse", countdown=HOUR_S))


def store_calls(app):
    app.send_task("publish", [PAGE], countdown=HOUR_S)


def store_blob(app):
    app.send_task("publish", [{"text": "long" * 1000}], countdown=HOUR_S)


def store_chords(app):
    for body in ("index", "compare"):
        chord(half_finished(app), app.signature(body), app=app).delay()


def store_failure(app):
    app.send_task("publish", [PAGE])
    broker = app._celeriac.producer.broker()
    (delivery,) = eventually(lambda: broker.take(["celery"], 1, 0.1))
    broker.settle([Settlement(delivery.receipt, Bury("the disk is full", failed=True))])


CHECKED = [
    ("waiting tasks", store_calls, "error: this code cannot run 1 call of publish (1 delayed"),
    ("blobs", store_blob, "error: this code cannot run 1 call of publish (1 delayed"),
    ("chords", store_chords, "error: this code cannot run 1 call of index (1 in chords"),
    ("failures and dead letters", store_failure, "note: a retry would not help 1 call of publish (1 failed"),
    ("failures of other brokers", store_failure, "note: a retry would not help 1 call of publish (1 failed"),
    ("state keys", lambda app: app.schedules.add("hourly", "publish", HOUR_S, args=[PAGE]), "(1 scheduled"),
    ("state keys", lambda app: app.send_task("agent", ["event"], task_id="reader"), "the unread event 'page'"),
    ("state keys", lambda app: app.send_task("agent", ["call"]), "error: this code cannot continue 1 journal"),
    ("state keys", lambda app: app.send_task("agent", ["loop"]), "error: this code cannot continue 1 journal"),
]
UNCHECKED = {
    "results": "the program that reads one chooses its type, and most do not name their task",
    "history and index entries": "only Celeriac reads them",
    "pauses": "they hold no value",
    "revocations": "they hold no value",
    "commits of atomic tasks": "one is read only for a call that is still stored, which is checked with its later steps",
}


def report(app):
    findings = check_release(app, Source(), sample=100, peek=False, replay=True)
    return "\n".join(f"{finding.level}: {finding.message}" for finding in findings)


def test_each_kind_of_record_is_checked_or_exempt():
    assert {kind for kind, _, _ in CHECKED} ^ UNCHECKED.keys() == set(get_args(KindName))


@pytest.mark.parametrize(
    "store_name", ["sqlite", *(pytest.param(name, marks=pytest.mark.proof) for name in ("redis", "postgres"))]
)
@pytest.mark.parametrize(("kind", "store", "finding"), CHECKED)
def test_a_record_that_no_longer_fits_its_model_is_found(request, tmp_path, drain, store_name, kind, store, finding):
    url = url_of(request, store_name, tmp_path)
    settings = {
        "result_backend": url,
        "state_backend": url,
        "task_blob_bytes_min": 3000,
        "task_blob_store": str(tmp_path),
    }
    broker = request.getfixturevalue("rabbit_url") if kind == "failures of other brokers" else url
    with release(broker, OLD) as old, release(broker, NEW) as new:
        old.conf.update(settings)
        new.conf.update(settings)
        store(old)
        drain(old)
        old.AsyncResult("reader").notify("page", PAGE)
        assert not any(word in report(old) for word in ("error:", "warning:", "a retry"))
        assert finding in report(new)
        assert "language" in report(new)


def test_events_that_are_passed_over_or_early_are_no_errors(tmp_path, drain):
    with release(f"sqlite:///{tmp_path}/celeriac.db", NEW) as app:
        result = app.send_task("agent", ["event"])
        result.notify("page", PAGE)
        result.notify("later")
        drain(app)
        assert "error" not in report(app)
        assert "note: did not check 1 unread event" in report(app)

"""Which release a worker runs: in the status, in the history, and in the warning about a forgotten worker."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from celeriac import Celeriac
from celeriac._core.monitoring.worker_registry import WorkerRecord, WorkerRegistry
from celeriac.cli import main
from celeriac.console import console_app
from support.console import runs_of, serving
from support.untidy.world import IDLE_QUEUES
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

SOURCE = """
from celeriac import Celeriac

app = Celeriac("jobs")
app.conf.worker_release = "v1"

@app.task
def work(): ...
"""


def registry_of(app: Celeriac) -> WorkerRegistry:
    return WorkerRegistry(app._celeriac.state_store.open("this test"))


def mixed_warnings(app: Celeriac) -> list[str]:
    warnings = app.operations.health.warnings(timeout_s=0.1)
    return [warning.text for warning in warnings if warning.kind == "mixed_releases"]


@pytest.fixture(scope="module")
def app(tmp_path_factory) -> Iterator[Celeriac]:
    """Two releases that have run a task each. They share ``fresh``, and ``stale``, which was mixed before they started."""
    folder = tmp_path_factory.mktemp("releases")
    (folder / "jobs.py").write_text(SOURCE)
    with closing(Site(folder)) as site:
        now = time.time()
        earlier = WorkerRecord("gone@box", ("stale",), now + 600, release="v0", mixed_since_at={"stale": now - 3600})
        registry_of(site.app).write(earlier)
        for name, environment in (("old", {}), ("new", {"CELERY_WORKER_RELEASE": "v2"})):
            site.start_worker("-c", "1", "-n", f"{name}@box", "-Q", f"{name},fresh,stale", environment=environment)
            runs_of(site.app, site.send("work", queue=name, task_id=name).id)
            eventually(lambda: len(site.app.operations.workers.records()) > len(site.workers))
        registry_of(site.app).remove([earlier.name])
        yield site.app


def test_the_status_shows_the_label_from_the_setting_or_the_environment(app, capsys, monkeypatch):
    expected = {"old@box": "v1", "new@box": "v2"}
    command = ["status", "-d", "old@box,new@box", "-t", "15"]
    assert main([*command, "--json"], app=app) == 0
    assert {name: node["release"] for name, node in json.loads(capsys.readouterr().out).items()} == expected
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "200")
    assert main(["--no-color", *command], app=app) == 0
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if "@box" in line]
    assert {row[0]: row[-1] for row in rows} == expected


def test_the_history_filters_by_release_and_by_worker(app, capsys):
    with serving(console_app(app)) as console:
        for filters, releases in (
            ({}, ["v2", "v1"]),
            ({"release": "v1"}, ["v1"]),
            ({"worker": "new@box"}, ["v2"]),
            ({"worker": "new@box", "release": "v1"}, []),
        ):
            assert [run.release for run in app.history.search(**filters).runs] == releases
            assert main(["history", "--json", *(f"--{name}={value}" for name, value in filters.items())], app=app) == 0
            listed = console.get("/api/tasks", params={"tab": "runs", **filters}).json()["tasks"]
            for runs in (json.loads(capsys.readouterr().out)["runs"], listed):
                assert [run["release"] for run in runs] == releases


@pytest.mark.parametrize(("command", "text"), [("history", "old@box, release v1"), ("task", ", release v1, ")])
def test_a_run_is_shown_with_its_release(app, capsys, command, text):
    assert main([command, "old"], app=app) == 0
    assert text in capsys.readouterr().out


def test_the_hour_begins_with_the_second_release_and_outlasts_the_workers(app):
    new, _old = app.operations.workers.records()
    assert new.mixed_since_at.keys() == {"fresh", "stale", *IDLE_QUEUES}
    assert mixed_warnings(app) == [
        "Different releases have shared queues for over an hour: stale (v1 on old@box; v2 on new@box)."
    ]


@pytest.mark.parametrize(
    ("other", "mixed_s", "warns"),
    [
        ({"release": "v1"}, 3600, True),
        ({"release": None}, 3600, True),
        ({"release": "v1"}, 3300, False),
        ({"release": "v2"}, 3600, False),
        ({"release": "v1", "queues": ("reports",)}, 3600, False),
        ({"release": "v1", "seen_at": 0.0}, 3600, False),
    ],
)
def test_only_another_release_that_still_shares_the_queue_warns(tmp_path, other, mixed_s, warns):
    with Celeriac(broker=f"sqlite:///{tmp_path}/celeriac.db", set_as_current=False) as app:
        common = {"queues": ("mail",), "seen_at": time.time() + 600}
        since_at = {"mail": time.time() - mixed_s}
        registry_of(app).write(WorkerRecord("new@box", **common, release="v2", mixed_since_at=since_at))
        registry_of(app).write(WorkerRecord("other@box", **common | other))
        assert bool(mixed_warnings(app)) is warns

"""`celeriac logtool`, on the lines that a worker writes."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest

from celeriac import Celeriac
from celeriac._core.logs.setup import LogOptions, setup_logs
from celeriac._core.logs.tasks import task_received, task_revoked
from celeriac._core.model.message import Head
from celeriac.cli import main
from celeriac.testing import Sandbox


@pytest.mark.parametrize("as_json", [False, True])
def test_each_subcommand_reads_a_workers_log(tmp_path: Path, as_json: bool, capsys: pytest.CaptureFixture[str]):
    app, path = Celeriac("logged", set_as_current=False), str(tmp_path / "w.log")
    divide = app.task(name="divide")(lambda n: 1 / n)
    undo = setup_logs(LogOptions("INFO", path, json=as_json, redirect_stdouts=False))
    try:
        with Sandbox(app):
            divide.delay(1).get()
            divide.apply_async([0], task_id="zero").get(propagate=False)
        task_received(Head("zero", "divide"))  # as when the node's file is read after a child's
        task_received(Head("lost", "other"))
        task_received(Head("late", "other"))
        task_revoked(Head("late", "other"), "expired")
        logging.getLogger("shop").info("opened")
    finally:
        undo()

    def run(subcommand: str) -> list[str]:
        assert main(["logtool", subcommand, path]) == 0
        return capsys.readouterr().out.splitlines()

    counts = ["Task total: 4", "Task errors: 1", "Task success: 1", "Task completed: 3"]
    assert run("stats") == ["Report", "======", *counts, "Tasks", "=====", "divide: 2", "other: 2"]
    assert run("incomplete") == ["Did not complete: other[lost]"]
    (error,) = run("errors")
    assert "divide[zero] raised unexpected: ZeroDivisionError" in error
    assert run("traces")[:2] == [error, "Traceback (most recent call last):"]
    assert run("debug")[-1].endswith("INFO/MainProcess] opened")

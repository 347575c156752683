"""Dead letters and revocations are kept in the store, so clients can change them without a worker."""

from __future__ import annotations

from pathlib import Path

from support.scenarios.stage import Stage
from support.waiting import eventually
from support.workers import lines


def dead_letters_are_found_and_revived(stage: Stage, *, letters: int) -> None:
    """Tasks that killed their process three times are listed, searched, revived one by one and in bulk, and run."""
    jobs = stage.jobs
    stage.jobs.noop.delay()
    doomed = [jobs.fatal_unless.delay("repaired", f"customer-{number}").id for number in range(letters)]
    worker = stage.start("-c", "2")
    eventually(lambda: stage.count("dead") == letters, 10 + 5 * letters)
    assert len(lines(stage.folder / "fatal")) == 3 * letters
    listed = stage.command_json("failures", "list", "--dead", "--parked", "-n", "0")
    assert {letter["id"] for letter in listed} == set(doomed)
    assert all("SIGKILL" in letter["reason"] for letter in listed)
    (match,) = stage.command_json("failures", "list", "--match", "customer-1'")
    assert match["id"] == doomed[1]
    assert len(stage.command_json("failures", "list", "--task", "jobs.fatal_unless", "-n", "2")) == 2
    Path(stage.folder / "repaired").touch()
    assert "Retried 1 task" in stage.command("retry", doomed[1])
    assert jobs.app.AsyncResult(doomed[1]).get(timeout=20) == "customer-1"
    assert stage.count("dead") == letters - 1
    assert f"Retried {letters - 1}" in stage.command("retry", "--yes", "--task", "jobs.fatal_unless")
    for number, task_id in enumerate(doomed):
        assert jobs.app.AsyncResult(task_id).get(timeout=20) == f"customer-{number}"
    assert stage.count("dead") == 0
    assert worker.process.poll() is None


def cancelled_tasks_never_run(stage: Stage, *, tasks: int, workers: int) -> None:
    """Tasks that are revoked while no worker is up never run, and end as REVOKED."""
    jobs = stage.jobs
    with jobs.app.batch():
        doomed = [jobs.trace.delay() for _ in range(tasks)]
        doomed += [jobs.trace.apply_async(countdown=0.5) for _ in range(tasks)]
        spared = [jobs.trace.delay() for _ in range(tasks)]
    for result in doomed:
        result.revoke()
    crowd = [stage.begin("-c", "1") for _ in range(workers)]
    for worker in crowd:
        worker.ready(20 + 2 * workers)
    stage.await_final([result.id for result in doomed + spared], 20)
    assert {result.state for result in doomed} == {"REVOKED"}
    assert {result.state for result in spared} == {"SUCCESS"}
    assert set(stage.runs()) == {result.id for result in spared}

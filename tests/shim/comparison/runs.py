"""Run the probe with real Celery and with the compatibility package."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import redis

from shim.comparison.differences import Facts
from shim.comparison.probe.records import FACTS, PLAN, REDIS_VARIABLE, TIMEOUT_VARIABLE
from support.paths import ROOT, SHIM_PYTHON
from support.processes import Process, start_python
from support.waiting import WAIT_S

_WAIT_S = 2 * WAIT_S
"""The limit of each wait in the probe."""
_STAGE_TIMEOUT_S = 2 * _WAIT_S
"""Longer than a wait, so that the probe itself can say what it has waited for."""
_IGNORED_VARIABLES = ("CELER", "C_", "DJANGO", "NO_COLOR", "PYTEST")
"""The prefixes of the variables that would configure one of the libraries."""
_LOG_LENGTH_MAX = 5000


def observe_both(celery_python: Path, folder: Path, redis_url: str) -> tuple[Facts, Facts]:
    """Return the facts of Celery and those of the compatibility package. This empties the Redis database."""
    their_folder = folder / "celery"
    their_folder.mkdir()
    theirs = _observe(celery_python, their_folder, redis_url)

    our_folder = folder / "shim"
    our_folder.mkdir()
    plan = {path: names for (question, path), names in theirs.items() if question == "plan"}
    (our_folder / PLAN).write_text(json.dumps(plan))
    return theirs, _observe(SHIM_PYTHON, our_folder, redis_url)


def _observe(python: Path, folder: Path, redis_url: str) -> Facts:
    with redis.Redis.from_url(redis_url) as client:
        client.flushdb()

    for stage in ("modules", "client"):
        with _running(stage, python, folder, redis_url):
            pass
    with _running("worker", python, folder, redis_url) as worker:
        with _running("caller", python, folder, redis_url):
            pass
        worker.terminate()

    facts: Facts = {}
    for line in (folder / FACTS).read_text().splitlines():
        question, path, answer = json.loads(line)
        facts.setdefault((question, path), answer)
    return facts


@contextmanager
def _running(stage: str, python: Path, folder: Path, redis_url: str) -> Iterator[Process]:
    """Start a stage, and expect it to succeed after the block. None of its processes is left in any case."""
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith(_IGNORED_VARIABLES)},
        REDIS_VARIABLE: redis_url,
        TIMEOUT_VARIABLE: str(_WAIT_S),
        "C_FORCE_ROOT": "1",
        "PYTHONHASHSEED": "0",
        "PYTHONPATH": str(ROOT / "tests"),
        "TZ": "UTC",
    }
    log = folder / "probe.log"
    # A fork server has imported modules already, which would change the facts.
    process = start_python(
        ["-m", "shim.comparison.probe", stage],
        cwd=folder,
        log=log,
        env=environment,
        python=python,
        new_interpreter=True,
    )
    try:
        yield process
        code = process.wait(_STAGE_TIMEOUT_S)
        assert code == 0, f"the stage {stage} has failed with {python}:\n{log.read_text()[-_LOG_LENGTH_MAX:]}"
    finally:
        with suppress(ProcessLookupError):  # all have ended
            os.killpg(process.pid, signal.SIGKILL)
        process.wait(_STAGE_TIMEOUT_S)

"""Workers run on builds of Python that lack optional names of the standard library, as conda-forge's do.

`.ci/interpreters` also runs this file under each supported version of Python.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from .conftest import SCALE, running

# CPython defines each of these only if the C headers that it was built against do.
SITECUSTOMIZE = """
import fcntl, os, pathlib, select, signal

for module, prefixes in (
    (os, ("memfd_create", "MFD_", "pidfd_", "P_PIDFD", "eventfd", "EFD_", "timerfd_", "copy_file_range", "getrandom")),
    (select, ("EPOLLEXCLUSIVE",)),
    (signal, ("pidfd_",)),
    (fcntl, ("F_OFD_", "F_ADD_SEALS", "F_SETPIPE_SZ")),
):
    for name in [name for name in vars(module) if name.startswith(prefixes)]:
        delattr(module, name)
pathlib.Path("names-are-hidden").touch()
"""


POOLS = {"sqlite": "prefork,asyncio", "redis": "solo", "rabbit": "threads"}
CASES = [
    pytest.param(broker, pools, marks=() if pools == POOLS[broker] else pytest.mark.proof)
    for broker in POOLS
    for pools in POOLS.values()
]


@pytest.mark.parametrize(("broker_url", "pools"), CASES, indirect=["broker_url"])
def test_a_worker_runs_without_optional_names(tmp_path: Path, broker_url: str, pools: str) -> None:
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(SITECUSTOMIZE)
    path = os.pathsep.join([str(tmp_path / "site"), *filter(None, [os.environ.get("PYTHONPATH")])])
    with running(tmp_path, "-P", pools, "-c", "1", url=broker_url, environment={"PYTHONPATH": path}) as (app, worker):
        assert (tmp_path / "names-are-hidden").exists()
        assert app.send_task("process_jobs.add", (2, 3)).get(timeout=20 * SCALE) == 5
        assert app.send_task("process_jobs.add_async", (3, 4)).get(timeout=20 * SCALE) == 7
        assert worker.stop() == 0
        assert "wakeups are unavailable" not in worker.output()
        assert "Traceback" not in worker.output()

"""What a worker asks its broker in a process of its own, and what becomes of that when the process dies."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.posix("needs fork")

ASKED = """
import os, signal, sys
from celeriac import Celeriac
from celeriac.cli.failure import CommandError
from celeriac.cli.commands.worker.probe import Probe

deaths, forks = int(sys.argv[1]), []
os.register_at_fork(
    before=lambda: forks.append(1), after_in_child=lambda: len(forks) <= deaths and os.kill(os.getpid(), signal.SIGKILL)
)
probe = Probe(Celeriac("app", broker="sqlite:///q.db"))
try:
    print(len(forks), probe.answer().shared, len(forks))
except CommandError as failure:
    print(len(forks), failure.message, failure.exit_code)
try:
    os.waitpid(-1, 0)
except ChildProcessError:
    print("no process left")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("deaths", "said"),
    [
        (0, "1 True 1"),
        (1, "1 True 2"),
        (9, "2 The process that checks the broker was killed twice, by signal 9. 69"),
    ],
)
def test_when_the_process_that_asks_is_killed_another_one_asks_once(tmp_path: Path, deaths: int, said: str) -> None:
    done = subprocess.run(
        [sys.executable, "-c", ASKED, str(deaths)],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout.splitlines() == [said, "no process left"], done.stderr


@pytest.mark.slow
def test_an_unexpected_error_of_a_driver_is_shown_as_it_is(tmp_path: Path) -> None:
    (tmp_path / "sqlalchemy.py").write_text("raise TypeError('this release is too old')")
    done = subprocess.run(
        [sys.executable, "-m", "celeriac", "--result-backend", "db+sqlite:///results.db", "worker"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 70
    assert "could not be opened: TypeError: this release is too old" in done.stderr
    assert 'sqlalchemy.py", line 1' in done.stderr

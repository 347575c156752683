"""Both ways in which the manual fills a bundle again send each mail once, after the sender was killed in mid-fill."""

from __future__ import annotations

import signal
from contextlib import closing
from pathlib import Path
from textwrap import dedent

import psycopg
import pytest

from support import manual
from support.processes import run_python
from support.recipes import files_in
from support.waiting import WAIT_S
from support.workers import Site

pytestmark = pytest.mark.slow

FILES = files_in((manual.DOCS / "tasks/bundles.md").read_text(encoding="utf-8"))

_COUNTS_AT_THE_END = f"""
import time
deadline = time.monotonic() + {WAIT_S * 3}
while app.bundle("campaign").state != "ended" and time.monotonic() < deadline:
    time.sleep(0.05)
print(app.bundle("campaign").state, *app.bundle("campaign").counts().values())
"""


def _save(folder: Path, module: str, changes: dict[str, str]) -> None:
    text = FILES[f"{module}.py"]
    for shown, changed in changes.items():
        assert shown in text
        text = text.replace(shown, changed)
    (folder / f"{module}.py").write_text(text, encoding="utf-8")


def _run(folder: Path, module: str, code: str, returncode: int = 0) -> str:
    program = f"import os, signal\nfrom {module} import *\n{dedent(code)}"
    done = run_python(["-c", program], cwd=folder, timeout_s=WAIT_S * 4)
    assert done.returncode == returncode, done.stdout + done.stderr
    return done.stdout.strip()


def _mails_and_counts(folder: Path, module: str) -> tuple[list[int], str]:
    """Let a worker end the bundle, and return the addresses of all mails, and the bundle's state and counts."""
    with closing(Site(folder, module)) as site:
        site.start_worker("-c", "1")
        counts = _run(folder, module, _COUNTS_AT_THE_END)
    return sorted(map(int, (folder / "mails.txt").read_text().split())), counts


_NOTE_THE_MAIL = 'with open("mails.txt", "a") as file: print(address, file=file)'


def test_lots_in_transactions_are_sent_and_counted_once(tmp_path: Path, postgres_url: str):
    changes = {
        "postgresql+psycopg://localhost/shop": postgres_url.replace("://", "+psycopg://"),
        "LIMIT 10000": "LIMIT 10",
        'print(f"Mail to {address}")': _NOTE_THE_MAIL,
    }
    _save(tmp_path, "newsletter", changes)
    with psycopg.connect(postgres_url) as connection:
        connection.execute(
            "CREATE TABLE recipient AS SELECT id, id::text AS address, false AS queued FROM generate_series(0, 34) id"
        )

    killed_before_the_second_commit = """
        from sqlalchemy import event
        commits = []

        @event.listens_for(engine, "commit")
        def die(connection):
            commits.append(connection)
            if len(commits) == 2:
                os.kill(os.getpid(), signal.SIGKILL)

        fill("campaign")
    """
    _run(tmp_path, "newsletter", killed_before_the_second_commit, -signal.SIGKILL)
    with psycopg.connect(postgres_url) as connection:
        assert connection.execute("SELECT count(*) FROM recipient WHERE queued").fetchone() == (10,)

    _run(tmp_path, "newsletter", 'fill("campaign")')
    assert _mails_and_counts(tmp_path, "newsletter") == ([*range(35)], "ended 0 35 0 0")


@pytest.mark.proof  # in CI, the page's own example shows this for a block that raises
def test_unique_calls_are_sent_once_and_counted_twice(tmp_path: Path):
    changes = {'Celeriac("mails")': 'Celeriac("mails", broker="sqlite:///tasks.db")', " ...": f"\n    {_NOTE_THE_MAIL}"}
    _save(tmp_path, "mails", changes)

    # A block publishes its first 1,000 calls before its end.
    fill = """
        with app.bundle("campaign"):
            for number in range(1020):
                if number == {killed_at}:
                    os.kill(os.getpid(), signal.SIGKILL)
                send.delay(7, str(number))
    """
    _run(tmp_path, "mails", fill.format(killed_at=1010), -signal.SIGKILL)
    _run(tmp_path, "mails", fill.format(killed_at=None))
    assert _mails_and_counts(tmp_path, "mails") == ([*range(1020)], "ended 0 2020 0 0")

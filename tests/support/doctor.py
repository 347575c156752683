"""Running ``celeriac doctor`` on a project, and reading its findings."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path
from textwrap import dedent
from typing import Any

from support.processes import run_python

ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("CELERY_")}


def write(folder: Path, **modules: str) -> None:
    for name, text in modules.items():
        (folder / f"{name}.py").write_text(dedent(text))


def doctor(folder: Path, line: str, code: int = 0, python: Any = sys.executable, **variables: str) -> Any:
    """Run the command line, and return its findings if it asks for JSON, else its output."""
    done = run_python(["-m", "celeriac", *line.split()], cwd=folder, env={**ENVIRONMENT, **variables}, python=python)
    assert done.returncode == code, done.stdout + done.stderr
    if "--json" not in line:
        return done.stdout
    answer = json.loads(done.stdout)
    assert answer["ok"] == (code == 0)
    return answer["findings"]


def assert_marked_lines(folder: Path, findings: list[dict[str, Any]]) -> None:
    marked = [
        (str(file.relative_to(folder)), number, *mark.groups())
        for file in sorted(folder.rglob("*.py"))
        for number, line in enumerate(file.read_text().splitlines(), 1)
        if (mark := re.search(r"# (error|warning|note): (.*)", line))
    ]
    reported = sorted(
        (finding["file"], finding["line"], finding["level"], finding["message"])
        for finding in findings
        if finding["file"]
    )
    assert [finding[:3] for finding in reported] == [mark[:3] for mark in marked], reported
    for (*_, message), (*_, words) in zip(reported, marked, strict=True):
        assert words in message


def messages(findings: list[dict[str, Any]], check: str) -> str:
    return "\n".join(f"{finding['level']}: {finding['message']}" for finding in findings if finding["check"] == check)

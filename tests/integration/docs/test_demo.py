"""The demo does what it says, and notices when it does not."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from support.paths import ROOT
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow

DEMO = ROOT / "examples" / "demo.py"
RUN_S = 50 * SCALE


def _demo(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
    command = [sys.executable, str(DEMO), "--timeout", "40", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=RUN_S, check=False)


@pytest.mark.never_rerun
def test_every_file_is_counted_once_although_a_process_is_killed(tmp_path: Path):
    for number in range(200):
        (tmp_path / f"{number}.py").write_text("a line of words\n" * number)
    (tmp_path / "empty").touch()
    (tmp_path / "no end of line").write_text("one two")
    (tmp_path / "0.pyc").write_bytes(b"\0 no lines\nand no words\n")
    (tmp_path / "link").symlink_to(tmp_path / "0.py")
    os.mkfifo(tmp_path / "pipe")
    done = _demo(str(tmp_path))
    assert done.returncode == 0, done.stdout + done.stderr
    assert "203 files" in done.stdout
    assert "lost: 0, counted twice: 0" in done.stdout
    assert "was killed with SIGKILL" in done.stdout
    lines = sum(range(200))
    words = 4 * lines + 2
    assert re.search(rf"all\W+203\W+{lines:,}\W+{words:,}\W", done.stdout), done.stdout


def test_a_folder_without_files_is_an_error_that_says_so(tmp_path: Path):
    done = _demo(str(tmp_path))
    assert done.returncode == 2
    assert "no file below" in done.stderr


CHECK = """
import sys
sys.path.insert(0, {folder!r})
import demo, survey
answer = survey.Answer(pid=1, **survey.survey_file({file!r}))
assert demo.report([{file!r}], demo.Run(answers=[answer], seconds=1.0, killed=1, ends=1))
assert answer["functions"] == 2
for wrong in ({{"lines": 3}}, {{"functions": 3}}, {{"path": "other"}}):
    assert not demo.report([{file!r}], demo.Run(answers=[answer | wrong], seconds=1.0, killed=1, ends=1))
assert not demo.report([{file!r}], demo.Run(answers=[answer], seconds=1.0, killed=1, ends=2))
assert not demo.report([{file!r}], demo.Run(answers=[answer], seconds=1.0, killed=1, ends=0))
assert not demo.report([{file!r}], demo.Run(answers=[], seconds=1.0))
"""


def test_a_difference_from_the_plain_loop_is_noticed(tmp_path: Path):
    file = tmp_path / "a.py"
    file.write_text("def one():\n    async def two(): ...\n")
    # In a process of its own: importing the demo's tasks makes their app the current one.
    code = CHECK.format(folder=str(DEMO.parent), file=str(file))
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "src")}
    done = subprocess.run(
        [sys.executable, "-c", code], env=environment, capture_output=True, text=True, timeout=RUN_S, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.proof
def test_the_console_demo_shows_runs_and_incidents_and_ends_cleanly(tmp_path: Path):
    (tmp_path / "a.py").write_text("def one(): ...\n")
    command = [sys.executable, str(DEMO.with_name("console_demo.py")), "--port", "0", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as demo:
        try:
            _, *pasted = (demo.stdout.readline() for _ in range(3))
            url = demo.stderr.readline().split()[-1]
            runs = f"{url}/api/tasks?tab=succeeded&task=survey.summarize"
            eventually(lambda: httpx.get(runs, timeout=RUN_S, trust_env=False).json()["tasks"], RUN_S)
            with httpx.Client(base_url=f"{url}/api", timeout=RUN_S, trust_env=False) as api:
                groups = [each for each in api.get("/failures").json()["groups"] if each["task"] == "survey.price"]
                assert [each["count"] for each in groups] == [5001, 20]
                assert "survey.price" in api.get("/workflows?state=failed").text
                assert "umbrella" in api.get("/queues/counts?queue=exports&by=tenant").text
                assert "survey.upload" in api.get("/workers").text
                expected = [("survey.statement", "globex"), ("survey.thumbnail", "survey.thumbnail")]

                def outliers() -> list[tuple[str, str]]:
                    found = api.get("/stats/outliers").json()["outliers"]
                    return [(each["task"], each["stats"]["name"]) for each in found]

                eventually(lambda: set(expected) <= set(outliers()), RUN_S)
                eventually(lambda: "late_queue" in api.get("/warnings").text, RUN_S)
            assert any(line.startswith("Webhook: ") and "too long in queues: exports" in line for line in demo.stdout)
            shell = ["sh", "-c", "".join(pasted)]
            assert "survey.price" in subprocess.check_output(shell, cwd=tmp_path, text=True, timeout=RUN_S)
        finally:
            demo.terminate()
    assert demo.returncode == 0

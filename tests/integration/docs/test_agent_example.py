"""examples/agent. test_sessions.py runs it on a worker, and tests/browser/test_agent.py in a browser."""

import os
import re
import shutil
import sys

import pytest

from support.paths import ROOT
from support.processes import run_python
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow

EXAMPLE = ROOT / "examples" / "agent"


@pytest.mark.proof  # CI runs the example as docs/durable/agents.md describes
@pytest.mark.skipif(sys.version_info < (3, 11), reason="Pydantic AI needs Python 3.11")
def test_its_own_tests_pass(tmp_path):
    folder = shutil.copytree(EXAMPLE, tmp_path / "agent")
    process = run_python(
        ["-m", "pytest", "-q"], cwd=folder, env={**os.environ, "AGENT_MODEL": ""}, timeout_s=4 * WAIT_S
    )
    assert process.returncode == 0, process.stdout + process.stderr


def test_the_excerpts_of_its_page_are_its_code():
    page = (ROOT / "docs" / "durable" / "agents.md").read_text(encoding="utf-8")
    excerpts = re.findall(r"(?ms)^```(?:py|js)\n(.*?)^```$", page)
    code = "".join((EXAMPLE / name).read_text(encoding="utf-8") for name in ("assistant.py", "service.py", "page.html"))
    assert excerpts
    for excerpt in excerpts:
        assert " ".join(excerpt.split()) in " ".join(code.split())

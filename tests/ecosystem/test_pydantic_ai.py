"""The tests of `celeriac.contrib.pydantic_ai` on the oldest and the newest version that it supports, with MCP."""

import subprocess

import pytest

from ecosystem.conftest import install_python
from support.paths import ROOT

TESTS = ("tests/unit/contrib/test_pydantic_ai.py", "tests/integration/contrib/test_pydantic_ai.py")


@pytest.mark.timeout(900)
@pytest.mark.parametrize("version", ["2.80.0", "2.85.0"])
def test_the_adapter_works_with(version):
    tools = ("pytest", "pytest-timeout", "hypothesis", "pytest-xdist", "redis", "pika", "fastmcp-slim[server]")
    python = install_python(f"pydantic-ai-{version}", f"pydantic-ai-slim[mcp]=={version}", *tools)
    command = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", "", *TESTS]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "skipped" not in done.stdout

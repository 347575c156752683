"""The migration guide's way from the compatibility package back to Celery."""

import os
import re
import subprocess
import sys

import pytest

from ecosystem.conftest import path_with
from support.paths import ROOT

GUIDE = ROOT / "docs/celery/switching.md"


@pytest.mark.parametrize("installer", ["pip", "uv"])
def test_the_commands_of_the_guide_restore_celery(tmp_path, installer):
    folder = tmp_path / "environment"
    environment = {**os.environ, "PATH": path_with(folder / "bin/python"), "VIRTUAL_ENV": str(folder)}

    def run(*words):
        done = subprocess.run(words, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    run(sys.executable, "-m", "venv", folder)
    run("pip", "install", "uv", ROOT, ROOT / "shim")
    (tmp_path / "requirements.txt").write_text("celery==5.7.0\n")
    (block,) = re.findall(r"^pip uninstall -y celery celeriac\n.*", GUIDE.read_text(), re.MULTILINE)
    for line in block.splitlines():
        command = line if installer == "pip" else f"uv {line.replace(' -y', '')}"
        run(*command.split())
    assert run("python", "-c", "import celery.app, sys; print('celeriac' in sys.modules)") == "False\n"
    assert run("celery", "--version").startswith("5.7.0")

"""Each further extra at its minimum. `make test-lowest` installs the libraries of each into a folder of its own."""

import os
import subprocess
from pathlib import Path

import pytest

from support.paths import ROOT

pytestmark = pytest.mark.slow

ENVIRONMENT = ROOT / ".venvs/lowest-extras"
OVERLAYS = sorted(ENVIRONMENT.glob("overlays/*"))


@pytest.mark.parametrize("overlay", OVERLAYS, ids=lambda folder: folder.name)
def test_the_extra_can_be_imported_and_configured(tmp_path, overlay):
    command = [ENVIRONMENT / "bin/python", Path(__file__).with_name("use_extra.py"), overlay.name]
    environment = os.environ | {"PYTHONPATH": str(overlay)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr

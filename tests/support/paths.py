"""Where things are in the repository."""

from __future__ import annotations

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCE = ROOT / "src"
VECTORS = ROOT / "tests" / "golden" / "vectors"
"""Messages and records that were captured from other software."""
BROKEN_WORKER = ROOT / "tests" / "support" / "broken_worker.py"
APPS = ROOT / "tests" / "support" / "apps"
"""The apps that workers under test run. A test copies one into the worker's directory."""
AS_MACOS = ROOT / "tests" / "support" / "as_macos"
"""With this folder on its ``PYTHONPATH``, a process takes the paths of macOS."""
IS_AS_MACOS = str(AS_MACOS) in os.environ.get("PYTHONPATH", "").split(os.pathsep)
"""Whether this is `make test-as-macos`. A process without that folder on its path has another clock for SQLite."""
HAS_PROC = Path("/proc/self").exists()
SHIM_PYTHON = ROOT / ".venvs" / "shim" / "bin" / "python"
"""The interpreter in which `import celery` is Celeriac. `make peers` makes it."""


def celery_python() -> Path | None:
    """The interpreter of the environment with the real Celery, or None. `make peers` makes one."""
    folder = Path(os.environ.get("CELERIAC_CELERY_VENV", ROOT / ".venvs" / "celery"))
    python = folder / "bin" / "python"
    return python if python.exists() else None

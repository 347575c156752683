"""The environment with the other task queues."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from bench import ROOT
from bench.redis_server import BenchError

PEERS_VENV = ROOT / ".venvs" / "peers"
PEERS = (
    "celery[redis]",
    "dramatiq[redis]",
    "hiredis",
    "huey",
    "procrastinate",
    "psycopg[binary]",
    "taskiq",
    "taskiq-redis",
    "uvloop",
)


def peer_versions(names: Sequence[str]) -> dict[str, str]:
    """Return the installed version of each of these peers."""
    if not names:
        return {}
    code = "import sys; from importlib.metadata import version; print(*map(version, sys.argv[1:]))"
    done = subprocess.run([peers_python(), "-c", code, *names], capture_output=True, text=True, timeout=60, check=True)
    return dict(zip(names, done.stdout.split(), strict=True))


def peers_python() -> str:
    """Return the interpreter of the peers' environment, which is installed on first use."""
    return installed_python(PEERS_VENV, PEERS)


def installed_python(folder: Path, requirements: Sequence[str], base_python: str = sys.executable) -> str:
    """Return the interpreter of an environment, which gets these arguments of ``pip install`` on first use."""
    python = folder / "bin" / "python"
    if not (folder / ".installed").exists():
        print(f"installing the peers into {folder}", file=sys.stderr)
        steps = (
            [base_python, "-m", "venv", str(folder)],
            [str(python), "-m", "pip", "install", "-q", "--disable-pip-version-check", *requirements],
        )
        for step in steps:
            done = subprocess.run(step, capture_output=True, text=True, timeout=600, check=False)
            if done.returncode:
                raise BenchError(f"the peers cannot be installed: {done.stderr.strip()[-400:]}")
        (folder / ".installed").touch()
    return str(python)

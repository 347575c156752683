"""Benchmarks. README.md in this folder lists them."""

import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
sys.path.append(str(ROOT / "tests"))  # for the servers in `support`

"""The two tiers of continuous integration, and the files that each of their processes runs.

The lists are fixed, so a test has the same predecessors in every run, and a process imports only its own files. An
entry is a file or folder below ``tests/``. Where several entries of a tier cover a file, the longest decides. Files that
share a costly server belong in one process. A run prints each process's time; move entries when those drift apart.
"""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

from support.paths import ROOT

TESTS = ROOT / "tests"

# `make test`. Its only servers are Redis and PostgreSQL, and it needs neither Celery nor the compatibility package.
_FAST = {
    "unit": ("unit",),
    "formats": ("arch", "golden", "typing", "unit/adapters", "unit/canvas", "unit/core/wire"),
    "engine": (
        "conformance/test_mutants.py",
        "conformance/test_port_table.py",
        "property/test_durable_programs.py",
        "property/test_workflows.py",
        "simulation",
        "unit/features/durable",
        "unit/worker",
    ),
    "sqlite": ("conformance/test_sqlite.py",),
    "servers": (
        "conformance/test_redis.py",
        "conformance/test_redis_bus.py",
        "integration/adapters/sql/test_worker.py",
    ),
    "workers": (
        "integration/canvas/test_chords.py",
        "integration/canvas/test_kills.py",
        "integration/worker/test_crashes.py",
        "integration/worker/test_endings.py",
        "integration/worker/test_guarantees_deaths.py",
        "integration/worker/test_repeats.py",
        "integration/worker/test_shutdown.py",
    ),
}
# The rest of `make test-all`. Of a file that both tiers list, it runs the tests that `_SLOW_TESTS` matches.
_SLOW = {
    "simulation": ("simulation",),
    "unit": ("golden", "property", "unit/inventory", "unit/core/pools"),
    "rabbitmq": ("integration/adapters/amqp",),
    "stores": ("integration/adapters",),
    "conformance": ("adapters", "conformance"),
    "celery": ("integration/contrib", "integration/suite", "interop", "portable", "shim"),
    "workers": (
        "integration/features/batches",
        "integration/features/equal_calls",
        "integration/features/output",
        "integration/worker",
    ),
    "pools": (
        "integration/adapters/server_faults",
        "integration/features/atomic",
        "integration/web",
        "integration/worker/test_green_pools.py",
        "integration/worker/test_main_process.py",
        "integration/worker/test_pool_deaths.py",
        "integration/worker/test_pool_limits.py",
        "integration/worker/test_pool_waiting.py",
        "integration/worker/test_pools.py",
        "integration/worker/test_preload.py",
        "integration/worker/test_processes.py",
        "integration/worker/test_task_state.py",
    ),
    "operations": ("integration/console", "integration/operations"),
    "other": ("integration",),
}
PROCESSES = {"fast": _FAST, "slow": _SLOW}

_SLOW_TESTS = re.compile(
    # These need another server, or Celery.
    r"\[.*(rabbit|quorum|classic|mariadb|mysql)|celerys_worker"
    # Long simulations. Ten seeds of the generated programs stay in the fast tier.
    r"|simulation/test_(lanes|named_limits)\.py|test_durable_programs\.py.*\d\d\]"
    # These fork a process for each case, or try each of Celery's options or captured frames.
    r"|unit/(core/pools|inventory)/|golden/test_(amqp|envelopes)\.py"
)


def process_of(path: Path, tier: str) -> str | None:
    """Return the name of the process that collects a file for a tier, or None if none does."""
    processes = {TESTS / entry: name for name, entries in PROCESSES[tier].items() for entry in entries}
    return next((processes[place] for place in (path, *path.parents) if place in processes), None)


def is_collected(path: Path, tier: str, process: str) -> bool:
    """Return whether a file or folder has tests for a process."""
    contains_entry = any((TESTS / entry).is_relative_to(path) for entry in PROCESSES[tier][process])
    return contains_entry or process_of(path, tier) == process


@cache
def tiers_of_file(path: Path) -> list[str]:
    """Return the tiers that list a file."""
    return [tier for tier in PROCESSES if process_of(path, tier)]


def tier_of(item: pytest.Item) -> str | None:
    """Return the one tier that runs a test, or None if neither lists its file."""
    tiers = tiers_of_file(item.path)
    if len(tiers) < 2:
        return next(iter(tiers), None)
    is_slow = "rabbit_server" in item.fixturenames or _SLOW_TESTS.search(item.nodeid)
    return "slow" if is_slow else "fast"

"""Which tests with processes and servers belong to the fast tier (`make test`). All others form the slow tier.

The fast tier has five minutes on two cores, with the unit tests. Its only servers are Redis and PostgreSQL, and it
needs neither Celery nor the compatibility package. A new file is in the slow tier until it is listed here.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from support.paths import ROOT

FAST_PATHS = tuple(
    ROOT / "tests" / path
    for path in (
        "simulation",
        # The contracts of the three stores.
        "conformance/test_memory.py",
        "conformance/test_mutants.py",
        "conformance/test_port_table.py",
        "conformance/test_redis.py",
        "conformance/test_redis_bus.py",
        "conformance/test_redis_results.py",
        "conformance/test_sql.py",
        "conformance/test_sqlite.py",
        # Real workers: each pool and each way in which a task ends, kills, shutdowns and the main features.
        "integration/adapters/redis/test_dead_workers.py",
        "integration/adapters/sql/test_worker.py",
        "integration/beat/test_beat.py",
        "integration/canvas/test_chords.py",
        "integration/canvas/test_kills.py",
        "integration/durable/test_workers.py",
        "integration/worker/test_crashes.py",
        "integration/worker/test_endings.py",
        "integration/worker/test_guarantees_deaths.py",
        "integration/worker/test_guarantees_store.py",
        "integration/worker/test_limits.py",
        "integration/worker/test_named_limits.py",
        "integration/worker/test_order.py",
        "integration/worker/test_repeats.py",
        "integration/worker/test_shutdown.py",
    )
)
_NEEDS_MORE = re.compile(r"\[.*(rabbit|quorum|classic|mariadb|mysql)|On(MariaDb|MySql)|celerys_worker", re.IGNORECASE)
"""The tests in those files that need another server, or Celery."""


def may_be_fast(path: Path) -> bool:
    """Return whether a file or folder has tests of the fast tier."""
    return any(path.is_relative_to(fast) or fast.is_relative_to(path) for fast in FAST_PATHS)


def tier_of(item: pytest.Item) -> str:
    """Return ``fast`` or ``slow`` for a test."""
    needs_more = "rabbit_server" in item.fixturenames or _NEEDS_MORE.search(item.nodeid)
    return "fast" if may_be_fast(item.path) and not needs_more else "slow"

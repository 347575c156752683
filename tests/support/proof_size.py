"""How much of the proofs runs: their size, and the sample that `make proof QUICK=1` takes."""

from __future__ import annotations

import math
import os
import re
import zlib
from collections import defaultdict
from collections.abc import Sequence

import pytest

IS_QUICK = os.environ.get("CELERIAC_PROOF_QUICK") == "1"
SIZE = float(os.environ.get("CELERIAC_PROOF_SIZE", "0.01" if IS_QUICK else "1"))
"""Multiplies the numbers of tasks, rounds and seeds of the largest proofs."""

_PROOFS_PER_PICK = 50
_ORDINARY_PER_PICK = 100
_SELDOM_INSTALLED = re.compile(r"\[.*\b(mysql|psycopg2|postgres-pool)\b")
"""Variants that are picked last, because they are skipped with the servers and drivers that `make` installs."""


def sized(count: float, least: int = 1) -> int:
    """Return `count` scaled by `SIZE`, but at least `least`."""
    return max(least, int(count * SIZE))


def examples(count: int) -> int:
    """Return how many examples a property test draws: `count` in `make proof`, otherwise a fifth."""
    return count if os.environ.get("HYPOTHESIS_PROFILE") == "proof" else count // 5


def quick_sample(items: Sequence[pytest.Item]) -> set[pytest.Item]:
    """Return one in fifty, and at least one, of each kind of proof, and one in a hundred of the ordinary tests.

    A function that only `make proof` runs is a kind. So is a class, and so are a file's further variants of ordinary
    tests. The choice depends only on the ids within each file, so it is the same in every run and for any folder.
    """
    ordinary = {item for item in items if not item.get_closest_marker("proof")}
    ordinary_functions = {_function(item) for item in ordinary}
    kinds = defaultdict(list)
    for item in items:
        if item not in ordinary:
            is_own_kind = item.cls is None and _function(item) not in ordinary_functions
            kinds[_function(item) if is_own_kind else item.parent.nodeid].append(item)
    kept = {item for item in ordinary if _rank(item) % _ORDINARY_PER_PICK == 0}
    for kind in kinds.values():
        kept.update(
            sorted(kind, key=lambda item: (bool(_SELDOM_INSTALLED.search(item.name)), _rank(item)))[
                : math.ceil(len(kind) / _PROOFS_PER_PICK)
            ]
        )
    return kept


def _function(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0]


def _rank(item: pytest.Item) -> int:
    return zlib.crc32(item.nodeid.encode())

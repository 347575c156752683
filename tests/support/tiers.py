"""A pytest plugin that decides from a test's marks which tier runs it.

A test with the mark `proof` runs only in `make proof`. One with the mark `slow` runs in the slow tier of
`make test-all`, and any other in the fast tier, which is `make test`.

pytest can mark a single variant only where its parameter is written, which is often a fixture that many tests share.
It cannot mark an inherited test at all. So these marks give `slow` or `proof` to a part of the tests that they cover:

- ``slow_variants(pattern)`` and ``proof_variants(pattern)``: the variants whose id, the text in brackets, matches.
- ``proof_methods(pattern)``: the tests of a class whose name matches.
- ``one_store``: of the variants that differ only in their store, all but one. Tests with `never_rerun` keep theirs.

The shipped conformance suites cannot use our marks. Their decorator `depends_on_timing` counts as `proof`.
"""

from __future__ import annotations

import re
import zlib
from collections import defaultdict
from collections.abc import Generator, Sequence
from pathlib import Path
from typing import Any

import pytest

_MARK_EXPRESSIONS = {"fast": "not slow and not proof", "slow": "slow and not proof"}
_MODULE_MARK = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(slow|proof)\b", re.MULTILINE)
_STORE = re.compile(r"\b(sqlite|redis|postgres|mariadb|rabbit|rabbitmq|classic|quorum)\b")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=list(_MARK_EXPRESSIONS), help="run only this tier; see tests/README.md")


def pytest_configure(config: pytest.Config) -> None:
    if config.option.tier is not None:
        config.option.markexpr = _MARK_EXPRESSIONS[config.option.tier]


def tier_of_module(path: Path) -> str:
    """Return the tier that the first mark of a file's ``pytestmark`` names, or ``fast``, without importing the file."""
    match = _MODULE_MARK.search(path.read_text("utf-8"))
    return match[1] if match else "fast"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a file whose tests would all be deselected. Every test process would pay for that."""
    tier = config.option.tier
    if tier is None or not collection_path.match("test_*.py"):
        return None

    may_have_tests = tier_of_module(collection_path) in ("fast", tier)
    return None if may_have_tests else True


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem() -> Generator[None, Any, Any]:
    """Mark the variants of one function. This hook sees them all, even if the command line names only one."""
    collected = yield
    if isinstance(collected, list) and collected:
        _mark_variants(collected, "slow")
        _mark_variants(collected, "proof")
        _mark_method(collected)
        _keep_one_store(collected)
    return collected


def _variant_id(test: pytest.Function) -> str:
    """Return ``redis-2`` for ``test_retry[redis-2]``."""
    return test.name.partition("[")[2].removesuffix("]")


def _mark_variants(variants: Sequence[pytest.Function], tier: str) -> None:
    first = variants[0]
    for owner, mark in list(first.iter_markers_with_node(f"{tier}_variants")):
        (pattern,) = mark.args
        matches = [variant for variant in variants if re.search(pattern, _variant_id(variant))]

        # A change of the parameters changes the ids, which must not take a whole test out of its tier unnoticed.
        selects_a_part = 0 < len(matches) < len(variants)
        if owner is first and not selects_a_part:
            pytest.fail(
                f"{first.originalname}: {mark.name}({pattern!r}) matches {len(matches)} of {len(variants)} variants;"
                f" correct the pattern, or give the whole test the mark {tier}",
                pytrace=False,
            )

        for variant in matches:
            variant.add_marker(tier)


def _mark_method(variants: Sequence[pytest.Function]) -> None:
    first = variants[0]
    is_named = any(re.search(mark.args[0], first.originalname) for mark in first.iter_markers("proof_methods"))
    if is_named or "depends_on_timing" in first.keywords:
        for variant in variants:
            variant.add_marker("proof")


def _keep_one_store(variants: Sequence[pytest.Function]) -> None:
    """Choose the store by the test's name, so that every run agrees and a file's tests use different stores."""
    if not variants[0].get_closest_marker("one_store"):
        return

    is_marked_itself = any(mark.name == "one_store" for mark in variants[0].own_markers)
    cases = {_STORE.sub("", _variant_id(variant)) for variant in variants}
    if is_marked_itself and len(cases) == len(variants):
        text = f"{variants[0].originalname}: one_store needs variants whose ids differ only in {_STORE.pattern}"
        pytest.fail(text, pytrace=False)

    variants_by_case = defaultdict(list)
    for variant in variants:
        if not variant.get_closest_marker("proof") and not variant.get_closest_marker("never_rerun"):
            case = variant.originalname + _STORE.sub("", _variant_id(variant))
            variants_by_case[case].append(variant)

    for case, candidates in variants_by_case.items():
        chosen = candidates[zlib.crc32(case.encode()) % len(candidates)]
        for variant in candidates:
            if variant is not chosen:
                variant.add_marker("proof")

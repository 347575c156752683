"""Helpers for mutation testing of the conformance suites.

A faulty suite may pass adapters that break the contract. To check a suite, plant one fault at a time in a passing
adapter and run the test that must then fail. `run_test` runs one test in this process, in milliseconds, without
pytest's collection.
"""

from __future__ import annotations

from typing import Any, Literal

import pytest
from msgspec import Struct


class SuiteTestOutcome(Struct, frozen=True):
    """The outcome of one test of a suite."""

    kind: Literal["passed", "failed", "skipped"]
    why: str = ""


def names_of_tests(suite: type[Any]) -> list[str]:
    """Return the names of a suite's tests in alphabetical order."""
    return [name for name in dir(suite) if name.startswith("test_")]


def run_test(suite: type[Any], name: str) -> SuiteTestOutcome:
    """Run one test with its setup and teardown. Any exception other than a skip counts as a failure."""
    instance = suite()
    test = getattr(instance, name)
    try:
        instance.setup_method()
    except Exception as exc:
        return _failed(exc)
    try:
        test()
    except pytest.skip.Exception as exc:
        return SuiteTestOutcome("skipped", str(exc))
    except (Exception, pytest.fail.Exception) as exc:
        return _failed(exc)
    finally:
        instance.teardown_method()
    return SuiteTestOutcome("passed")


def _failed(exc: BaseException) -> SuiteTestOutcome:
    return SuiteTestOutcome("failed", f"{type(exc).__name__}: {exc}")

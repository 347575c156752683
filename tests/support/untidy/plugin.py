"""A pytest plugin that knows whether the running test gets the untidy world."""

from __future__ import annotations

from collections.abc import Generator

import pytest

from support.paths import ROOT

_END_TO_END = (
    "beat",
    "canvas",
    "cli",
    "client",
    "features/batches",
    "features/durable",
    "features/equal_calls",
    "features/output",
    "operations",
    "worker",
)
_FOLDERS = (ROOT / "tests/conformance", *(ROOT / "tests/integration" / name for name in _END_TO_END))
_running: list[pytest.Item] = []


def is_untidy() -> bool:
    """Return whether the running test is in one of the folders, and has no mark `clean_store`."""
    if not _running or _running[-1].get_closest_marker("clean_store"):
        return False
    return any(map(_running[-1].path.is_relative_to, _FOLDERS))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    _running.append(item)
    try:
        return (yield)
    finally:
        _running.pop()

"""Real clusters on several hosts, with real partitions. Only `make test-hosts` runs these tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from hosts.network import Network

pytest.register_assert_rewrite("hosts.workload")

from hosts.workload import Workload  # noqa: E402 - after its assertions are registered


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with closing(Network(tmp_path)) as made:
        yield made


@pytest.fixture
def workload(network: Network, record_property) -> Workload:
    return Workload(network, report=record_property)


def pytest_terminal_summary(terminalreporter) -> None:
    """Print what each test has measured."""
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        if report.nodeid.startswith("tests/hosts/") and report.user_properties:
            terminalreporter.write_line(f"{report.head_line}: {report.outcome} in {report.duration:.0f} s")
            terminalreporter.write_line("    " + "  ".join(f"{name}={value}" for name, value in report.user_properties))

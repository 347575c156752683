"""The table of approved setups names tests that exist, and settings with which those tests run their servers.

The tests in `tests/hosts` need root and network namespaces, so their source is read here.
"""

from __future__ import annotations

import ast
import re

import pytest

from support.paths import ROOT

GUIDE = (ROOT / "docs/stores/failover.md").read_text()
SERVERS = {
    "Redis with Sentinel": "Sentinel",
    "Redis Cluster": "Valkey",
    "PostgreSQL": "Postgres",
    "RabbitMQ": "RabbitMq",
}
"""For each row, the class in `hosts.servers` that starts its servers."""


def definitions_in(pattern: str) -> dict[str, str]:
    """Return the source of each class and function in some files of `tests/hosts`, by its name."""
    nodes = [node for path in (ROOT / "tests/hosts").glob(pattern) for node in ast.parse(path.read_text()).body]
    return {node.name: ast.unparse(node) for node in nodes if isinstance(node, (ast.ClassDef, ast.FunctionDef))}


def normalized(text: str) -> str:
    """Remove what differs between a setting in a file and the same setting in a test: spaces, quotes and a unit."""
    return re.sub(r"""[\s'"]|_s(?==)""", "", text)


@pytest.mark.parametrize("setup", SERVERS)
def test_a_row_names_tests_that_run_its_servers_with_its_settings(setup: str):
    (row,) = [line for line in GUIDE.splitlines() if line.startswith(f"| [{setup}]")]
    _, settings, _, test_names = (re.findall(r"`([^`]+)`", cell) for cell in row.strip("|").split("|"))
    assert settings
    assert test_names

    all_tests = definitions_in("test_*.py")
    tests = [all_tests[name] for name in test_names]
    assert all(SERVERS[setup] in test for test in tests)

    source = normalized(definitions_in("servers.py")[SERVERS[setup]] + "".join(tests))
    assert [setting for setting in settings if normalized(setting) not in source] == []

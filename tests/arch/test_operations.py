"""The command line, the console and the HTTP views parse and print. They reach servers through `app.operations`."""

from __future__ import annotations

import ast

from arch.source import Module, imports, modules, nodes

FRONT_ENDS = {"cli", "console", "web"}

CLOSED_MODULES = (
    "celeriac.adapters",
    "celeriac._client",
    "celeriac._core.monitoring.history.writer",
    "celeriac._core.model.ports",
    "celeriac.operations.connections",
)
CLOSED_NAMES = {"make_backend", "make_broker", "make_state_store", "producer", "result_consumer", "state_store"}
"""The attributes of an app, and the functions, that lead to a broker or a store."""

EXEMPT = {
    "celeriac.cli.commands.serve",  # is the server of a store
    "celeriac.cli.worker_check",  # opens the servers as a part of a worker's startup
}


def _direct_uses(module: Module) -> list[str]:
    found = [
        f"{module.where}:{each.line} imports {each.target}"
        for each in imports(module)
        if f"{each.target}.".startswith(tuple(f"{name}." for name in CLOSED_MODULES)) or CLOSED_NAMES & {*each.names}
    ]
    return found + [
        f"{module.where}:{node.lineno} uses .{node.attr}"
        for node in nodes(module.tree)
        if isinstance(node, ast.Attribute) and node.attr in CLOSED_NAMES
    ]


def test_the_front_ends_do_not_use_the_broker_or_the_stores_directly():
    front_ends = [module for module in modules() if module.package in FRONT_ENDS and module.name not in EXEMPT]
    assert not [use for module in front_ends for use in _direct_uses(module)]


def test_every_exemption_is_needed():
    assert {module.name for module in modules() if module.name in EXEMPT and _direct_uses(module)} == EXEMPT

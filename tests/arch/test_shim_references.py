"""Every name of Celeriac that the compatibility package refers to exists.

mypy cannot follow what the package patches, and some of its modules need other packages, so these tests read its source.
"""

from __future__ import annotations

import ast
import importlib
import re
import runpy
import sys
from collections.abc import Iterator

import pytest

from arch.foreign_names import FOREIGN_NAMES
from support.paths import ROOT

SHIM = ROOT / "shim" / "src" / "celery"
TREES = {str(path.relative_to(SHIM)): ast.parse(path.read_text()) for path in sorted(SHIM.rglob("*.py"))}
attributes = runpy.run_path(str(SHIM / "_refused.py"))["attributes"]

INTERNALS = {
    "celeriac:AsyncResult": "_app _final _meta _wait",
    "celeriac:Celeriac": "_config_source _task_from_function _tasks",
    "celeriac:Signature": "_by_kind base_kind expression set_expression wrap_expression",
    "celeriac:Task": "_celeriac",
    "celeriac.app.internals:AppInternals": "follows_celery load_tasks make_backend prepare_settings register worker_config",
    "celeriac.app.task_internals:TaskInternals": """bind_on_use call_through check_arguments checks_arguments
        end_direct_call from_settings perform policy pydantic_options read_options retry_automatically runs_on_loop""",
    "celeriac._core.model.runs.context:Context": "_celeriac _source",
    "celeriac._state:Proxy": "_get_current_object",
    "celeriac.adapters.base.key_value:KeyValueBackend": "_calling _connect _delete _disconnect _get _set _translate _write",
    "celeriac.app.control:Inspect": "_ask",
    "celeriac.app.log:Logging": "_options",
    "celeriac.events.dispatcher:Dispatcher": "_event _publish_events",
    "celeriac.events.state:State": "_worker_event",
    "celeriac.result:ResultSet": "_app _ids_to_revoke _read_current",
    "celeriac.result.backend:ResultStore": "_meta",
    "celeriac._settings:Settings": "_configured",
    "celeriac.worker.bootsteps.controller:WorkController": "_follow_assignments _refuse_late_content",
    "celeriac.worker.control.handlers:CommandHandlers": "_tasks _worker_app answer",
    "celeriac.worker.node.loop:Node": "_announce_stop _stops",
    "celeriac.worker.request:Request": "_fields",
}
"""By class: the undocumented attributes that the package overrides, or uses on an instance."""

FOREIGN = {"_exit", "_replace"}.union(
    *(use.names.split() for file, uses in FOREIGN_NAMES.items() if file.startswith("celery/") for use in uses)
)
"""The private names of kombu and the standard library that the package uses."""


@pytest.fixture(autouse=True, scope="module")
def without_django_afterwards() -> Iterator[None]:
    """Unload the Django integration, whose presence makes later tests of this process use Django's connections."""
    was_loaded = "celeriac.app.django" in sys.modules
    yield
    if not was_loaded:
        sys.modules.pop("celeriac.app.django", None)


def exists(path: str, attribute: str = "") -> bool:
    """Return whether ``module`` or ``module:name`` can be imported, and has the attribute if one is given."""
    module, _, name = path.partition(":")
    try:
        found = importlib.import_module(module)
        if name:
            found = getattr(found, name) if hasattr(found, name) else importlib.import_module(f"{module}.{name}")
    except ModuleNotFoundError as error:
        return not error.name.startswith("celeriac")  # it may need a package that is not installed
    if not attribute or hasattr(found, attribute):
        return True
    return isinstance(found, type) and any(attribute in attributes(base) for base in found.__mro__)


def references(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield the arguments of `exists` for each import, each attribute of an imported name, and each path in a string."""
    nodes = [*ast.walk(tree)]
    imported = {}
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and re.match(r"celeriac\b", node.module):
            yield node.module, ""
            imported |= {one.asname or one.name: f"{node.module}:{one.name}" for one in node.names if one.name != "*"}
        elif isinstance(node, ast.Import):
            imported |= {one.name: one.name for one in node.names if one.name == "celeriac"}
    yield from ((path, "") for path in imported.values())

    used = [node for node in nodes if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") in imported]
    added = {ast.unparse(node) for node in used if isinstance(node.ctx, ast.Store)}
    yield from ((imported[node.value.id], node.attr) for node in used if ast.unparse(node) not in added)

    calls = [node for node in nodes if isinstance(node, ast.Call)]
    logger_names = {arg for call in calls if ast.unparse(call.func) == "logging.getLogger" for arg in call.args}
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in logger_names:
            for path in re.findall(r"(?<![\w`])celeriac[.:][\w.:]+", node.value):
                yield path, ""


def test_imports_their_attributes_and_paths_in_strings_resolve():
    found = {(file, *reference) for file, tree in TREES.items() for reference in references(tree)}
    assert {"celeriac._core.model.runs.context:Context", "celeriac.app.control:Inspect"} <= {
        path for _, path, _ in found
    }
    assert sorted(one for one in found if not exists(*one[1:])) == []


@pytest.mark.parametrize("path", INTERNALS)
def test_each_internal_attribute_exists(path):
    assert [name for name in INTERNALS[path].split() if not exists(path, name)] == []


def test_each_private_attribute_that_is_read_is_the_packages_own_or_is_listed():
    own, read, inherited = set(), set(), set()
    for node in (node for tree in TREES.values() for node in ast.walk(tree)):
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            own.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            own.add(node.id)
        elif isinstance(node, ast.Constant):  # as in `setattr`
            own.add(node.value)
        elif isinstance(node, ast.Attribute) and re.match(r"_[a-z]", node.attr):
            is_inherited = ast.unparse(node.value) == "super()"
            (own if isinstance(node.ctx, ast.Store) else inherited if is_inherited else read).add(node.attr)
    listed = FOREIGN.union(*map(str.split, INTERNALS.values()))
    assert (inherited | (read - own)) - listed == set()

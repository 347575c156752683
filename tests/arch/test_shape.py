"""Branches, parameters, names, docstrings and annotations."""

from __future__ import annotations

import ast
from collections import defaultdict

import pytest

from arch.source import PACKAGE, Definition, all_definitions, count_branches, definitions, modules, parameters
from support.paths import ROOT

BRANCHES_MAX = 20
ROOT_MODULES_MAX = 12
PARAMETERS_MAX = 7

NO_MODULE_NAMES = {"utils", "util", "helpers", "helper", "manager", "managers", "common", "misc"}
"""Names that say nothing."""

CELERY_NAMED_MODULES = {"celeriac.utils", "celeriac.utils.graph", "celeriac.utils.log"}
"""Public modules that bear Celery's names because user code imports them."""

CELERY_NAMED_PACKAGES = {
    "public",
    "app",
    "beat",
    "canvas",
    "result",
    "_client",
    "_settings",
    "security",
    "contrib",
    "testing",
}
"""Where signatures are Celery's."""

TAKE_TASK_OPTIONS = {"celeriac._features.durable.options:Step.__init__"}
"""Public functions elsewhere whose parameters are options of a task, under Celery's names."""

SHARED_CLASS_NAMES = {
    "Command": {"celeriac.contrib.django.management.commands.flush", "celeriac._core.control.commands"},
    "Request": {"celeriac._core.control.messages", "celeriac.worker.request"},
    "Step": {"celeriac._features.durable.options", "celeriac.worker.bootsteps.blueprint"},
    "Task": {"celeriac.app.task", "celeriac.events.task_state"},
    **{
        name: {f"celeriac._core.system.posix.{subject}", f"celeriac._core.system.windows.{subject}"}
        for name, subject in {
            "ChannelListener": "notifications",
            "Notifier": "notifications",
            "Wakeup": "sockets",
        }.items()
    },
}
"""Class name -> the modules that may define it. Only for Celery's or Django's names, or one role in different technologies."""

Functions = (ast.FunctionDef, ast.AsyncFunctionDef)


@pytest.mark.parametrize(
    ("body", "branches"),
    [
        ("return a", 1),
        ("return a and b or c", 3),
        ("return a if b else c", 2),
        ("return [x for x in a for y in x]", 3),
        ("if a: pass\n elif b: pass\n else: pass", 3),
        ("while a:\n  for x in b: pass", 3),
        ("try: pass\n except A: pass\n except B: pass", 3),
        ("match a:\n  case 1: pass\n  case 2: pass", 3),
        ("def inner():\n  return a or b", 2),
    ],
)
def test_branches_are_counted(body, branches):
    assert count_branches(ast.parse(f"def function():\n {body}")) == branches


def test_a_function_has_at_most_20_branches():
    chaos_modules = modules(ROOT / "conformance/src/celeriac_conformance/chaos")
    counts = {
        definition.key: count_branches(definition.node)
        for module in (*modules(), *chaos_modules)
        for definition in definitions(module)
        if isinstance(definition.node, Functions)
    }
    assert {key: count for key, count in counts.items() if count > BRANCHES_MAX} == {}


def _is_command(definition: Definition) -> bool:
    """A command or an endpoint of the console: its parameters are the options that people give."""
    return definition.module.package in {"cli", "console"} and any(
        name.split(".")[-1] in {"command", "group", "query", "action"} for name in definition.decorators
    )


def test_a_function_has_at_most_7_parameters_outside_the_api_with_celerys_signatures():
    measured = {
        d.key: len(parameters(d.node))
        for d in all_definitions()
        if isinstance(d.node, Functions) and d.module.package not in CELERY_NAMED_PACKAGES and not _is_command(d)
    }
    assert {key for key, count in measured.items() if count > PARAMETERS_MAX} == TAKE_TASK_OPTIONS


def test_no_module_has_a_name_that_says_nothing():
    wrong = [
        module.where
        for module in modules()
        if set(module.name.split(".")) & NO_MODULE_NAMES and module.name not in CELERY_NAMED_MODULES
    ]
    assert not wrong


def test_no_two_public_classes_share_a_name():
    defined_in = defaultdict(set)
    for definition in all_definitions():
        if isinstance(definition.node, ast.ClassDef) and "." not in definition.name and definition.name[0] != "_":
            defined_in[definition.name].add(definition.module.name)
    assert {name: found for name, found in defined_in.items() if len(found) > 1} == SHARED_CLASS_NAMES


def test_every_module_has_a_docstring():
    assert not [module.where for module in modules() if not ast.get_docstring(module.tree)]


def test_the_package_root_has_at_most_12_modules():
    in_root = {module.name for module in modules() if module.path.parent == PACKAGE}
    assert len(in_root - {"celeriac._version"}) <= ROOT_MODULES_MAX  # a build writes that one


def test_everything_public_has_a_docstring():
    missing = set()
    for definition in all_definitions():
        if not definition.is_public or definition.is_nested:
            continue
        decorators = {name.split(".")[-1] for name in definition.decorators}
        # An overload, a setter and an override of a documented contract add no contract of their own.
        if decorators & {"overload", "setter", "deleter", "override"}:
            continue
        if not ast.get_docstring(definition.node):
            missing.add(definition.key)
    assert sorted(missing) == []


def test_every_function_is_annotated():
    wrong = []
    for definition in all_definitions():
        node = definition.node
        if not isinstance(node, Functions):
            continue
        missing = [arg.arg for arg in parameters(node) if arg.annotation is None]
        if node.returns is None:
            missing.append("return")
        if missing:
            wrong.append(f"{definition.module.where}:{node.lineno} {definition.name}: {missing}")
    assert not wrong

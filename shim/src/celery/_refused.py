"""The names of Celery that this package does not provide, and what to use instead.

A rule applies only to what is absent, so a pattern may also match names that are provided. `tests/shim/test_surface.py`
compares the rules with an installed Celery. This module imports only the standard library.
"""

from __future__ import annotations

import dis
import importlib
import inspect
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import cache
from itertools import pairwise
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

ABSENT: Any = object()


class Rule(NamedTuple):
    """Refused names. Both lists are separated by white space."""

    owners: str
    """Patterns for modules, or classes as ``module:Class``, which stand for their subclasses too."""
    names: str
    """Patterns for their submodules, names or attributes. ``method(name)`` is a parameter."""
    advice: str


# The first rule that matches gives the advice.
RULES = (
    Rule("celery.app", "annotations autoretry builtins", "use the settings and task options that it implements"),
    Rule("celery.apps", "multi", "use the command `celery multi`"),
    Rule(
        "celery.backends",
        """arangodb asynchronous azureblockblob cache cassandra consul cosmosdbsql couchbase couchdb dynamodb
        elasticsearch filesystem gcs mongodb rpc s3""",
        "select a result store by its URL, in result_backend",
    ),
    Rule(
        "celery.bin",
        "amqp beat call control events graph list logtool migrate multi purge result shell upgrade worker",
        "use app.worker_main(), or celery.bin.celery.main()",
    ),
    Rule("celery.concurrency", "asynpool", "select a pool with -P, or subclass celery.concurrency.base.BasePool"),
    Rule("celery.contrib.testing", "mocks", "use start_worker and the fixtures"),
    Rule("celery.events", "cursesmon dumper", "use app.events, or the command `celery events`"),
    Rule("celery.security", "certificate key serialization utils", "use app.setup_security()"),
    Rule("celery.worker", "heartbeat loops pidbox", "use a bootstep or a signal"),
    Rule("celery.worker.consumer", "delayed_delivery", "the worker declares what delayed tasks need by itself"),
    Rule("celery.utils", "annotations quorum_queues static", "use the standard library"),
    Rule("celery.app.task:Task", "Strategy start_strategy", "use Task.Request, or the signal task_received"),
    Rule("celery celery.* celery.app.base:Celery celery.app.task:Task", "_*", "use a public name"),
)

IMPORTED = Rule("celery.*", "*", "if Celery's module only imports this name, import it from where it is defined")
"""The rule for any other name that a module lacks."""


def advice(dotted_name: str) -> str | None:
    """Return what to use instead of a refused name, or None if it is provided or no rule covers it.

    The modules of this package that the name passes through are imported.

    Args:
        dotted_name: A module, a name in it, an attribute of a class, or a parameter, such as ``celery.worker.loops``,
            ``celery.Task.Strategy`` or ``celery.beat.Service(hostname)``. What is inside a refused name is refused.
    """
    missing = first_missing(dotted_name)
    rule = missing and rule_for(*missing)
    return rule.advice if rule else None


def first_missing(dotted_name: str) -> tuple[Any, str] | None:
    """Return the module or class that lacks a part of a name, and that part. None means that nothing is known to lack."""
    path, _, parameter = dotted_name.removesuffix(")").partition("(")
    root, *names = path.split(".")
    if root != "celery":
        return None
    owner = found = importlib.import_module(root)
    for name in names:
        if not issubclass(type(found), (type, ModuleType)):
            return None
        try:
            owner, found = found, getattr(found, name, ABSENT)
        except ImportError:  # the module is provided, but needs a package that is not installed
            return None
        if found is ABSENT:
            assigned = isinstance(owner, type) and any(name in attributes(base) for base in owner.__mro__)
            return None if assigned else (owner, name)
    if not parameter or _accepts(found, parameter):
        return None
    return (found, f"({parameter})") if isinstance(found, type) else (owner, f"{names[-1]}({parameter})")


def rule_for(owner: Any, name: str) -> Rule | None:
    """Return the rule for a name that a module or class lacks."""
    return first_rule(name, lambda pattern: owns(pattern, owner), (*RULES, IMPORTED))


def owns(pattern: str, owner: Any) -> bool:
    """Return whether one of the `owners` of a rule stands for this module or class."""
    if isinstance(owner, type):
        return ":" in pattern and _class_at(pattern) in owner.__mro__
    return fnmatchcase(owner.__name__, pattern)


def first_rule(name: str, is_owner: Callable[[str], bool], rules: tuple[Rule, ...] = RULES) -> Rule | None:
    """Return the first rule that has a pattern for the name, and an owner that `is_owner` accepts."""
    if name.startswith("__") and name.endswith("__"):
        return None
    for rule in rules:
        if any(matches(name, one) for one in rule.names.split()) and any(map(is_owner, rule.owners.split())):
            return rule
    return None


def matches(name: str, pattern: str) -> bool:
    """Return whether a pattern covers a name. A parameter needs a pattern for parameters."""
    return ("(" in name) == ("(" in pattern) and fnmatchcase(name, pattern)


@cache
def attributes(cls: type) -> frozenset[str]:
    """Return the names that a class defines or annotates, and those that its methods assign on ``self``."""
    names = {*vars(cls), *inspect.get_annotations(cls)}
    for value in vars(cls).values():
        if type(value) is FunctionType:
            steps = (step for step in dis.get_instructions(inspect.unwrap(value)) if step.opname != "EXTENDED_ARG")
            for before, step in pairwise(steps):
                # Python 3.13 loads two variables with one instruction.
                target = before.argval[-1:] if isinstance(before.argval, tuple) else (before.argval,)
                if step.opname == "STORE_ATTR" and target == ("self",):
                    names.add(step.argval)
    return frozenset(names)


def _accepts(function: Any, parameter: str) -> bool:
    try:
        accepted = inspect.signature(function).parameters
    except (TypeError, ValueError):  # a property or a built-in, which has no signature to compare
        return True
    return parameter in accepted or any(one.kind is one.VAR_KEYWORD for one in accepted.values())


@cache
def _class_at(path: str) -> Any:
    module, _, name = path.partition(":")
    try:
        return getattr(importlib.import_module(module), name)
    except ImportError:  # it needs a package that is not installed
        return None

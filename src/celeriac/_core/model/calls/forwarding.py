"""Whether a decorator's wrapper, or the `__call__` of a task's class, passes a call on unchanged.

No call can show what such a function does with its arguments, so its source is read. A function *forwards* its calls
if each call of the next function in it has the form ``function(*args, **kwargs)``, and it changes neither of the
two. It may only take keywords of its own out of `kwargs`, with `pop`. Anything else may change the arguments: also a
lambda, an object, and a function whose source is not available.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FunctionType, MethodType
from typing import Any

_Definition = ast.FunctionDef | ast.AsyncFunctionDef
_CHANGING_METHODS = frozenset({"clear", "popitem", "setdefault", "update"})
"""The methods that change a dictionary, except `pop`. To take out one keyword moves no other argument and adds none."""


def wrapper_forwards(wrapper: Callable[..., Any]) -> bool:
    """Return whether a wrapper forwards its calls to its ``__wrapped__``."""
    # `isinstance` would take a proxy, such as those of wrapt, for the function or method that it encloses.
    function = wrapper.__func__ if type(wrapper) is MethodType else wrapper  # pyright: ignore[reportFunctionMemberAccess]
    if type(function) is not FunctionType:
        return False

    # The wrapper knows the wrapped function by a variable of its closure, or by several.
    names = set[str]()
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the variable has no value yet
            if cell.cell_contents is vars(function).get("__wrapped__"):
                names.add(name)

    definition = _definition_of(function.__code__)
    return definition is not None and _forwards(definition, dict.fromkeys(names, 0))


def method_forwards(call: Callable[..., Any]) -> bool:
    """Return whether a ``__call__`` forwards its calls to the task's `run`, or to the ``__call__`` of a base class."""
    definition = _definition_of(call.__code__) if type(call) is FunctionType else None
    if definition is None or not _leading_parameters(definition):
        return False

    # The 1 says that one parameter, `self`, is bound to the target, and is not an argument in ``self.run(*args)``.
    task = _leading_parameters(definition)[0]
    targets = {f"{task}.run": 1}
    for node in ast.walk(definition):
        if isinstance(node, ast.Attribute) and node.attr == "__call__":
            is_bound = isinstance(node.value, ast.Call)  # as in `super().__call__`, unlike `Task.__call__`
            targets[ast.unparse(node)] = int(is_bound)
    return _forwards(definition, targets)


@lru_cache(maxsize=256)
def _definition_of(code: CodeType) -> _Definition | None:
    """Return the parsed source of a function, or None if there is none."""
    try:
        source = inspect.getsource(code)
        # A nested function is indented, and removing that would fail on a string of several lines.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, SyntaxError, TypeError, IndexError):
        return None

    first = next((node for node in ast.walk(tree) if isinstance(node, _Definition)), None)
    return first if first is not None and first.name == code.co_name else None


def _leading_parameters(definition: _Definition) -> list[str]:
    """Return the parameters before ``*args``."""
    return [parameter.arg for parameter in (*definition.args.posonlyargs, *definition.args.args)]


def _forwards(definition: _Definition, targets: dict[str, int]) -> bool:
    """Return whether a function uses its targets, and only to call them with its own arguments.

    Args:
        definition: The function.
        targets: The source texts that stand for the next function, such as ``self.run``. Each has the number of the
            function's first parameters that are bound to the target, and so are missing from a call of it.
    """
    declared = definition.args
    if declared.vararg is None or declared.kwonlyargs:
        return False
    passed = [*_leading_parameters(definition), f"*{declared.vararg.arg}"]
    if declared.kwarg is not None:
        passed.append(f"**{declared.kwarg.arg}")

    nodes = [node for statement in definition.body for node in ast.walk(statement)]
    parameters = {name.lstrip("*") for name in passed}
    if any(_changed_name(node) in parameters for node in nodes):
        return False

    calls = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) in targets]
    for call in calls:
        bound_count = targets[ast.unparse(call.func)]
        if [ast.unparse(argument) for argument in (*call.args, *call.keywords)] != passed[bound_count:]:
            return False

    # A target that is handed to other code may be called in any way. To read an attribute, such as its name, is harmless.
    harmless = [call.func for call in calls] + [node.value for node in nodes if isinstance(node, ast.Attribute)]
    uses = [node for node in nodes if isinstance(node, (ast.Name, ast.Attribute)) and ast.unparse(node) in targets]
    return bool(calls) and all(use in harmless for use in uses)


def _changed_name(node: ast.AST) -> str | None:
    """Return the variable to which a node gives another value or other items, if any."""
    match node:
        case ast.Name(id=name, ctx=ast.Store() | ast.Del()) | ast.arg(arg=name):
            return name
        case ast.MatchAs(name=name) | ast.MatchStar(name=name) | ast.MatchMapping(rest=name):
            return name
        case ast.Subscript(value=ast.Name(id=name), ctx=ast.Store() | ast.Del()):
            return name
        case ast.Attribute(value=ast.Name(id=name), attr=method) if method in _CHANGING_METHODS:
            return name
        case _:
            return None

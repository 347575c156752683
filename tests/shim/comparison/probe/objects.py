"""What is asked of a live object: its attributes, whether they can be patched, and which protocols it supports."""

from __future__ import annotations

import ast
import copy
import inspect
import os
import pickle
import pkgutil
import traceback
from collections.abc import Callable, Iterator
from functools import cache, partial
from pathlib import Path
from typing import Any, Literal
from unittest import mock

import celery

from shim.comparison.probe.records import names_at, plan, record
from shim.comparison.probe.values import describe, describe_parameters

_ERROR_LENGTH_MAX = 170
_FOLLOWED_PACKAGES = ("celery", "zoneinfo", "billiard")
_PROTOCOLS: dict[str, Callable[[Any], object]] = {
    "pickle": lambda subject: pickle.loads(pickle.dumps(subject)),
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "len": len,
    "hash": hash,
    "vars": vars,
}

walked_classes: set[type] = set()
"""An attribute is not followed if its value has one of these classes, because that would repeat the same facts."""


def attempt(action: Callable[[], Any]) -> tuple[Any, Literal[True] | str]:
    """Return the result of an action and its outcome, which is True or the text of its error."""
    try:
        return action(), True
    except (Exception, SystemExit) as error:
        return None, f"{type(error).__name__}: {error}"[:_ERROR_LENGTH_MAX]


def ask(question: str, path: str, action: Callable[[], Any]) -> tuple[Any, bool]:
    """Record the outcome of an action. Return its result, and whether it has succeeded."""
    result, outcome = attempt(action)
    record(question, path, outcome)
    return result, outcome is True


def in_fork(action: Callable[..., object], *arguments: object) -> None:
    """Run an action in a child process, so that what it changes affects no other fact."""
    child = os.fork()
    if child == 0:
        try:
            action(*arguments)
        except BaseException:
            traceback.print_exc()
            os._exit(1)
        os._exit(0)

    _, status = os.waitpid(child, 0)
    assert status == 0, f"{action} has failed, so its facts are incomplete"


def walk(path: str, subject: object, *, patches: bool = False, follows: bool = True) -> None:
    """Read each attribute of an object, and describe the public ones.

    Args:
        path: The object's path.
        subject: The object.
        patches: Also try `mock.patch.object` on each attribute.
        follows: Also walk the attributes that hold another object of the library, but not their attributes in turn.
    """
    walked_classes.add(type(subject))
    names = names_at(path, partial(_attribute_names, path, subject))
    for name in names:
        place = f"{path}.{name}"
        value, exists = ask("has", place, partial(getattr, subject, name))
        if not exists or name.startswith("_"):
            continue

        describe(place, value)
        if inspect.isroutine(value) or inspect.isclass(value):
            describe_parameters(place, value)
        if follows and _is_followed(place, value):
            walk(place, value, patches=patches, follows=False)

    if patches:
        in_fork(_patch_each, path, subject, names)


def _attribute_names(path: str, subject: object) -> set[str]:
    names = {*dir(subject), *getattr(subject, "__dict__", ())}
    names -= {*dir(dict if isinstance(subject, dict) else object), "_abc_impl"}
    if path.rpartition(".")[2] in ("task", "Task", "request"):
        names |= optional_names()
    return {name for name in names if not name.startswith("__")}


@cache
def optional_names() -> frozenset[str]:
    """Return the names that Celery reads with a default. Merely having one of them can change what a program does."""
    files = Path(celery.__file__).parent.glob("app/*.py")
    nodes = (node for file in files for node in ast.walk(ast.parse(file.read_bytes())))
    return frozenset(name for node in nodes for name in _names_read_with_default(node))


def _names_read_with_default(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.Call(func=ast.Name(id="getattr" | "hasattr" | "mattrgetter"), args=arguments):
            constants = (argument.value for argument in arguments if isinstance(argument, ast.Constant))
            yield from (text for text in constants if isinstance(text, str) and text.isidentifier())


def _is_followed(path: str, value: object) -> bool:
    planned = plan()
    if planned is not None:
        return path in planned

    package = type(value).__module__.partition(".")[0]
    return package in _FOLLOWED_PACKAGES and type(value) not in walked_classes and not inspect.isclass(value)


def _patch_each(path: str, subject: object, names: list[str]) -> None:
    # All are read first, because a patch that fails may leave its mock behind.
    readable = [name for name in names if attempt(partial(getattr, subject, name))[1] is True]
    for name in readable:
        ask("patch", f"{path}.{name}", partial(_patch, subject, name))


def _patch(subject: object, name: str) -> None:
    with mock.patch.object(subject, name) as replacement:
        assert getattr(subject, name) is replacement, "the mock is not returned"


def try_protocols(path: str, subject: object) -> None:
    """Record whether an object can be copied, pickled and so on, and of which of Celery's classes it is an instance."""
    # This comes first, because reading an attribute may store it.
    if path.endswith("request"):
        record("keys", f"{path} vars", sorted(key for key in vars(subject) if not key.startswith("_")))

    for name, protocol in _PROTOCOLS.items():
        ask("protocol", f"{path} {name}", partial(protocol, subject))
    record("protocol", f"{path} iter", hasattr(type(subject), "__iter__") or "no")

    for name in names_at(f"{path} classes", partial(_class_names, subject)):
        is_instance, outcome = attempt(partial(_is_instance, subject, name))
        if outcome is True:  # an absent class is a difference of its module
            record("protocol", f"{path} isinstance {name}", is_instance or "no")


def _class_names(subject: object) -> list[str]:
    return [f"{cls.__module__}:{cls.__name__}" for cls in type(subject).__mro__ if cls.__module__.startswith("celery")]


def _is_instance(subject: object, class_name: str) -> bool:
    return isinstance(subject, pkgutil.resolve_name(class_name))

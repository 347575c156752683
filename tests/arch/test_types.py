"""Our own objects have types: nothing that is named after an app, a broker or a store is `Any`."""

from __future__ import annotations

import ast
from collections.abc import Iterator

import pytest

from arch.source import last_name, modules, nodes

NAMES = frozenset({"app", "broker", "backend", "store"})
"""An object of another library gets that library's type, or another name."""


def _is_any(annotation: ast.expr | None) -> bool:
    """Return whether an annotation is `Any`, alone, quoted or as a member of a union."""
    if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
        return _is_any(ast.parse(annotation.value, mode="eval").body)
    if isinstance(annotation, ast.BinOp):
        return _is_any(annotation.left) or _is_any(annotation.right)
    if isinstance(annotation, ast.Subscript) and last_name(annotation.value) in {"Optional", "Union", "ClassVar"}:
        inner = annotation.slice
        return any(map(_is_any, inner.elts if isinstance(inner, ast.Tuple) else [inner]))
    return annotation is not None and last_name(annotation) == "Any"


def _untyped(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Yield the line and name of each parameter, attribute, variable and function of those names that is `Any`."""
    for node in nodes(tree):
        if isinstance(node, ast.arg):
            name, annotation = node.arg, node.annotation
        elif isinstance(node, ast.AnnAssign):
            name, annotation = last_name(node.target), node.annotation
        elif isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            name, annotation = node.name, node.returns
        else:
            continue
        if name.strip("_") in NAMES and _is_any(annotation):
            yield node.lineno, name


def test_no_app_broker_backend_or_store_is_any():
    assert not [f"{module.where}:{line} {name}" for module in modules() for line, name in _untyped(module.tree)]


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("def f(app: Any): ...", True),
        ("def f(*, _broker: Any | None = None): ...", True),
        ("def f(store: 'Optional[typing.Any]'): ...", True),
        ("self._backend: Any = None", True),
        ("class C:\n app: ClassVar[Any]", True),
        ("def backend(self) -> Any: ...", True),
        ("def f(app: AppLike | None, value: Any): ...", False),
        ("store: dict[str, Any] = {}", False),
    ],
)
def test_the_search_for_any_finds_each_form(source: str, is_refused: bool):
    assert bool(list(_untyped(ast.parse(source)))) is is_refused

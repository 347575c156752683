"""The source of the package as data: modules, imports, definitions. Parsed once, read by every test here."""

from __future__ import annotations

import ast
import functools
import gc
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from support.paths import ROOT

PACKAGE = ROOT / "src" / "celeriac"

PUBLIC_MODULES = frozenset(
    {
        "backends",
        "compression",
        "concurrency",
        "durable",
        "exceptions",
        "serialization",
        "signals",
        "bootsteps",
        "states",
    }
)
"""Modules with Celery's names, for users to import. With ``celeriac`` itself they form the layer ``public``."""


@dataclass(frozen=True)
class Import:
    """One imported module, as seen from one line."""

    target: str
    line: int
    for_types_only: bool
    names: tuple[str, ...] = ()


@dataclass(frozen=True)
class Module:
    """One file."""

    name: str
    path: Path
    tree: ast.Module = field(repr=False, compare=False, hash=False)

    @property
    def package(self) -> str:
        """The package that the import rules put it in."""
        package = package_of(self.name)
        assert package is not None
        return package

    @property
    def where(self) -> str:
        """Path below the repository, for messages."""
        return str(self.path.relative_to(ROOT))


@dataclass(frozen=True)
class Definition:
    """A function, method or class, with its dotted name below the module."""

    module: Module
    name: str
    node: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef = field(compare=False, hash=False)
    parent: ast.AST | None = field(compare=False, hash=False)

    @property
    def key(self) -> str:
        """Its module and its name, for messages."""
        return f"{self.module.name}:{self.name}"

    @property
    def is_public(self) -> bool:
        """No part of its name starts with an underscore, nor does that of its file.

        The packages above the file do not count, or nothing in `celeriac._core` would need a docstring.
        """
        names = [self.module.path.stem.replace("__init__", ""), *self.name.split(".")]
        return not any(part.startswith("_") for part in names)

    @property
    def is_nested(self) -> bool:
        """It is defined inside a function."""
        return isinstance(self.parent, (ast.FunctionDef, ast.AsyncFunctionDef))

    @property
    def decorators(self) -> tuple[str, ...]:
        """Decorators as source text, without their arguments."""
        calls = (node.func if isinstance(node, ast.Call) else node for node in self.node.decorator_list)
        return tuple(ast.unparse(call) for call in calls)


@functools.cache
def modules(package: Path = PACKAGE) -> tuple[Module, ...]:
    """All modules of a package, sorted by name."""
    found = []
    for path in sorted(package.rglob("*.py")):
        parts = list(path.relative_to(package.parent).with_suffix("").parts)
        if parts[-1] == "__init__":
            parts.pop()
        text = path.read_text(encoding="utf-8")
        tree = ast.parse(text, filename=str(path))
        found.append(Module(".".join(parts), path, tree))
    gc.freeze()  # or every later collection in this process would spend a second on the syntax trees
    return tuple(found)


@functools.cache
def nodes(tree: ast.AST) -> tuple[ast.AST, ...]:
    """Return all nodes of a tree. A walk over the whole source takes seconds, so the tests share one."""
    return tuple(ast.walk(tree))


@functools.cache
def names() -> frozenset[str]:
    """Names of all modules."""
    return frozenset(module.name for module in modules())


@functools.cache
def definitions(module: Module) -> tuple[Definition, ...]:
    """Every function, method and class of a module, nested ones too."""

    def walk(node: ast.AST, prefix: str, parent: ast.AST | None) -> Iterator[Definition]:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)):
                name = f"{prefix}{child.name}"
                yield Definition(module, name, child, parent)
                yield from walk(child, f"{name}.", child)
            elif not isinstance(child, ast.expr):  # an expression contains no definition
                yield from walk(child, prefix, parent)

    return tuple(walk(module.tree, "", None))


def all_definitions() -> Iterator[Definition]:
    """Every definition of the package."""
    for module in modules():
        yield from definitions(module)


def parameters(node: ast.FunctionDef | ast.AsyncFunctionDef) -> list[ast.arg]:
    """All parameters but self and cls; `*args` and `**kwargs` count."""
    spec = node.args
    found = [*spec.posonlyargs, *spec.args, *spec.kwonlyargs]
    if found and found[0].arg in {"self", "cls"}:
        found = found[1:]
    return [*found, *(arg for arg in (spec.vararg, spec.kwarg) if arg is not None)]


_BRANCHING = (ast.If, ast.IfExp, ast.For, ast.AsyncFor, ast.While, ast.comprehension, ast.ExceptHandler, ast.match_case)


def count_branches(function: ast.AST) -> int:
    """Return the cyclomatic complexity of a function, together with the functions inside it.

    The body counts one, and so does each `if`, loop, handler, case, conditional expression, `and` and `or`. Ruff's
    C901 and PLR0912 leave out the last three, so they would reward packing a decision into one expression.
    """
    count = 1
    for node in ast.walk(function):
        if isinstance(node, _BRANCHING):
            count += 1
        elif isinstance(node, ast.BoolOp):
            count += len(node.values) - 1
    return count


def last_name(node: ast.expr) -> str:
    """Return ``b`` for the expressions ``b`` and ``a.b``, and an empty string for any other kind."""
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


@functools.cache
def imports(module: Module) -> tuple[Import, ...]:
    """Every import of a module."""
    return tuple(_imports(module))


def _imports(module: Module) -> Iterator[Import]:
    """Every import of a module, inside functions too.

    `from celeriac._core.model import errors` is an import of `celeriac._core.model.errors`. Strings given to
    `import_module` or `__import__` count as imports as well, so that nothing hides there.
    """
    nodes_for_types: set[ast.AST] = set()
    for node in nodes(module.tree):  # a parent comes before its children
        for_types_only = node in nodes_for_types
        if isinstance(node, ast.If) and last_name(node.test) == "TYPE_CHECKING":
            nodes_for_types.update(*map(ast.walk, node.body))
        elif isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(alias.name, node.lineno, for_types_only)
        elif isinstance(node, ast.ImportFrom):
            yield from _import_from(module, node, for_types_only)
        elif isinstance(node, ast.Call) and last_name(node.func) in {"import_module", "__import__"}:
            first = node.args[0] if node.args else None
            if isinstance(first, ast.Constant) and isinstance(first.value, str):
                yield Import(first.value, node.lineno, for_types_only)


def _import_from(module: Module, node: ast.ImportFrom, for_types_only: bool) -> Iterator[Import]:
    base = node.module or ""
    if node.level:
        own = module.name.split(".")
        is_package = module.path.name == "__init__.py"
        above = own[: len(own) - node.level + (1 if is_package else 0)]
        base = ".".join([*above, base] if base else above)
    plain = []
    for alias in node.names:
        full = f"{base}.{alias.name}"
        if full in names():
            yield Import(full, node.lineno, for_types_only)
        else:
            plain.append(alias.name)
    if plain:
        yield Import(base, node.lineno, for_types_only, tuple(plain))


def package_of(name: str) -> str | None:
    """Return the package of one of our modules, or None for a third-party module.

    That is the top-level package, except in `celeriac._core`, whose packages count one by one, as ``_core.model``.
    """
    root, top, inner, *_ = [*name.split("."), "", ""]
    if root != "celeriac":
        return None
    if not top or top in PUBLIC_MODULES:
        return "public"
    if top == "_core" and inner:
        return f"_core.{inner}"
    return "cli" if top == "__main__" else top


def is_within(name: str, *parents: str) -> bool:
    """Return whether a module is one of `parents` or lies below one. These are named without ``celeriac.``."""
    return f"{name}.".startswith(tuple(f"celeriac.{parent}." for parent in parents))

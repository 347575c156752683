"""Finds the private names that a module uses without defining them, and the names that it patches in other libraries.

It knows no types. So it misses a private name that the same module also defines, and a plain value or a named function
that is assigned to a public attribute of a foreign instance. List those by hand.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator

from arch.source import nodes

COMPUTED = "<computed>"
"""Stands for a patched name that is not written at the patch."""

_DOCUMENTED = {"_asdict", "_exit", "_field_defaults", "_fields", "_make", "_replace"}
"""The members of named tuples, and `os._exit`."""
_OWN_PACKAGES = ("celeriac", "celery")
_SETTERS = {"setattr", "delattr", "mock.patch.object", "patch.object"}
_is_private = re.compile(r"_[A-Za-z]\w*").fullmatch


def _dotted(node: ast.AST) -> str:
    """Return the text of a name with attributes, with nothing in place of any other expression."""
    if isinstance(node, ast.Attribute):
        return f"{_dotted(node.value)}.{node.attr}"
    return getattr(node, "id", "")


def _is_call(node: ast.AST, *functions: str) -> bool:
    return isinstance(node, ast.Call) and _dotted(node.func) in functions


def _is_on_self(node: ast.Attribute) -> bool:
    return _dotted(node.value) in {"self", "cls"}


def _literal(node: ast.AST) -> str:
    return str(node.value) if isinstance(node, ast.Constant) else COMPUTED


def _targets(assignment: ast.AST) -> list[ast.expr]:
    return assignment.targets if isinstance(assignment, ast.Assign) else [assignment.target]


class Scan:
    """The uses in one module."""

    def __init__(self, tree: ast.Module) -> None:
        self._nodes = defaultdict(list)
        for node in nodes(tree):
            self._nodes[type(node)].append(node)
        self._foreign_variables = {variable for variable, _ in self._foreign_imports()}
        for assignment in self._of(ast.NamedExpr, ast.AnnAssign, ast.Assign):
            if self._is_foreign(assignment.value):
                self._foreign_variables.update(map(_dotted, _targets(assignment)))

    def defined_names(self) -> set[str]:
        """Return its functions, classes and variables, and the attributes that its classes assign."""
        names = {node.name for node in self._of(ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)}
        names |= {node.id for node in self._changed(ast.Name)}
        return names | {node.attr for node in self._changed(ast.Attribute) if _is_on_self(node)}

    def private_names(self, inherited: set[str]) -> set[str]:
        """Return the private names from elsewhere. `inherited` are those that a class may have from a base of ours."""
        names = {node.value for node in self._of(ast.Constant) if isinstance(node.value, str)}
        attributes = [node for node in self._of(ast.Attribute) if _is_private(node.attr)]
        names |= {node.attr for node in attributes if not (_is_on_self(node) and node.attr in inherited)}
        names -= self.defined_names()
        names |= {node.attr for node in attributes if self._is_foreign(node.value)}
        names |= {part for _, path in self._foreign_imports() for part in path.split(".")}
        names.update(self._overridden_names())
        return set(filter(_is_private, names)) - _DOCUMENTED

    def patched_names(self) -> set[str]:
        """Return the attributes and tables of other libraries that it changes, and the methods of any instance."""
        names = {node.attr for node in self._changed(ast.Attribute) if self._is_foreign(node.value)}
        names |= {self._name_of(node) for node in self._changed(ast.Subscript) if self._is_foreign(node.value)}
        return {*names, *self._patched_by_calls(), *self._replaced_methods()} - {"environ"}

    def _of(self, *kinds: type) -> list:
        return [node for kind in kinds for node in self._nodes[kind]]

    def _changed(self, kind: type) -> list:
        return [node for node in self._nodes[kind] if not isinstance(node.ctx, ast.Load)]

    def _foreign_imports(self) -> Iterator[tuple[str, str]]:
        """Yield the variable and the dotted path of each."""
        for node in self._of(ast.Import, ast.ImportFrom):
            for alias in node.names:
                path = alias.name if isinstance(node, ast.Import) else f"{node.module}.{alias.name}"
                if path.partition(".")[0] not in _OWN_PACKAGES:
                    yield alias.asname or alias.name.partition(".")[0], path

    def _is_foreign(self, node: ast.AST | None) -> bool:
        """Return whether an expression leads to a module of another library, or to something in it."""
        if isinstance(node, (ast.Attribute, ast.Subscript)):
            return self._is_foreign(node.value)
        if _is_call(node, "vars", "getattr"):
            return any(map(self._is_foreign, node.args[:1]))
        if _is_call(node, "sys.modules.get", "importlib.import_module", "import_module"):
            return _literal(node.args[0]).partition(".")[0] not in _OWN_PACKAGES
        return isinstance(node, ast.Name) and node.id in self._foreign_variables

    def _overridden_names(self) -> Iterator[str]:
        for subclass in self._of(ast.ClassDef):
            if subclass.bases and all(map(self._is_foreign, subclass.bases)):
                attributes = (node for node in ast.walk(subclass) if isinstance(node, ast.Attribute))
                yield from (node.attr for node in attributes if _is_call(node.value, "super"))

    def _patched_by_calls(self) -> Iterator[str]:
        for call in self._of(ast.Call):
            function = _dotted(call.func)
            if function in _SETTERS and self._is_foreign(call.args[0]):
                yield _literal(call.args[1])
            elif function == "mock.patch":
                yield _literal(call.args[0]).rpartition(".")[2]
            elif function.endswith("patch.multiple"):
                yield from (keyword.arg for keyword in call.keywords)

    def _replaced_methods(self) -> Iterator[str]:
        for assignment in self._of(ast.Assign):
            if isinstance(assignment.value, ast.Lambda) or _is_call(assignment.value, "partial", "MethodType"):
                target = assignment.targets[0]
                if isinstance(target, ast.Attribute) and not _is_on_self(target):
                    yield target.attr
                elif isinstance(target, ast.Subscript) and _is_call(target.value, "vars"):
                    yield self._name_of(target)

    @staticmethod
    def _name_of(item: ast.Subscript) -> str:
        """Return the attribute that a subscript stands for, or else the name of its table."""
        table = _dotted(item.value).rpartition(".")[2]
        return _literal(item.slice) if table in {"", "__dict__"} else table

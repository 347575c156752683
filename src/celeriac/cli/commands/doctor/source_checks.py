"""What ``celeriac doctor`` learns from source files, without running them.

`Source.read` parses one file. A mistake that the code alone shows, such as a misspelled option or a pattern that works
differently than in Celery, becomes a `Finding` of the check ``habit`` at once. Other facts, such as the names imported
from ``celery`` and the assignments to settings, are collected in the `Source` for the checks that run later.

An *own file* belongs to the project, and not to an installed package. *Conditional code* is prepared for a missing
name, as under ``except ImportError`` or ``if hasattr(...)``. Names in conditional code are not collected.
"""

from __future__ import annotations

import ast
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

from msgspec import Struct

from celeriac._core.model.calls.options import CALL_OPTIONS, TASK_OPTIONS
from celeriac._core.rules.options import advice_on_call_option, nearest
from celeriac._settings.defaults import OLD_NAMES, SETTINGS

Level = Literal["error", "warning", "note"]
NOT_LITERAL: Any = object()
"""Stands for the value of an expression that is not a literal, and so cannot be known without running the code."""

_RELEVANT = re.compile(
    rb"celer|\.task\b|apply_async|send_task|\.scheduled\(|\n(broker|result|task|worker|beat)_", re.IGNORECASE
)
"""A file in which this finds nothing is not parsed."""
_OBJECT_PATH = re.compile(r"celery(\.\w+)+:\w+")
"""A string such as ``celery.beat:Scheduler``. It needs the colon, as names of loggers and tasks look like modules."""
_IMPORT_ERRORS = re.compile(r"\b(ImportError|ModuleNotFoundError|AttributeError)\b")
_EXISTENCE_TESTS = re.compile(r"\b(TYPE_CHECKING|VERSION|version_info|hasattr)\b")
_HOOKS = frozenset({"on_success", "on_failure", "after_return"})
# A pool of multiprocessing also has a method apply_async, and source code does not show whose is called.
_OPTIONS_OF_PROCESS_POOLS = frozenset({"func", "kwds", "callback", "error_callback"})
_SENDS = frozenset({"apply_async", "apply_async_on_commit", "send_task"})


class Location(Struct, frozen=True, order=True):
    """A line of a file."""

    file: str
    line: int


class Finding(Struct, frozen=True):
    """One line of the report. The message says what was found, and the fix."""

    level: Level
    check: Literal[
        "install",
        "app",
        "name",
        "setting",
        "habit",
        "override",
        "serializer",
        "logging",
        "server",
        "queue",
        "release",
        "state",
    ]
    message: str
    location: Location | None = None


class Assignment(Struct, frozen=True):
    """An assignment that may be a setting."""

    name: str
    value: Any
    """The value, or `NOT_LITERAL`."""
    location: Location
    is_setting: bool
    """Whether the project itself assigns a setting here.

    It is False for any other variable, and in installed packages. Such an assignment is not reviewed, and only lets
    `Source.location_of` find the line of a name that turns up among the app's settings, such as a misspelled one.
    """


class Source:
    """The facts collected from all files that were read."""

    def __init__(self) -> None:
        self.findings: list[Finding] = []
        self.names: list[tuple[str, Location, bool]] = []
        """Each use of a dotted name under ``celery``, and whether the file belongs to the project."""
        self.optional_names: list[tuple[str, Location]] = []
        """The dotted names under ``celery`` that are imported under ``except ImportError``."""
        self.own_files: list[Path] = []
        self.names_celery_class = False
        """Whether the project uses a class named ``Celery``, imported from either ``celery`` or ``celeriac``.

        That shows that the project was written for Celery.
        """
        self.assignments: list[Assignment] = []
        self.queues: dict[str, Location] = {}
        """The queues that the project's calls name."""
        self.computes_queues = False
        """Whether one of those calls has a queue that is no literal."""
        self.transactions: list[Location] = []
        """The project's calls with ``transaction=``."""
        self.delayed_listings: list[Location] = []
        """The calls that ask the workers for their delayed tasks, as ``inspect().scheduled()`` does."""
        self.patched_names: list[tuple[str, Location]] = []
        """The dotted names under ``celery`` that the project replaces with ``mock.patch``."""

    def location_of(self, setting: str) -> Location | None:
        """Return the last assignment to a setting, in a module that was imported if there is one."""
        locations = [one.location for one in self.assignments if one.name == setting]
        # Only plain modules are examined. Any other object in `sys.modules` may import something when it is accessed.
        imported = {
            vars(module).get("__file__") for module in tuple(sys.modules.values()) if type(module) is ModuleType
        }
        return max(reversed(locations), key=lambda location: location.file in imported, default=None)

    def read(self, path: Path, *, is_own: bool) -> None:
        """Add the facts of a file, which belongs to the project or to an installed package."""
        if is_own:
            self.own_files.append(path)
        try:
            text = path.read_bytes()
            if not _RELEVANT.search(text):
                return
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # of invalid escape sequences
                _Reader(self, str(path), is_own, mentions_inspect=b"inspect(" in text.lower()).visit(ast.parse(text))
        except (OSError, SyntaxError, ValueError, RecursionError) as exc:
            location = Location(str(path), getattr(exc, "lineno", None) or 1)
            self.findings.append(Finding("note", "name", f"this file was not checked: {exc}", location))


def setting_name(written: str) -> str:
    """Return the canonical name of a setting in any spelling, or the name in lowercase without ``CELERY_``."""
    return OLD_NAMES.get(written) or written.removeprefix("CELERY_").lower()


class _Reader(ast.NodeVisitor):
    """Walks the syntax tree of one file, and adds what it finds to a `Source`."""

    def __init__(self, source: Source, file: str, is_own: bool, *, mentions_inspect: bool) -> None:
        self._source = source
        self._mentions_inspect = mentions_inspect
        self._file = file
        self._is_own = is_own
        self._imported: dict[str, str] = {}
        """The dotted name that each imported name stands for, or "" for one that a conditional ``from`` has imported."""
        self._groups: set[str] = set()
        """The variables that were assigned a ``group(...)``."""
        self._own_parameters: set[tuple[str, str]] = set()
        """``(function, parameter)`` for the file's own functions with a name in `_SENDS`."""
        self._function: ast.FunctionDef | ast.AsyncFunctionDef | None = None
        self._is_conditional = False
        """Whether the current code is prepared for a missing name, as under ``except ImportError`` or ``hasattr``."""

    def _dotted(self, node: ast.expr) -> str:
        """Return what an imported name, or a chain of attributes on one, refers to. Otherwise an empty string."""
        if isinstance(node, ast.Attribute):
            return (base := self._dotted(node.value)) and f"{base}.{node.attr}"
        return self._imported.get(node.id, "") if isinstance(node, ast.Name) else ""

    def _is_ours(self, node: ast.expr, name: str) -> bool:
        """Return whether an expression is `name`, as imported from ``celery`` or ``celeriac``."""
        return self._dotted(node).startswith(("celery.", "celeriac.")) and _last_name(node) == name

    def _use(self, name: str, node: ast.stmt | ast.expr | ast.alias) -> None:
        """Record the use of a dotted name, so that a later check can ask whether the compatibility package has it."""
        if self._is_own and name.endswith(".Celery"):
            self._source.names_celery_class = True
        if name.partition(".")[0] == "celery" and not self._is_conditional:
            self._source.names.append((name, Location(self._file, node.lineno), self._is_own))

    def _report_pattern(self, node: ast.expr | ast.keyword, message: str) -> None:
        self._source.findings.append(Finding("warning", "habit", message, Location(self._file, node.lineno)))

    def _visit_conditional(self, node: ast.AST, expects_absence: bool) -> None:
        """Skip the names in code that is prepared for their absence."""
        outer = self._is_conditional
        self._is_conditional = self._is_conditional or expects_absence
        self.generic_visit(node)
        self._is_conditional = outer

    def visit_Try(self, node: ast.Try) -> None:
        caught = " ".join(ast.unparse(one.type) for one in node.handlers if one.type and not _raises(one))
        expects_absence = bool(_IMPORT_ERRORS.search(caught))
        for statement in node.body if expects_absence else ():
            if isinstance(statement, ast.ImportFrom) and not statement.level:
                self._note_optional_names(statement)
        self._visit_conditional(node, expects_absence)

    def _note_optional_names(self, node: ast.ImportFrom) -> None:
        for alias in node.names:
            name = f"{node.module}.{alias.name}"
            if name.startswith("celery."):
                self._source.optional_names.append((name, Location(self._file, alias.lineno)))

    def visit_Module(self, node: ast.Module) -> None:
        for function in ast.walk(node):
            if isinstance(function, (ast.FunctionDef, ast.AsyncFunctionDef)) and function.name in _SENDS:
                parameters = (*function.args.args, *function.args.kwonlyargs)
                self._own_parameters.update((function.name, parameter.arg) for parameter in parameters)
        self.generic_visit(node)

    def visit_If(self, node: ast.If) -> None:
        self._visit_conditional(node, bool(_EXISTENCE_TESTS.search(ast.unparse(node.test))))

    def visit_Import(self, node: ast.Import) -> None:
        for alias in node.names:
            top = alias.name.partition(".")[0]
            self._imported[alias.asname or top] = alias.name if alias.asname else top
            self._use(alias.name, alias)

    def visit_ImportFrom(self, node: ast.ImportFrom) -> None:
        for alias in node.names:
            name = f"{'.' * node.level}{node.module}.{alias.name}".removesuffix(".*")
            self._use(name, alias)
            # If the import is conditional, later uses of the name count as conditional too. The empty string hides them.
            self._imported[alias.asname or alias.name] = "" if self._is_conditional else name

    def visit_Constant(self, node: ast.Constant) -> None:
        if isinstance(node.value, str) and _OBJECT_PATH.fullmatch(node.value):
            self._use(node.value.replace(":", "."), node)
        elif node.value == "retries" and self._is_own and self._function and self._function.name in _SENDS:
            # The string "retries" in a function such as `apply_async` suggests an override that looks for that option.
            self._report_pattern(
                node,
                f"an override of {self._function.name} does not receive retries; to change their options, override "
                "the task's retry",
            )

    def visit_Attribute(self, node: ast.Attribute) -> None:
        if isinstance(node.ctx, ast.Load) and (name := self._dotted(node)):
            self._use(name, node)
        else:
            self.generic_visit(node)

    def visit_FunctionDef(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> None:
        for call in node.decorator_list:
            if isinstance(call, ast.Call) and self._is_task_decorator(call):
                self._check_options(call, TASK_OPTIONS)

        # The function is a scope: its parameters hide imported names, and what it binds is forgotten after it.
        outer = self._function
        imported = dict(self._imported)
        groups = set(self._groups)
        for argument in (*node.args.posonlyargs, *node.args.args, *node.args.kwonlyargs):
            self._imported.pop(argument.arg, None)

        self._function = node
        self.generic_visit(node)

        self._function = outer
        self._imported = imported
        self._groups = groups

    visit_AsyncFunctionDef = visit_FunctionDef  # noqa: N815 - the name that ast.NodeVisitor looks for

    def _is_task_decorator(self, node: ast.expr) -> bool:
        node = node.func if isinstance(node, ast.Call) else node
        if isinstance(node, ast.Attribute) and node.attr == "task":
            receiver = self._dotted(node.value)
            return receiver in {"", "celery"} or "." in receiver  # not another package's own, such as `invoke.task`
        return self._is_ours(node, "shared_task")

    def visit_Assign(self, node: ast.Assign | ast.AnnAssign) -> None:
        self.generic_visit(node)
        for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
            if isinstance(target, ast.Attribute) and _last_name(target.value) == "conf":
                self._note_setting(target.attr, node.value, target)
            elif isinstance(target, ast.Name):
                self._imported.pop(target.id, None)  # as in `celery = Celery()`
                self._groups.discard(target.id)
                if isinstance(node.value, ast.Call) and self._is_ours(node.value.func, "group"):
                    self._groups.add(target.id)
                # A variable outside a function counts as a setting if it has a known name with an underscore, since a
                # single word such as `timezone` may be anything. Other lowercase variables are noted only for their
                # place.
                is_known = target.id in OLD_NAMES or target.id in SETTINGS or target.id.startswith("CELERY_")
                if self._function is None and (is_known or target.id.islower()):
                    self._note_setting(target.id, node.value, target, is_setting=is_known and "_" in target.id)

    visit_AnnAssign = visit_Assign  # noqa: N815 - the name that ast.NodeVisitor looks for

    def _note_setting(
        self, written: str, value: ast.expr | None, node: ast.expr | ast.keyword, is_setting: bool = True
    ) -> None:
        location = Location(self._file, node.lineno)
        self._source.assignments.append(
            Assignment(setting_name(written), _literal(value), location, is_setting and self._is_own)
        )

    def visit_Call(self, node: ast.Call) -> None:
        name = _last_name(node.func)
        receiver = getattr(node.func, "value", None)
        # A keyword argument of an imported function is recorded as a name too: "celery.beat.Service(hostname)".
        for keyword in node.keywords if self._dotted(node.func) else ():
            if keyword.arg:
                self._use(f"{self._dotted(node.func)}({keyword.arg})", keyword.value)
        if name == "patch" and node.args:
            self._note_patch(_literal(node.args[0]), node)

        if name == "scheduled" and receiver is not None and self._mentions_inspect:
            self._source.delayed_listings.append(Location(self._file, node.lineno))
        if name == "update" and _last_name(receiver) == "conf":
            for keyword in node.keywords:
                self._note_setting(keyword.arg or "", keyword.value, keyword)

        if name in _SENDS or (
            name == "set" and isinstance(receiver, ast.Call) and _last_name(receiver.func) in {"s", "si"}
        ):
            self._check_options(node, CALL_OPTIONS)

        for message in self._patterns(node, name, receiver):
            self._report_pattern(node, message)
        self.generic_visit(node)

    def _note_patch(self, target: object, call: ast.Call) -> None:
        if not isinstance(target, str):
            return

        self._use(target, call)
        if self._is_own and target.startswith("celery."):
            self._source.patched_names.append((target, Location(self._file, call.lineno)))

    def _is_other_parameter(self, call: ast.Call, name: str) -> bool:
        """Return whether a keyword belongs to another function that is named like one of ours."""
        # An override may declare a real option, such as `queue`, and pass it on. That one is still checked.
        is_effective = name in CALL_OPTIONS and not advice_on_call_option(name)
        is_own = (_last_name(call.func), name) in self._own_parameters
        return name in _OPTIONS_OF_PROCESS_POOLS or (is_own and not is_effective)

    def _check_options(self, call: ast.Call, known: frozenset[str]) -> None:
        given = {keyword.arg: _literal(keyword.value) for keyword in call.keywords}
        for keyword in call.keywords:
            name = keyword.arg or ""
            value = given[keyword.arg]
            if known is CALL_OPTIONS and self._is_other_parameter(call, name):
                continue

            if name not in known and (meant := nearest(name, known)):
                self._report_pattern(keyword, f"{name} is not an option; did you mean {meant}?")
            elif known is CALL_OPTIONS and value is not None and (advice := advice_on_call_option(name)):
                self._report_pattern(keyword, f"{name} has no effect: {advice}")
            elif name == "queue" and value == "":
                self._report_pattern(keyword, "queue='' is not a queue; write queue=None")
            elif name == "countdown" and isinstance(value, (int, float)) and given.get("eta") is not None:
                self._report_pattern(keyword, "eta and countdown are both given; give one of them")
            elif self._is_own and known is CALL_OPTIONS:
                self._note_call_option(name, value, Location(self._file, keyword.lineno))

    def _note_call_option(self, name: str, value: object, location: Location) -> None:
        if name == "queue" and isinstance(value, str):
            self._source.queues.setdefault(value, location)
        elif name == "queue" and value is NOT_LITERAL:
            self._source.computes_queues = True
        elif name == "transaction" and value is not None:
            self._source.transactions.append(location)

    def _patterns(self, call: ast.Call, name: str, receiver: ast.expr | None) -> Iterator[str]:
        """Describe a call that has another effect than in Celery."""
        # Some patterns are reported only in a file that imports `celeriac` itself, and not just ``celery``.
        is_native = any(imported.partition(".")[0] == "celeriac" for imported in self._imported.values())
        function = self._function.name if self._function else ""

        if is_native and function in _HOOKS and name == "update_state" and _last_name(receiver) == "self":
            yield (
                f"a state set in {function} is overwritten, because the result is stored afterwards; "
                "call update_state in the task and raise Ignore"
            )
        if name in {"mark_as_done", "mark_as_failure"} and self._expects_workflow(call):
            yield f"{name} only writes the record, and does not continue a workflow; return or raise from the task"
        if is_native and name in {"append", "extend", "insert"} and self._is_tasks_of_group(receiver):
            yield "the tasks of a group are a tuple; create the group once its members are known"
        if is_native and name in {"delay", "apply_async"} and _is_new_task(receiver):
            yield "a new instance of a task is not bound to an app; use the task that app.register_task() returns"
        if self._is_chord_of_chain(call):
            yield "a chain as the header of a chord runs in order, and in Celery in parallel; use a group for that"

    def _expects_workflow(self, call: ast.Call) -> bool:
        """Return whether a call such as `mark_as_done` seems to be meant to continue a workflow.

        In Celery, it does so if it is given ``request=``. A file that uses celery-batches is exempt, because it passes
        the request of a batch's item in order to store that item's result.
        """
        has_request = any(keyword.arg == "request" for keyword in call.keywords)
        is_batch = any(imported.startswith("celery_batches") for imported in self._imported.values())
        return has_request and not is_batch

    def _is_tasks_of_group(self, node: ast.expr | None) -> bool:
        return isinstance(node, ast.Attribute) and node.attr == "tasks" and _last_name(node.value) in self._groups

    def _is_chord_of_chain(self, call: ast.Call) -> bool:
        if not call.args or not self._is_ours(call.func, "chord"):
            return False
        header = call.args[0]
        return isinstance(header, ast.Call) and self._is_ours(header.func, "chain")


def _is_new_task(node: ast.expr | None) -> bool:
    """Return whether an expression looks like a new instance of a task class, as ``SendMailTask()`` does."""
    return isinstance(node, ast.Call) and not node.args and _last_name(node.func).endswith("Task")


def _raises(handler: ast.ExceptHandler) -> bool:
    return isinstance(handler.body[-1], ast.Raise)


def _last_name(node: ast.expr | None) -> str:
    if isinstance(node, ast.Attribute):
        return node.attr
    return node.id if isinstance(node, ast.Name) else ""


def _literal(node: ast.expr | None) -> Any:
    with suppress(ValueError, TypeError):  # the value is computed
        return ast.literal_eval(node or ast.Name(""))
    return NOT_LITERAL

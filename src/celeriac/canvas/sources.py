"""How a signature keeps its expression up to date with its parts, and with the signatures that it was built from.

In Celery, signatures are dictionaries that contain each other, so changing one also changes the workflows that contain
it, except where Celery has made a copy. Here each signature holds an immutable expression, and this module passes the
changes on.

Changes pass between a workflow and its linked parts at once, in both directions. The changes of a source pass only to
the workflow, so one signature can be used in many. They are applied when the workflow is next read, so a source needs
no reference to its workflows.

To keep reads cheap, the process has one *revision*, an object that is replaced whenever any source changes. A signature
remembers the revision at which it was last up to date, and looks at its sources only if the current one differs.
"""

from __future__ import annotations

import warnings
from collections.abc import Container, Iterable, Iterator, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac._client.blocking import count_internal_frames
from celeriac._core.model.errors import NoEffectWarning
from celeriac._core.model.workflows.canvas import Chain, Chord, Expression, Group, Leaf, parts_of, tasks_of, with_part
from celeriac._core.rules.workflow.changes import (
    TaskChanges,
    count_tasks,
    has_workflow_options,
    moved_positions,
    with_changed_callback,
    with_changed_tasks,
    with_options_on_tasks,
)


class LinkedSource(Struct, frozen=True):
    """A signature whose later changes apply to a workflow."""

    signature: LinkedExpression
    expression: Expression
    """The signature's expression when its changes were last applied."""
    position: int = 0
    """The number of the workflow's tasks that come before those of the signature."""
    tasks_only: bool = False
    """True for a group that Celery would have copied. Changes of its members apply, but not those of its options."""
    callback_option: str = ""
    """``link`` or ``link_error`` for a callback, which has no position."""


class _Revision:
    """Holds a value that is replaced whenever any source changes. Until then, no workflow has to look at its sources."""

    def __init__(self) -> None:
        self.latest = object()


revisions = _Revision()


class LinkedExpression(dict[str, Any]):
    """The base of signatures, which keeps the expression. It is a dictionary only because signatures are."""

    __slots__ = (
        "container",
        "expression_revision",
        "is_source",
        "linked_parts",
        "linked_sources",
        "part_index",
        "stored_expression",
    )

    stored_expression: Expression
    """The expression as of `expression_revision`."""
    expression_revision: object
    linked_parts: tuple[LinkedExpression, ...]
    """The parts that have been handed out."""
    container: LinkedExpression | None
    """The workflow that this is part number `part_index` of, if it was obtained from one."""
    part_index: int
    linked_sources: Sequence[LinkedSource]
    is_source: bool
    """Whether this signature or one of its parts has ever become a source."""

    @property
    def expression(self) -> Expression:
        """The immutable value that this signature presents."""
        if self.expression_revision is not revisions.latest:
            _refresh(self)
        return self.stored_expression

    def set_expression(self, expression: Expression) -> None:
        """Replace the expression by one with its tasks in the same order. Otherwise use `rearrange`."""
        _store(self, expression)
        if _outermost(self).is_source:
            revisions.latest = object()


def rearrange(workflow: LinkedExpression, expression: Expression) -> None:
    """Replace the expression of a workflow by one in which tasks may have been added, removed or moved."""
    old_expressions = [(each, each.expression) for each in _with_containers(workflow) if each.linked_sources]
    _detach_parts(workflow)
    workflow.set_expression(expression)
    for signature, old_expression in old_expressions:
        moves = moved_positions(old_expression, signature.stored_expression)
        signature.linked_sources = [moved for source in signature.linked_sources for moved in _moved(source, moves)]


def _moved(source: LinkedSource, moves: dict[int, int]) -> list[LinkedSource]:
    """Return the source at its new position, or nothing unless its tasks have stayed together.

    `moves` has the new position of each remaining task of the workflow, by its old position.
    """
    if source.callback_option:
        return [source]
    start = moves.get(source.position)
    offsets = range(count_tasks(source.expression))
    if start is None or any(moves.get(source.position + offset) != start + offset for offset in offsets):
        return []
    return [replace(source, position=start)]


def sources_of(
    parts: Sequence[Any], expressions: Sequence[Expression], copied: Container[int] = (), position: int = 0
) -> list[LinkedSource]:
    """Return the sources of a new workflow.

    Args:
        parts: The signatures or dictionaries that it is built from, in order.
        expressions: Their expressions.
        copied: The indexes of the parts that Celery would copy. Such a copy still shares the members of its groups.
        position: The number of tasks before the first of these parts.
    """
    sources: list[LinkedSource] = []
    for index, part in enumerate(parts):
        expression = expressions[index]
        if issubclass(type(part), LinkedExpression):  # `isinstance` would accept a mock
            # A part that is not copied is a source. So is a copied group, but only for its members. Of any other copied
            # part, only the groups inside it remain sources.
            if index not in copied or type(expression) is Group:
                sources.append(LinkedSource(part, expression, position, tasks_only=index in copied))
                signature = part
                while signature is not None:
                    signature.is_source = True
                    signature = signature.container
            elif part.linked_sources:
                sources += _group_sources(part, position)

        position += 1 if type(expression) is Leaf else count_tasks(expression)
    return sources


def _group_sources(workflow: LinkedExpression, position: int) -> Iterator[LinkedSource]:
    """Yield the sources of a workflow that its copy keeps: the groups, except one that is the header of a chord."""
    expression = workflow.stored_expression
    for source in workflow.linked_sources:
        if (
            isinstance(source.expression, Group)
            and not source.callback_option
            and not _is_header(source.expression, expression)
        ):
            yield replace(source, position=position + source.position, tasks_only=True)


def _is_header(group: Group, workflow: Expression) -> bool:
    """Return whether `group` has become the header of a chord, which is `workflow` itself or one of its steps."""
    steps = workflow.steps if isinstance(workflow, Chain) else (workflow,)
    return any(isinstance(step, Chord) and step.header.members is group.members for step in steps)


def add_source(workflow: LinkedExpression, part: Any, *, position: int = 0, callback_option: str = "") -> None:
    """Add a source to an existing signature, unless that would make the signature depend on itself."""
    if not issubclass(type(part), LinkedExpression):
        return
    (source,) = sources_of((part,), (part.expression,))
    outermost = _outermost(workflow)
    if outermost.is_source and any(signature is outermost for signature in _in_dependency_order(part)):
        return
    source = replace(source, position=position, callback_option=callback_option)
    if not any(known.signature is part and known == source for known in workflow.linked_sources):
        workflow.linked_sources = (*workflow.linked_sources, source)


def _refresh(signature: LinkedExpression) -> None:
    """Apply the changes of all sources on which a signature depends, directly or through other workflows.

    Expressions are immutable, so a source has changed if its signature has another expression than the one that was
    last applied.
    """
    revision = revisions.latest
    for outermost in _in_dependency_order(signature, skipped_revision=revision):
        signatures = _with_parts(outermost)
        for each in signatures:
            if any(source.signature.stored_expression is not source.expression for source in each.linked_sources):
                _apply_changes(each)
        for each in signatures:
            each.expression_revision = revision
    signature.expression_revision = revision


def _in_dependency_order(signature: LinkedExpression, skipped_revision: object = None) -> Iterator[LinkedExpression]:
    """Yield the outermost workflows of a signature and of all that it depends on, each after its sources."""
    visited: set[int] = set()
    # A depth-first search without recursion. Each workflow is on the stack twice: first to push its sources, and then,
    # with `is_ready`, to be yielded after them. A workflow at `skipped_revision` is up to date and is left out.
    stack = [(_outermost(signature), False)]
    while stack:
        outermost, is_ready = stack.pop()
        if is_ready:
            yield outermost
        elif id(outermost) not in visited and outermost.expression_revision is not skipped_revision:
            visited.add(id(outermost))
            stack.append((outermost, True))
            for each in _with_parts(outermost):
                stack += ((_outermost(source.signature), False) for source in each.linked_sources)


def _apply_changes(workflow: LinkedExpression) -> None:
    """Bring the expression of a workflow up to date with its own sources, which must be up to date themselves.

    A changed callback is replaced. The changes of any other source are applied task by task, by position. That is
    impossible if the number of its tasks has changed, so such a source is dropped with a warning.
    """
    old_sources = workflow.linked_sources
    expression = workflow.stored_expression
    changes: TaskChanges = {}
    sources: list[LinkedSource] = []
    overrules_tasks = False

    for source in old_sources:
        new_expression = source.signature.stored_expression
        if new_expression is source.expression:
            sources.append(source)
            continue

        if source.callback_option:
            expression = with_changed_callback(expression, source.callback_option, source.expression, new_expression)
        elif count_tasks(new_expression) == count_tasks(source.expression):
            changes.update(_task_changes(source, new_expression))
            overrules_tasks |= not source.tasks_only and has_workflow_options(source.expression)
        else:
            text = "adding or removing tasks has no effect on a workflow that was built earlier; build it afterwards"
            warnings.warn(text, NoEffectWarning, stacklevel=count_internal_frames() + 1)
            continue
        sources.append(replace(source, expression=new_expression))

    # A changed source may have had options on a chain, group or chord. In this workflow, those old options would take
    # precedence over the new options of the source's tasks. So the options of all nested workflows are first moved down
    # to their tasks, where the changes can replace them. This workflow's own options stay where they are.
    if overrules_tasks:
        expression = replace(with_options_on_tasks(replace(expression, options={})), options=expression.options)
    _store(workflow, with_changed_tasks(expression, changes))
    workflow.linked_sources = sources


def _task_changes(source: LinkedSource, new_expression: Expression) -> TaskChanges:
    """Return the old and the new form of each task of a source, by its position in the workflow."""
    expressions: Iterable[Expression] = (source.expression, new_expression)
    if not source.tasks_only:
        expressions = map(with_options_on_tasks, expressions)
    old_tasks, new_tasks = map(tasks_of, expressions)
    return dict(enumerate(zip(old_tasks, new_tasks, strict=True), source.position))


def _store(part: LinkedExpression, expression: Expression) -> None:
    """Replace an expression, and update the linked parts and every containing workflow."""
    _store_with_parts(part, expression)
    while (container := part.container) is not None:
        container.stored_expression = with_part(container.stored_expression, part.part_index, part.stored_expression)
        part = container


def _store_with_parts(signature: LinkedExpression, expression: Expression) -> None:
    signature.stored_expression = expression
    if not signature.linked_parts:
        return
    expressions = parts_of(expression)
    if len(expressions) != len(signature.linked_parts):
        _detach_parts(signature)
        return
    for part, part_expression in zip(signature.linked_parts, expressions, strict=True):
        _store_with_parts(part, part_expression)


def _detach_parts(workflow: LinkedExpression) -> None:
    """Keep the parts that were handed out from changing the workflow, because they may have moved."""
    for part in workflow.linked_parts:
        part.container = None
    workflow.linked_parts = ()


def _outermost(part: LinkedExpression) -> LinkedExpression:
    while part.container is not None:
        part = part.container
    return part


def _with_containers(part: LinkedExpression | None) -> Iterator[LinkedExpression]:
    while part is not None:
        yield part
        part = part.container


def _with_parts(workflow: LinkedExpression) -> list[LinkedExpression]:
    signatures = [workflow]
    for part in workflow.linked_parts:
        signatures += _with_parts(part)
    return signatures

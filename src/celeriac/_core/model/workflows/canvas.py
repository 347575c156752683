"""Workflows as immutable trees of expressions.

A `Signature` wraps one expression. `celeriac._core.wire.signatures` encodes expressions, and
`celeriac._core.rules.workflow` interprets them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Union

from msgspec import Struct
from msgspec.structs import replace

E_NESTED = (
    "callbacks within callbacks (link, link_error), or groups and chains within each other, are nested too deeply; nest "
    "fewer, and let the last task send what follows it"
)


class Leaf(Struct, frozen=True):
    """One call of one task. An earlier task's result may be prepended to its arguments."""

    task: str
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = {}
    options: Mapping[str, Any] = {}
    """Call options. They include `task_id` once the workflow is frozen, and never `link` or `link_error`."""
    immutable: bool = False
    """Whether earlier results and arguments that are added later are ignored."""
    links: tuple[Expression, ...] = ()
    """Success callbacks, which receive the result as their first argument."""
    errlinks: tuple[Expression, ...] = ()
    """Error callbacks."""


class Chain(Struct, frozen=True):
    """Steps that run in sequence, each receiving the result of the previous one.

    A step is never a chain itself. Only the last step may end in a group, because a group with a successor is a chord.
    """

    steps: tuple[Expression, ...] = ()
    options: Mapping[str, Any] = {}
    """Options for the first step, except `task_id`, which belongs to the last."""
    immutable: bool = False


class Group(Struct, frozen=True):
    """Members that run in parallel."""

    members: tuple[Expression, ...] = ()
    options: Mapping[str, Any] = {}
    """Options for every member, except `task_id`, which is the id of the group."""
    immutable: bool = False


class Chord(Struct, frozen=True):
    """A header group and a body that runs once, with the list of results, after all members have finished.

    A chord without a body is equivalent to its header.
    """

    header: Group
    """The header group. Its `task_id` is the id under which the header results are counted."""
    body: Expression = Chain()
    options: Mapping[str, Any] = {}
    """Options for every header member and, except for the start time, for the body. `task_id` belongs to the body."""
    immutable: bool = False


Expression = Union[Leaf, Chain, Group, Chord]
EXPRESSIONS = (Leaf, Chain, Group, Chord)
"""The expression classes, for `isinstance`."""

FollowingSteps = Sequence[Any]
"""The steps after a task, in reverse order. An item is an expression or a signature."""

_KEPT = frozenset({"group_id"})
"""Options that later values do not override once an expression has them."""
_CONFLICTS = {
    "eta": {"countdown"},
    "countdown": {"eta"},
    "queue": {"exchange", "exchange_type", "routing_key"},
    "exchange": {"queue"},
    "routing_key": {"queue"},
}
"""For each option, the earlier options that it replaces because they control the same thing."""


def merge_expression_options(options: Mapping[str, Any], later: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return `options` updated with `later`, keeping the expression's group id and stamps.

    An earlier option is dropped if it conflicts with a later one, as ``countdown`` does with ``eta``.
    """
    if not later:
        return options
    kept = _KEPT.union(options.get("stamped_headers") or ())
    explicit = [_CONFLICTS[name] for name, value in later.items() if name in _CONFLICTS and value is not None]
    rivals: set[str] = set().union(*explicit)
    chosen = {name: value for name, value in options.items() if name not in rivals}
    chosen.update((name, value) for name, value in later.items() if name not in kept or name not in options)
    return chosen


def apply_partial(
    expression: Expression,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
) -> Expression:
    """Return the expression with `args` prepended and with `kwargs` and `options` overriding its own.

    An immutable expression takes only the options. A chain passes arguments to its first step, a group to every member,
    and a chord to its header.
    """
    if options:
        expression = replace(expression, options=merge_expression_options(expression.options, options))
    if expression.immutable or not (args or kwargs):
        return expression
    if isinstance(expression, Leaf):
        return replace(
            expression,
            args=(*args, *expression.args),
            kwargs={**expression.kwargs, **kwargs} if kwargs else expression.kwargs,
        )
    if isinstance(expression, Chain):
        return replace(
            expression,
            steps=(*(apply_partial(step, args, kwargs) for step in expression.steps[:1]), *expression.steps[1:]),
        )
    if isinstance(expression, Chord):
        return replace(expression, header=apply_partial(expression.header, args, kwargs))
    return replace(expression, members=tuple(apply_partial(member, args, kwargs) for member in expression.members))


def set_immutable(expression: Expression, immutable: bool) -> Expression:
    """Return the expression with `immutable` set, also on every member of a group or chord header."""
    if isinstance(expression, Group):
        members = tuple(set_immutable(member, immutable) for member in expression.members)
        return replace(expression, immutable=immutable, members=members)
    if isinstance(expression, Chord):
        return replace(expression, immutable=immutable, header=set_immutable(expression.header, immutable))
    return replace(expression, immutable=immutable)


def add_link(expression: Expression, callback: Expression) -> Expression:
    """Return the expression with a success callback added, unless it already has that callback.

    A chain passes the callback to its last step and a chord to its body. A group passes it to its first member and
    makes it immutable, so the callback does not receive that member's result.

    Raises:
        ValueError: The expression is an empty chain or group.
    """
    if isinstance(expression, Leaf):
        return expression if callback in expression.links else replace(expression, links=(*expression.links, callback))

    _require_parts(expression)
    if isinstance(expression, Chord):
        if is_empty(expression.body):
            return replace(expression, header=add_link(expression.header, callback))
        return replace(expression, body=add_link(expression.body, callback))

    if isinstance(expression, Chain):
        at = max(index for index, step in enumerate(expression.steps) if not is_empty(step))
        return replace(expression, steps=_exchanged(expression.steps, at, add_link(expression.steps[at], callback)))

    at = min(index for index, member in enumerate(expression.members) if not is_empty(member))
    first = add_link(expression.members[at], set_immutable(callback, True))
    return replace(expression, members=_exchanged(expression.members, at, first))


def add_error_link(expression: Expression, errback: Expression, *, on_headers: bool = False) -> Expression:
    """Return the expression with an error callback added.

    A chain adds it to every step and a group to every member. A chord adds it to the body, which fails when a header
    task fails, and with `on_headers` also to the header tasks.

    Raises:
        ValueError: The expression is an empty chain or group.
    """
    if isinstance(expression, Leaf):
        return (
            expression
            if errback in expression.errlinks
            else replace(expression, errlinks=(*expression.errlinks, errback))
        )

    _require_parts(expression)
    if isinstance(expression, Chord):
        has_body = not is_empty(expression.body)
        if (on_headers or not has_body) and not is_empty(expression.header):
            expression = replace(expression, header=add_error_link(expression.header, errback, on_headers=on_headers))
        if has_body:
            expression = replace(expression, body=add_error_link(expression.body, errback, on_headers=on_headers))
        return expression

    parts = expression.steps if isinstance(expression, Chain) else expression.members
    parts = tuple(part if is_empty(part) else add_error_link(part, errback, on_headers=on_headers) for part in parts)
    return replace(expression, steps=parts) if isinstance(expression, Chain) else replace(expression, members=parts)


def parts_of(expression: Expression) -> tuple[Expression, ...]:
    """Return the direct children of an expression, not including its callbacks."""
    if isinstance(expression, Leaf):
        return ()
    if isinstance(expression, Chord):
        return (expression.header, expression.body)
    return expression.steps if isinstance(expression, Chain) else expression.members


def tasks_of(expression: Expression) -> list[Leaf]:
    """Return the tasks of an expression in order, without callbacks."""
    tasks: list[Leaf] = []
    stack = [expression]
    while stack:
        part = stack.pop()
        if isinstance(part, Leaf):
            tasks.append(part)
        else:
            stack += reversed(parts_of(part))
    return tasks


def with_part(expression: Expression, at: int, part: Expression) -> Expression:
    """Return the expression with the child at index `at` of `parts_of` replaced by `part`."""
    if isinstance(expression, Chain):
        return replace(expression, steps=_exchanged(expression.steps, at, part))
    if isinstance(expression, Chord):
        return replace(expression, **{("header", "body")[at]: part})
    assert isinstance(expression, Group)
    return replace(expression, members=_exchanged(expression.members, at, part))


def with_tasks(expression: Expression, change: Callable[[Leaf], Leaf]) -> Expression:
    """Return the expression with `change` applied to each task, but not to callbacks."""
    if isinstance(expression, Leaf):
        return change(expression)
    if isinstance(expression, Chain):
        return replace(expression, steps=tuple(with_tasks(step, change) for step in expression.steps))
    if isinstance(expression, Chord):
        header = with_tasks(expression.header, change)
        return replace(expression, header=header, body=with_tasks(expression.body, change))
    return replace(expression, members=tuple(with_tasks(member, change) for member in expression.members))


def is_empty(expression: Expression) -> bool:
    """Return whether the expression contains no task."""
    return not isinstance(expression, Leaf) and all(is_empty(part) for part in parts_of(expression))


def has_chord(expression: Expression) -> bool:
    """Return whether the expression is or contains a chord."""
    return isinstance(expression, Chord) or any(map(has_chord, parts_of(expression)))


def _require_parts(expression: Chain | Group | Chord) -> None:
    if is_empty(expression):
        what = type(expression).__name__.lower()
        raise ValueError(f"an empty {what} runs nothing, so a callback on it would never be called; add tasks first")


def _exchanged(parts: tuple[Expression, ...], at: int, part: Expression) -> tuple[Expression, ...]:
    return (*parts[:at], part, *parts[at + 1 :])


def as_signatures(value: Any) -> tuple[Any, ...]:
    """Normalize an option that is None, one signature or a list of signatures to a tuple."""
    if value is None:
        return ()
    return tuple(value) if isinstance(value, (list, tuple)) else (value,)

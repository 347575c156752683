"""Workflows as immutable trees of nodes.

A *node* is a `Leaf`, a `Chain`, a `Group` or a `Chord`, and is unrelated to the node of a worker. A workflow is
*frozen* once each of its tasks and groups has been given an id.

A `Signature` wraps one node. `celeriac._core.wire.signatures` encodes nodes, and `celeriac._core.rules.workflow` interprets them.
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
    links: tuple[Node, ...] = ()
    """Success callbacks, which receive the result as their first argument."""
    errlinks: tuple[Node, ...] = ()
    """Error callbacks."""


class Chain(Struct, frozen=True):
    """Steps that run in sequence, each receiving the result of the previous one.

    A step is never a chain itself. Only the last step may end in a group, because a group with a successor is a chord.
    """

    steps: tuple[Node, ...] = ()
    options: Mapping[str, Any] = {}
    """Options for the first step, except `task_id`, which belongs to the last."""
    immutable: bool = False


class Group(Struct, frozen=True):
    """Members that run in parallel."""

    members: tuple[Node, ...] = ()
    options: Mapping[str, Any] = {}
    """Options for every member, except `task_id`, which is the id of the group."""
    immutable: bool = False


class Chord(Struct, frozen=True):
    """A header group and a body that runs once, with the list of results, after all members have finished.

    A chord without a body is equivalent to its header.
    """

    header: Group
    """The header group. Its `task_id` is the id under which the header results are counted."""
    body: Node = Chain()
    options: Mapping[str, Any] = {}
    """Options for every header member and, except for the start time, for the body. `task_id` belongs to the body."""
    immutable: bool = False


Node = Union[Leaf, Chain, Group, Chord]
NODES = (Leaf, Chain, Group, Chord)
"""The node classes, for `isinstance`."""

FollowingSteps = Sequence[Any]
"""The steps after a task, in reverse order. An item is a node or a signature."""

_KEPT = frozenset({"group_id"})
"""Options that later values do not override once a node has them."""
_CONFLICTS = {
    "eta": {"countdown"},
    "countdown": {"eta"},
    "queue": {"exchange", "exchange_type", "routing_key"},
    "exchange": {"queue"},
    "routing_key": {"queue"},
}
"""For each option, the earlier options that it replaces because they control the same thing."""


def merge_node_options(options: Mapping[str, Any], later: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return `options` updated with `later`, keeping the node's group id and stamps.

    *Stamps* are the options that ``stamped_headers`` lists. An earlier option is dropped if it conflicts with a later
    one, as ``countdown`` does with ``eta``.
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
    node: Node,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
) -> Node:
    """Return the node with `args` prepended and with `kwargs` and `options` overriding its own.

    An immutable node takes only the options. A chain passes arguments to its first step, a group to every member, and a
    chord to its header.
    """
    if options:
        node = replace(node, options=merge_node_options(node.options, options))
    if node.immutable or not (args or kwargs):
        return node
    if isinstance(node, Leaf):
        return replace(node, args=(*args, *node.args), kwargs={**node.kwargs, **kwargs} if kwargs else node.kwargs)
    if isinstance(node, Chain):
        return replace(node, steps=(*(apply_partial(step, args, kwargs) for step in node.steps[:1]), *node.steps[1:]))
    if isinstance(node, Chord):
        return replace(node, header=apply_partial(node.header, args, kwargs))
    return replace(node, members=tuple(apply_partial(member, args, kwargs) for member in node.members))


def set_immutable(node: Node, immutable: bool) -> Node:
    """Return the node with `immutable` set, also on every member of a group or chord header."""
    if isinstance(node, Group):
        members = tuple(set_immutable(member, immutable) for member in node.members)
        return replace(node, immutable=immutable, members=members)
    if isinstance(node, Chord):
        return replace(node, immutable=immutable, header=set_immutable(node.header, immutable))
    return replace(node, immutable=immutable)


def add_link(node: Node, callback: Node) -> Node:
    """Return the node with a success callback added, unless it already has that callback.

    A chain passes the callback to its last step and a chord to its body. A group passes it to its first member and
    makes it immutable, so the callback does not receive that member's result.

    Raises:
        ValueError: The node is an empty chain or group.
    """
    if isinstance(node, Leaf):
        return node if callback in node.links else replace(node, links=(*node.links, callback))

    _require_parts(node)
    if isinstance(node, Chord):
        if is_empty(node.body):
            return replace(node, header=add_link(node.header, callback))
        return replace(node, body=add_link(node.body, callback))

    if isinstance(node, Chain):
        at = max(index for index, step in enumerate(node.steps) if not is_empty(step))
        return replace(node, steps=_exchanged(node.steps, at, add_link(node.steps[at], callback)))

    at = min(index for index, member in enumerate(node.members) if not is_empty(member))
    first = add_link(node.members[at], set_immutable(callback, True))
    return replace(node, members=_exchanged(node.members, at, first))


def add_error_link(node: Node, errback: Node, *, on_headers: bool = False) -> Node:
    """Return the node with an error callback added.

    A chain adds it to every step and a group to every member. A chord adds it to the body, which fails when a header
    task fails, and with `on_headers` also to the header tasks.

    Raises:
        ValueError: The node is an empty chain or group.
    """
    if isinstance(node, Leaf):
        return node if errback in node.errlinks else replace(node, errlinks=(*node.errlinks, errback))

    _require_parts(node)
    if isinstance(node, Chord):
        has_body = not is_empty(node.body)
        if (on_headers or not has_body) and not is_empty(node.header):
            node = replace(node, header=add_error_link(node.header, errback, on_headers=on_headers))
        if has_body:
            node = replace(node, body=add_error_link(node.body, errback, on_headers=on_headers))
        return node

    parts = node.steps if isinstance(node, Chain) else node.members
    parts = tuple(part if is_empty(part) else add_error_link(part, errback, on_headers=on_headers) for part in parts)
    return replace(node, steps=parts) if isinstance(node, Chain) else replace(node, members=parts)


def parts_of(node: Node) -> tuple[Node, ...]:
    """Return the direct children of a node, not including its callbacks."""
    if isinstance(node, Leaf):
        return ()
    if isinstance(node, Chord):
        return (node.header, node.body)
    return node.steps if isinstance(node, Chain) else node.members


def tasks_of(node: Node) -> list[Leaf]:
    """Return the tasks of a node in order, without callbacks."""
    tasks: list[Leaf] = []
    stack = [node]
    while stack:
        part = stack.pop()
        if isinstance(part, Leaf):
            tasks.append(part)
        else:
            stack += reversed(parts_of(part))
    return tasks


def with_part(node: Node, at: int, part: Node) -> Node:
    """Return the node with the child at index `at` of `parts_of` replaced by `part`."""
    if isinstance(node, Chain):
        return replace(node, steps=_exchanged(node.steps, at, part))
    if isinstance(node, Chord):
        return replace(node, **{("header", "body")[at]: part})
    assert isinstance(node, Group)
    return replace(node, members=_exchanged(node.members, at, part))


def with_tasks(node: Node, change: Callable[[Leaf], Leaf]) -> Node:
    """Return the node with `change` applied to each task, but not to callbacks."""
    if isinstance(node, Leaf):
        return change(node)
    if isinstance(node, Chain):
        return replace(node, steps=tuple(with_tasks(step, change) for step in node.steps))
    if isinstance(node, Chord):
        return replace(node, header=_members_changed(node.header, change), body=with_tasks(node.body, change))
    return _members_changed(node, change)


def _members_changed(group: Group, change: Callable[[Leaf], Leaf]) -> Group:
    return replace(group, members=tuple(with_tasks(member, change) for member in group.members))


def is_empty(node: Node) -> bool:
    """Return whether the node contains no task."""
    return not isinstance(node, Leaf) and all(is_empty(part) for part in parts_of(node))


def has_chord(node: Node) -> bool:
    """Return whether the node is or contains a chord."""
    return isinstance(node, Chord) or any(map(has_chord, parts_of(node)))


def _require_parts(node: Chain | Group | Chord) -> None:
    if is_empty(node):
        what = type(node).__name__.lower()
        raise ValueError(f"an empty {what} runs nothing, so a callback on it would never be called; add tasks first")


def _exchanged(parts: tuple[Node, ...], at: int, part: Node) -> tuple[Node, ...]:
    return (*parts[:at], part, *parts[at + 1 :])


def as_signatures(value: Any) -> tuple[Any, ...]:
    """Normalize an option that is None, one signature or a list of signatures to a tuple."""
    if value is None:
        return ()
    return tuple(value) if isinstance(value, (list, tuple)) else (value,)

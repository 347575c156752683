"""Construction of workflows. Every function returns a new node and leaves its arguments unchanged.

A *node* is a task (`Leaf`), a chain, a group or a chord. A chord is a group, its *header*, followed by a *body* that
receives the list of the group's results. The functions here follow three rules:

- A step after a group has to wait for all its members, so the two become a chord.
- Within a chain, a group of one is usually replaced by its member. The next step then receives that member's result,
  and not a list of one. The docstrings name the places where such a group is kept.
- When a chain, group or chord is dissolved into another, its options pass on to its parts.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, overload

from msgspec.structs import replace

from celeriac._core.model.advice.tolerance import follows_celery
from celeriac._core.model.errors import EncodeError
from celeriac._core.model.workflows.canvas import (
    E_NESTED,
    Chain,
    Chord,
    Group,
    Leaf,
    Node,
    apply_partial,
    is_empty,
    set_immutable,
)

_OF_THE_END = frozenset({"task_id", "group_id", "group_index", "chord"})
"""The options of a chain or chord that belong to its last task. All others belong to its first tasks."""
_OF_THE_START = frozenset({"countdown", "eta"})
"""The options of a chord that delay only its header, because the body starts when the header has finished."""


def chain_of(nodes: Iterable[Node]) -> Chain:
    """Combine nodes into one chain.

    Nested chains are flattened, groups of one are replaced by their member, empty nodes are dropped, and a group with a
    successor becomes a chord.
    """
    steps: list[Node] = []
    may_have_groups = False
    for node in nodes:
        if isinstance(node, Leaf):
            steps.append(node)
        else:
            steps += _as_steps(node)
            may_have_groups = True
    return Chain(_joined(steps) if may_have_groups else tuple(steps))


def new_chain(nodes: Sequence[Node]) -> Chain:
    """Build ``chain(*nodes)``.

    If it starts with a group of several members, the second node becomes the body of that group's chord before anything
    is simplified. So if the second node is a group of one, its result stays a list, as in Celery.
    """
    if len(nodes) > 1 and not isinstance(nodes[0], Leaf):
        first = _as_group(nodes[0])
        if first is not None and len(flat_members(first)) > 1:
            nodes = (Chord(first, nodes[1]), *nodes[2:])
    return chain_of(nodes)


def _as_group(node: Node) -> Group | None:
    """Return the node as a group if it is a non-empty group, or a chord without a body; otherwise None."""
    if isinstance(node, Chord) and is_empty(node.body):
        node = split_chord(node)[0]
    return node if isinstance(node, Group) and not is_empty(node) else None


def _joined(steps: list[Node]) -> tuple[Node, ...]:
    """Return the steps with each group and its successor combined into a chord."""
    done: list[Node] = []  # in reverse
    for step in reversed(steps):
        node = step
        if done and ends_in_group(node):
            node = _followed(node, done.pop())
        done.append(node)
    return tuple(reversed(done))


def _followed(step: Node, follower: Node) -> Node:
    """Make `follower` the chord body of the group that `step` ends in."""
    if isinstance(step, Chord):
        return replace(step, body=_followed(step.body, follower))
    if isinstance(step, Group) and not is_empty(step):
        return Chord(step, follower)
    chain = chain_of((step, follower))
    return chain.steps[0] if len(chain.steps) == 1 else chain


def ends_in_group(node: Node) -> bool:
    """Return whether the node ends in a group, so that a successor needs a chord to wait for all members."""
    while not isinstance(node, (Leaf, Group)):
        if isinstance(node, Chord):
            node = node.header if is_empty(node.body) else node.body
        else:
            steps = strip_empty_group(node).steps
            if not steps:
                return False
            node = steps[-1]
    return isinstance(node, Group)


def with_final_group_options(node: Node, options: Mapping[str, Any]) -> Node:
    """Return the node with these options on the first and the last member of the group that it ends in.

    The node must be frozen, which means that it has its ids and that its groups are flattened.
    """
    if isinstance(node, Chord):
        return replace(node, body=with_final_group_options(node.body, options))
    if isinstance(node, Chain) and node.steps:
        return replace(node, steps=(*node.steps[:-1], with_final_group_options(node.steps[-1], options)))
    if isinstance(node, Group) and node.members:
        members = list(node.members)
        for index in {0, len(members) - 1}:
            members[index] = apply_partial(members[index], options=options)
        return replace(node, members=tuple(members))
    return node


def concatenate(left: Node, right: Node) -> Node:
    """Return `left` followed by `right`: a chain, or a chord with the rest as its body if it starts with a group.

    A group on the left is a chord header even if it has one member. A group of one on the right is replaced by its
    member, unless it is the body of that chord.

    The successor of an empty group receives an empty list. A chain built here therefore keeps a trailing empty group,
    in case more steps are appended; all other code ignores it.
    """
    if isinstance(left, Chain) and isinstance(right, Leaf) and not left.options and not left.immutable:
        steps = left.steps
        if steps and isinstance(steps[-1], Leaf):  # fast path for building a long chain step by step
            return Chain((*steps, right))

    # `strip_empty_group` returns the same object unless the node ends in an empty group.
    before = strip_empty_group(left)
    after = strip_empty_group(right)
    left_had_empty_group = before is not left
    right_had_empty_group = after is not right

    ends_in_empty_group = right_had_empty_group or (left_had_empty_group and is_empty(after))
    if left_had_empty_group and not is_empty(after):
        # The body of a chord without members receives an empty list.
        after = Chord(Group(), after)

    header = _as_group(before)
    chain = chain_of((before, after) if header is None else (Chord(header, after),))
    if ends_in_empty_group:
        return Chain((*chain.steps, Group()))

    # If the steps start with a chord and `left` was no chain, the result is that chord, with the rest in its body.
    if isinstance(left, Chain) or not chain.steps or not isinstance(chain.steps[0], Chord):
        return chain
    first = chain.steps[0]
    return replace(first, body=chain_of((first.body, *chain.steps[1:]))) if chain.steps[1:] else first


@overload
def strip_empty_group(node: Chain) -> Chain: ...
@overload
def strip_empty_group(node: Node) -> Node: ...
def strip_empty_group(node: Node) -> Node:
    """Remove the trailing empty group that `concatenate` may keep. An empty group becomes an empty chain."""
    if isinstance(node, Group) and is_empty(node):
        return Chain()
    if isinstance(node, Chain) and node.steps and isinstance(node.steps[-1], Group) and is_empty(node.steps[-1]):
        return replace(node, steps=node.steps[:-1])
    return node


def _as_steps(node: Node) -> tuple[Node, ...]:
    """Return the steps that the node contributes to a chain."""
    if isinstance(node, Leaf):
        return (node,)

    if isinstance(node, Group):
        members = flat_members(node)
        return (node,) if len(members) > 1 else tuple(step for member in members for step in _as_steps(member))

    if isinstance(node, Chord):
        # Move the steps after the body's first task out of the chord, so that no header carries them twice.
        header, body = split_chord(node)
        if is_empty(body):
            return _as_steps(header)
        body_group = _as_group(body)  # a group of one stays a group here, so that its result stays a list
        first, *more = _as_steps(body) if body_group is None else (body_group,)
        return (Chord(header, first, immutable=node.immutable), *more)

    node = strip_empty_group(node)
    if not node.steps:
        return ()

    # The options of the nested chain still apply within the longer one.
    steps = (apply_partial(node.steps[0], options=_but(node.options, _OF_THE_END)), *node.steps[1:])
    if node.immutable:
        steps = (set_immutable(steps[0], True), *steps[1:])
    return (*steps[:-1], apply_partial(steps[-1], options=_options_of_end(node, steps[-1])))


def keeps_own_id(node: Node) -> bool:
    """Return whether the last task or group of a node keeps its own id if the workflow around it is given one.

    In Celery it does, if it has an id. Without the compatibility package, the id of the workflow always replaces it.
    """
    if not follows_celery():
        return False
    if isinstance(node, Chord):
        return keeps_own_id(node.body)
    if isinstance(node, Chain):
        steps = strip_empty_group(node).steps
        return bool(steps) and keeps_own_id(steps[-1])
    return bool(node.options.get("task_id"))


def _options_of_end(workflow: Chain | Chord, last: Node) -> dict[str, Any]:
    """Return the options of a workflow that go to its `last` part."""
    options = _only(workflow.options, _OF_THE_END)
    if "task_id" in options and keeps_own_id(last):
        del options["task_id"]
    return options


def split_chord(chord: Chord) -> tuple[Group, Node]:
    """Return the header and the body of a chord, each with the chord's options applied."""
    if not chord.options:
        return chord.header, chord.body
    options = _but(chord.options, _OF_THE_END)
    header = apply_partial(chord.header, options=options)
    body = chord.body
    assert isinstance(header, Group)
    options = {**_but(options, _OF_THE_START), **_options_of_end(chord, body)}
    return header, apply_partial(body, options=options)


def delay_of(node: Node) -> dict[str, Any]:
    """Return the node's own options that delay its start."""
    return {name: value for name, value in _only(node.options, _OF_THE_START).items() if value is not None}


def _but(options: Mapping[str, Any], names: frozenset[str]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in names}


def _only(options: Mapping[str, Any], names: frozenset[str]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name in names}


def flat_members(group: Group) -> tuple[Node, ...]:
    """Return the members of a group with nested groups flattened and group options applied.

    A chain that contains only a group counts as that group, as does a chord without a body. Empty members are dropped.

    Raises:
        EncodeError: The groups are nested too deeply.
    """
    return tuple(flatten(group.members, group.options))


def flatten(members: Iterable[Node], options: Mapping[str, Any]) -> Iterator[Node]:
    """Yield the `flat_members` of a group with these options, reading `members` one at a time."""
    shared = {name: value for name, value in options.items() if name not in _OF_THE_END and value is not None}
    for member in members:
        node = apply_partial(member, options=shared) if shared else member
        if isinstance(node, Leaf):
            yield node
            continue
        try:
            yield from _as_members(node)
        except RecursionError:
            raise EncodeError(E_NESTED) from None


def _as_members(node: Node) -> tuple[Node, ...]:
    """Return the members that the node contributes to a group."""
    if isinstance(node, Chain):
        node = chain_of((node,))
        if len(node.steps) <= 1:
            if not node.steps:
                return ()
            node = node.steps[0]
    if isinstance(node, Chord) and is_empty(node.body):
        node = split_chord(node)[0]
    return flat_members(node) if isinstance(node, Group) else (node,)

"""Starting a workflow: assign all ids, so that results are known in advance, and find the first calls to send.

`freeze` gives each task and group its id, and `starts` then yields the start actions. Only the first tasks are sent,
and each of their messages carries the later steps.

The body of a chord starts when the chord store has counted all chord parts. A member of the header that is one task is
one part. For a chain the part is its last step, and for a nested chord its body. If a member ends in a group, each
member of that group is counted. The argument `position` is a mapping of the options that put a task into a group or a
chord: ``group_id``, ``group_index`` and ``chord``, which holds the body.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Union

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.marks.durable import NOTIFY_TASK
from celeriac._core.model.workflows.canvas import (
    Chain,
    Chord,
    Expression,
    FollowingSteps,
    Group,
    Leaf,
    apply_partial,
    is_empty,
)
from celeriac._core.model.workflows.chords import SIZE_UNKNOWN
from celeriac._core.rules.workflow.build import (
    chain_of,
    delay_of,
    flat_members,
    flatten,
    keeps_own_id,
    split_chord,
    strip_empty_group,
)

NewId = Callable[[], str]


class SendCall(Struct, frozen=True):
    """The action of sending one call."""

    leaf: Leaf
    rest: FollowingSteps | None = None
    """The remaining chain steps in reverse order, or None outside a chain."""


class Handle(Struct, frozen=True):
    """A reference to the future result of a task or group."""

    id: str
    task: str | None = None
    parent: Handle | None = None
    members: tuple[Handle, ...] | None = None
    """The members of a group, or None for a single task."""


class BeginChord(Struct, frozen=True):
    """The action of registering a chord in the chord store. It must precede the sending of any header task."""

    group_id: str
    size: int
    members: Sequence[Expression]
    body: Expression
    """The first step of the body as the header's messages carry it, with the later steps in its option `chain`."""
    header: Handle | None = None
    """The result structure of a header with nested groups, which the body's list of results mirrors."""
    is_shared: bool = False
    """Whether the chord is counted in Celery's counter, so that Celery's workers can complete it too."""


StartAction = Union[SendCall, BeginChord]
"""One of the actions that start a workflow."""


def freeze(expression: Expression, new_id: NewId, task_id: str | None = None, reply_to: str = "") -> Expression:
    """Return the expression with an id for every task and group, keeping existing ids.

    `task_id` goes to the last step of a chain, the body of a chord, or the group itself; but see `keeps_own_id`.
    Nested groups are flattened and group members are numbered.
    """
    if isinstance(expression, Leaf):
        options = {**expression.options, "task_id": task_id or expression.options.get("task_id") or new_id()}
        if reply_to:
            options.setdefault("reply_to", reply_to)
        return Leaf(
            expression.task,
            expression.args,
            expression.kwargs,
            options,
            expression.immutable,
            expression.links,
            expression.errlinks,
        )

    chosen = task_id or expression.options.get("task_id")
    if chosen and not isinstance(expression, Group) and keeps_own_id(expression):
        chosen = None

    if isinstance(expression, Chain):
        steps = [*strip_empty_group(expression).steps]
        last = len(steps) - 1
        for at, step in enumerate(steps):
            steps[at] = freeze(step, new_id, chosen if at == last else None, reply_to)
        return Chain(tuple(steps), expression.options and _without_id(expression.options), expression.immutable)

    if isinstance(expression, Chord):
        header, body = split_chord(expression)
        if is_empty(body):
            return freeze(header, new_id, chosen, reply_to)
        frozen = freeze(header, new_id, None, reply_to)
        assert isinstance(frozen, Group)
        return Chord(frozen, freeze(body, new_id, chosen, reply_to), immutable=expression.immutable)

    members = tuple(freeze_members(flat_members(expression), new_id, reply_to))
    # `flat_members` has applied the group's options to its members, so the group need not keep them. An empty group
    # keeps its delay: if it is the header of a chord, `_begin_body` passes that delay on to the body.
    delay = {} if members else delay_of(expression)
    return Group(members, {"task_id": chosen or new_id(), "root_id": None, "parent_id": None, **delay})


def freeze_members(members: Iterable[Expression], new_id: NewId, reply_to: str) -> Iterator[Expression]:
    """Give the flattened members of a group their ids and positions, one at a time."""
    for index, member in enumerate(members):
        yield _positioned(freeze(member, new_id, None, reply_to), {"group_index": index})


def _without_id(options: Mapping[str, Any]) -> Mapping[str, Any]:
    return {name: value for name, value in options.items() if name != "task_id"} if "task_id" in options else options


def _positioned(member: Expression, position: Mapping[str, Any]) -> Expression:
    """Return a group member with the options in `position` set on its last step or chord body.

    A trailing group is left unchanged, because its members have their own positions.
    """
    if isinstance(member, Leaf):
        return replace(member, options={**member.options, **position})
    if isinstance(member, Chain) and member.steps:
        return replace(member, steps=(*member.steps[:-1], _positioned(member.steps[-1], position)))
    if isinstance(member, Chord):
        return replace(member, body=_positioned(member.body, position))
    return member


def as_part(member: Expression, position: Mapping[str, Any]) -> Expression:
    """Return a header member with the options in `position` set on each of its parts.

    Unlike `_positioned`, it also sets them on the members of a trailing group, because each of those is counted.
    """
    if isinstance(member, Leaf):
        return replace(member, options={**member.options, **position})
    if isinstance(member, Group):
        return replace(member, members=tuple(as_part(inner, position) for inner in member.members))
    if isinstance(member, Chord):
        return replace(member, body=as_part(member.body, position))
    return replace(member, steps=(*member.steps[:-1], as_part(member.steps[-1], position)))


def part_ids(expression: Expression) -> Iterator[str]:
    """Yield the ids of the tasks by which a frozen header member is counted."""
    return (task.options["task_id"] for task in counted_tasks(expression))


def counted_tasks(expression: Expression) -> Iterator[Leaf]:
    """Yield the tasks by which a header member is counted."""
    if isinstance(expression, Leaf):
        yield expression
    elif isinstance(expression, Group):
        for member in expression.members:
            yield from counted_tasks(member)
    else:
        yield from counted_tasks(expression.body if isinstance(expression, Chord) else expression.steps[-1])


def _is_part(expression: Expression) -> bool:
    """Return whether the expression belongs to a chord header, whose group id it keeps however deeply it is nested."""
    if isinstance(expression, Chain):
        return bool(expression.steps) and _is_part(expression.steps[-1])
    if isinstance(expression, Chord):
        return _is_part(expression.body)
    return isinstance(expression, Leaf) and "chord" in expression.options and "group_id" in expression.options


def result_id(expression: Expression) -> str:
    """Return the id of the result of a frozen expression that is not empty: that of its last task or group."""
    while isinstance(expression, (Chain, Chord)):
        expression = expression.body if isinstance(expression, Chord) else expression.steps[-1]
    return str(expression.options["task_id"])


def handle_of(expression: Expression, parent: Handle | None = None) -> Handle | None:
    """Return the result handle of a frozen expression, or None for an empty chain.

    A chord's handle is that of its body, with the header as its parent.
    """
    if isinstance(expression, Leaf):
        return Handle(expression.options["task_id"], expression.task, parent)
    if isinstance(expression, Group):
        members = [handle_of(member) for member in expression.members]
        return Handle(
            expression.options["task_id"], None, parent, tuple(member for member in members if member is not None)
        )
    if isinstance(expression, Chord):
        return handle_of(expression.body, handle_of(expression.header, parent))
    handle = parent
    for step in expression.steps:
        handle = handle_of(step, handle)
    return handle if expression.steps else None


def starts(
    expression: Expression,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    options: Mapping[str, Any] | None = None,
    rest: FollowingSteps | None = None,
) -> Iterator[StartAction]:
    """Yield the actions that start a frozen expression.

    Args:
        expression: The frozen expression.
        args: Arguments to prepend.
        kwargs: Keyword arguments that override the expression's own.
        options: Options for the first step of a chain, every member of a group, or the whole of a chord.
        rest: The steps after the expression, in reverse order. Must be empty if the expression ends in a group.
    """
    if args or kwargs or options:
        expression = apply_partial(expression, args, kwargs, options)
    if isinstance(expression, Leaf):
        yield SendCall(expression, rest)
    elif isinstance(expression, Chain):
        yield from _begin_chain(expression, rest)
    elif isinstance(expression, Chord):
        yield from _begin_chord(expression, rest)
    else:
        assert not rest, "a group with a successor must be a chord"
        yield from _begin_group(expression)


def _begin_chain(chain: Chain, rest: FollowingSteps | None) -> Iterator[StartAction]:
    """Start the first step of a chain, which carries the later steps."""
    is_plain = not chain.options and not chain.immutable and {*map(type, chain.steps)} == {Leaf}
    steps = chain.steps if is_plain else chain_of((chain,)).steps
    if not steps:
        return
    first, *later = steps
    if later or rest is not None:
        rest = (*(rest or ()), *reversed(later))
    yield from starts(first, rest=rest)


def _begin_group(group: Group) -> Iterator[StartAction]:
    group_id = group.options["task_id"]
    for member in flat_members(group):
        part = member if _is_part(member) else _positioned(member, {"group_id": group_id})
        yield from starts(part)


def _begin_chord(chord: Chord, rest: FollowingSteps | None) -> Iterator[StartAction]:
    """Start a chord. Every header task carries the body and its successors, and the last to finish sends it."""
    header, body = split_chord(chord)
    members = flat_members(header)
    if not members:
        yield from _begin_body(header, body, rest)
        return
    group_id = header.options["task_id"]
    position = _header_position(group_id, body, rest)
    yield _registration_of(group_id, members, position["chord"])
    for member in members:
        yield from starts(as_part(member, position))


def _begin_body(header: Group, body: Expression, rest: FollowingSteps | None) -> Iterator[StartAction]:
    """Start the body of a chord without members. Its first calls take the header's delay, unless they have their own."""
    for action in starts(body, ([],), rest=rest):
        if isinstance(action, SendCall) and not delay_of(action.leaf):
            yield replace(action, leaf=apply_partial(action.leaf, options=delay_of(header)))
        else:
            yield action


def streamed_starts(chord: Chord, members: Iterable[Expression]) -> Iterator[Sequence[StartAction]]:
    """Begin a frozen chord whose frozen members arrive one at a time, and yield its actions in batches.

    The first batch registers the chord, and each later one starts one member.

    The size is known only at the end, and must be stored before the last member is counted. So each member is held back
    until the next one has arrived, and until the end the chord has a size that is never reached.
    """
    header, body = split_chord(chord)
    group_id = header.options["task_id"]
    flat = flatten(members, header.options)
    seen = list(islice(flat, 1))
    if not seen:
        yield tuple(_begin_body(header, body, rest=None))
        return

    position = _header_position(group_id, body, rest=None)
    yield (BeginChord(group_id, SIZE_UNKNOWN, (), position["chord"]),)
    for member in flat:
        yield tuple(starts(as_part(seen[-1], position)))
        seen.append(member)

    yield (_registration_of(group_id, seen, position["chord"]), *starts(as_part(seen[-1], position)))


def _registration_of(group_id: str, members: Sequence[Expression], body: Expression) -> BeginChord:
    """Return the action that registers a chord. Its size is the number of `counted_tasks` of all members."""
    if {*map(type, members)} == {Leaf}:
        return BeginChord(group_id, len(members), members, body)
    header = header_handle(group_id, members)
    is_deep = any(handle.members is not None for handle in header.members or ())
    size = sum(1 for member in members for _ in part_ids(member))
    return BeginChord(group_id, size, members, body, header if is_deep else None)


def header_handle(group_id: str, members: Sequence[Expression]) -> Handle:
    """Return the result structure of a chord's frozen header."""
    return Handle(group_id, members=tuple(handle for handle in map(handle_of, members) if handle is not None))


def _header_position(group_id: str, body: Expression, rest: FollowingSteps | None) -> dict[str, Any]:
    """Return the position of the parts of this chord: the id of its header, and its body with all later steps."""
    if not _is_part(body):
        body = _positioned(body, {"group_id": group_id})
    return {"group_id": group_id, "chord": _body_with_successors(body, rest)}


def _body_with_successors(body: Expression, rest: FollowingSteps | None) -> Expression:
    """Return the first step of a chord's body, with all later steps in its option `chain`."""
    head, *later = chain_of((body,)).steps if isinstance(body, (Chain, Chord)) else (body,)
    # When the header fails, a Celery worker reads `task_id`, `link_error` and `chain` from the options of the body itself.
    # It does not look inside a chain or a chord.
    options = dict(head.options)
    last = head
    while isinstance(last, Chord):
        last = last.body
    if last is not head and isinstance(last, Leaf):
        options["task_id"] = last.options["task_id"]
    if later or rest is not None:
        options["chain"] = (*(rest or ()), *reversed(later))
    return replace(head, options=options)


def options_of(send: SendCall, cancel_scope: str | None = None) -> dict[str, Any]:
    """Return all call options for a `SendCall`, including its links, its chain and the cancel scope of its workflow."""
    leaf = send.leaf
    options = {**leaf.options}
    if cancel_scope and leaf.task != NOTIFY_TASK:  # a revoked task still has to learn that its member has ended
        options.setdefault("cancel_scope", cancel_scope)
    if leaf.links:
        options["link"] = leaf.links
    if leaf.errlinks:
        options["link_error"] = leaf.errlinks
    if send.rest is not None:
        options["chain"] = send.rest
    return options

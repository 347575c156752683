"""What one message tells about its workflow: the tasks that follow its own, and its position.

A chain, a group or a chord is not stored as a whole. Each of its messages only carries the signatures of what comes
next. The task history and the operations still have to show the workflow, so this module answers two questions from a
single message:

- Which tasks follow this one? `following_steps` lists them, for graphs and for ending the workflow of a deleted task.
- Which workflow is this task in, and is that over when the task is? `workflow_position_of` names the workflow's end,
  by which the index of workflows knows it, and the role of the task.

| The message | The end | The role |
|---|---|---|
| It has a chord body, or the rest of a chain. | The last task or the final group of that | ``step`` |
| Nothing follows, and it is a member of a group with derived ids. | That group | ``member`` |
| Nothing follows, and it is a member of any other group, whose size is unknown. | That group | ``last`` |
| Nothing follows, and it is the last step of a chain, or the body of a chord. | Its own task | ``last`` |
| It cannot be decoded, has a derived id, and its run has sent a task of the same block. | Unknown | ``step`` |
| It cannot be decoded, has a derived id, and its run has sent no such task. | Unknown | ``last`` |
| Any other, and one whose workflow a durable task has sent with `durable.call` | It has no position. | |

A task is the *start* of its workflow if it has the first derived id or, with an id that the sender has chosen, no parent.

The body of a chord carries the group id of its header, as the members do, and its members lack the size of a group. The
order of derived ids (`celeriac._core.model.workflows.derived_ids`) settles both. In ``chord([a, b], c)``, the tasks ``a``
and ``b`` have the positions 0 and 1 in their block, the group has 2, and ``c`` has 3. So a task is a member if its id
sorts before that of its group, and is the last member if it comes directly before it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from celeriac._core.model.calls.call import RequestFields
from celeriac._core.model.errors import DecodeError
from celeriac._core.model.marks.durable import NOTIFY_TASK, Caller, caller_of
from celeriac._core.model.marks.internal_tasks import UNLISTED_TASKS
from celeriac._core.model.message import Head, Message
from celeriac._core.model.workflows.canvas import Chain, Chord, Expression, Group, Leaf, is_empty, parts_of
from celeriac._core.model.workflows.derived_ids import (
    MEMBERS_PROPERTY,
    SEED_PROPERTY,
    block_of,
    in_same_block,
    is_derived,
    position_of,
)
from celeriac._core.monitoring.history.runs import WorkflowStep
from celeriac._core.monitoring.history.workflows import WorkflowPosition
from celeriac._core.wire.signatures import expression_of, iter_task_ids

_NESTING_MAX = 200
_MEMBERS_MAX = 2**32
_KNOWN_MAX = 1000
"""Small, because positions stay after their workflows have ended. A forgotten one only costs decoding a message."""


def following_steps(request: RequestFields) -> list[WorkflowStep]:
    """Return the tasks that follow a request if all succeed. Those that have no id yet are left out.

    Raises:
        DecodeError: A signature is invalid.
    """
    return _walk_from(request).steps


class Successors(NamedTuple):
    """What depends on a request."""

    steps: list[WorkflowStep]
    callers: list[Caller]
    """The durable tasks that wait for it or for one of those steps."""
    signatures: Sequence[Leaf] = ()
    """The signatures of the steps, which have their arguments."""


def successors_of(request: RequestFields) -> Successors:
    """Like `following_steps`, with the durable tasks that have called the workflow."""
    walk = _walk_from(request)
    own = caller_of({"headers": request.headers})  # the request may itself be the report to a caller
    return Successors(walk.steps, walk.callers if own is None else [own, *walk.callers], walk.signatures)


def _walk_from(request: RequestFields) -> _Walk:
    walk = _Walk()
    for callback in request.callbacks or ():
        walk.follow([callback], (request.id,))
    walk.follow(list(reversed(request.chain or ())), (request.id,))
    if request.chord is not None:
        walk.follow([request.chord], (request.group or request.id,))
    return walk


class _Walk:
    """A traversal of signatures that collects their tasks.

    `after` has the ids of what has to finish before a signature starts. Each method returns the `after` of whatever
    follows that signature.
    """

    def __init__(self) -> None:
        self.steps: list[WorkflowStep] = []
        self.callers: list[Caller] = []
        self.signatures: list[Leaf] = []

    def follow(self, signatures: Sequence[Any], after: tuple[str, ...]) -> tuple[str, ...]:
        """Collect signatures that run in sequence, and return the ids of the last tasks."""
        for signature in signatures:
            expression = expression_of(signature)
            after = self._visit(expression, after)
            # The body of a chord carries the steps after it, as a chain in reverse order.
            rest = list(reversed(expression.options.get("chain") or ()))
            after = self.follow(rest, after)
        return after

    def _visit(self, expression: Expression, after: tuple[str, ...]) -> tuple[str, ...]:
        if isinstance(expression, Leaf):
            task_id = expression.options.get("task_id")
            if not isinstance(task_id, str):
                return after

            self.steps.append(WorkflowStep(task_id, expression.task, after))
            self.signatures.append(expression)
            if (caller := caller_of(expression.options)) is not None:
                self.callers.append(caller)
            for link in expression.links:
                self._visit(link, (task_id,))

            # The last step of a chain in a chord header carries the chord's body.
            body = expression.options.get("chord")
            group_id = expression.options.get("group_id")
            if body is not None:
                self.follow([body], (group_id, task_id) if isinstance(group_id, str) else (task_id,))
            return (task_id,)

        if isinstance(expression, Chain):
            for step in expression.steps:
                after = self._visit(step, after)
            return after

        if isinstance(expression, Chord):
            return self._visit(expression.body, self._visit(expression.header, after))

        return tuple(last for member in expression.members for last in self._visit(member, after)) or after


def workflow_position_of(
    head: Head, request: RequestFields | None, sent: Sequence[Message] = ()
) -> WorkflowPosition | None:
    """Return the position of a task in its workflow, or None if it is in none.

    A workflow that a durable task has sent with `durable.call` does not count as one. It is a part of that task, which
    handles its failures. Such a workflow ends in `NOTIFY_TASK`, which reports its outcome to the durable task.

    Args:
        head: The head of the task's message.
        request: The decoded message, or None if it cannot be decoded. Then only derived ids identify the workflow.
        sent: The messages that its run has sent.
    """
    if head.task == NOTIFY_TASK:
        return None
    if request is not None:
        with suppress(DecodeError, TypeError, LookupError):  # its signatures are malformed
            position = _position_in(request)
            if position is None:
                return None
            return _completed(position, request)
    if not is_derived(head.id):
        return None
    # The message is unreadable, so the end is unknown. The task is the last unless it has sent one of the same block.
    has_next = any(in_same_block(each.id, head.id) for each in sent if each.task != NOTIFY_TASK)
    return WorkflowPosition("", role="step" if has_next else "last", group_ids=(head.group,) if head.group else ())


def _completed(position: WorkflowPosition, request: RequestFields) -> WorkflowPosition:
    """Add to a position what does not depend on the end of the workflow."""
    start = _start_of(request)
    # The size of the workflow is known sooner if its first task names the groups that its own later steps are in.
    later_group_ids = _later_group_ids(request) if start else ()
    return replace(
        position,
        group_ids=(*position.group_ids, *later_group_ids),
        seed=_seed_in(request.properties) or position.seed,
        start=start,
        is_replacement=bool(request.replaced_task_nesting),
    )


def position_of_single(request: RequestFields) -> WorkflowPosition | None:
    """Return the position of a task that has replaced itself, and to which `workflow_position_of` gives none.

    The replacement gets its id, so if that is a workflow, this call has begun it. A task that a durable task has called
    still has no position.
    """
    if request.chain is not None or request.chord is not None:
        return None
    if request.replaced_task_nesting:
        return WorkflowPosition(request.id, request.task, "single", is_replacement=True)
    return WorkflowPosition(request.id, request.task, "single", total=1, start="call")


def member_count_in(request: RequestFields) -> int | None:
    """Return the size of the group that a workflow begins with, if this is the message that has it."""
    count = request.properties.get(MEMBERS_PROPERTY)
    return count if type(count) is int and 0 < count < _MEMBERS_MAX else None


def count_added_tasks(replaced: RequestFields, sent: Sequence[RequestFields]) -> int:
    """Return by how many tasks a replacement, whose first messages are among `sent`, has made its workflow larger.

    Raises:
        DecodeError: A signature is invalid.
    """
    names_by_id: dict[str, str] = {}
    for request in sent:
        if request.replaced_task_nesting > replaced.replaced_task_nesting:
            names_by_id[request.id] = request.task
            names_by_id.update((step.id, step.name) for step in following_steps(request))

    earlier_ids = {replaced.id, *(step.id for step in following_steps(replaced))}
    return sum(task_id not in earlier_ids and name not in UNLISTED_TASKS for task_id, name in names_by_id.items())


def _position_in(request: RequestFields) -> WorkflowPosition | None:
    """Return the position that a decoded message gives its task, or None if the task is in no workflow."""
    following = request.chord or (request.chain[0] if request.chain else None)  # a chain is in reverse order
    groups: tuple[str, ...] = (request.group,) if request.group else ()
    if following is not None:
        end = _end_of(following)
        if end.name == NOTIFY_TASK:
            return None
        if end.is_group:
            groups = (*groups, end.id)
        return WorkflowPosition(
            end.id, end.name, group_ids=groups, total=None if groups else _total(request), seed=end.seed
        )

    # The last step of a chain still has an empty chain, or else a parent and a derived id.
    is_in_workflow = groups or request.chain is not None or (request.parent_id and is_derived(request.id))
    return _position_at_end(request, groups) if is_in_workflow else None


def _position_at_end(request: RequestFields, groups: tuple[str, ...]) -> WorkflowPosition:
    """Return the position of a task that no other follows."""
    options = {
        "task_id": request.id,
        "group_id": request.group,
        "group_index": request.group_index,
        "replaced_task_nesting": request.replaced_task_nesting,
    }
    if _has_lost_group(options):
        return WorkflowPosition(request.id, request.task, "member", group_ids=groups)

    group_id = _final_group(options)
    if group_id is None or not in_same_block(request.id, group_id):
        return WorkflowPosition(group_id or request.id, request.task, "last", group_ids=groups)

    # The task is a member of the final group. Only the last member can tell the size, from its own index.
    is_last = position_of(request.id) + 1 == position_of(group_id)
    group_size = (request.group_index or 0) + 1 if is_last else None
    return WorkflowPosition(group_id, request.task, "member", group_size=group_size, group_ids=groups)


def _total(request: RequestFields) -> int | None:
    """Return the number of tasks in a chain, if this is its first step."""
    # If the chain is a member of a group, the workflow also has the other members, whose number is not known here.
    if _start_of(request) != "call":
        return None
    later_count = sum(1 for _ in iter_task_ids(request.chain or ()))
    return 1 + later_count if later_count else None


def _start_of(request: RequestFields) -> Literal["", "call", "member"]:
    """Return the value for `WorkflowPosition.start`."""
    is_first = not position_of(request.id) if is_derived(request.id) else not request.parent_id
    if not is_first or request.replaced_task_nesting:
        return ""

    # Of a chain in a group, only the last step has the id of that group.
    return "member" if request.group or _later_group_ids(request) else "call"


def _later_group_ids(request: RequestFields) -> set[str]:
    return {str(options["group_id"]) for _, options in iter_task_ids(request.chain or ()) if options.get("group_id")}


def _final_group(options: Mapping[str, Any]) -> str | None:
    """Return the id of the group that a task is a member of, or None.

    The body of a chord also carries the group id of its header, but is no member. It is recognized by its derived
    id, which comes after that of the group.
    """
    task_id = str(options.get("task_id"))
    group_id = options.get("group_id")
    if not isinstance(group_id, str) or options.get("group_index") is None or _has_lost_group(options):
        return None
    return None if in_same_block(task_id, group_id) and task_id > group_id else group_id


def _has_lost_group(options: Mapping[str, Any]) -> bool:
    """Return whether a task is the body of a chord that has replaced a member of a group.

    It has the id and the index of that member, but the group id of its own header, which is from another block. Its own id
    still leads to the record of the workflow.
    """
    task_id = str(options.get("task_id"))
    group_id = str(options.get("group_id"))
    is_replaced_member = bool(options.get("replaced_task_nesting")) and options.get("group_index") is not None
    return is_replaced_member and is_derived(task_id) and is_derived(group_id) and not in_same_block(task_id, group_id)


class _End(NamedTuple):
    """The task or the group that runs last in a workflow. The name of a group is that of a member."""

    id: str
    name: str = ""
    is_group: bool = False
    seed: str = ""


def _end_of(signature: Any) -> _End:
    """Return the task or the group that runs last if the workflow continues with `signature`.

    Each iteration of the loop moves towards the end. If the options of an expression name a chord body or a chain that
    follows the expression, the loop goes on there. Otherwise it enters the expression's own last part.

    If the last task lies within groups, the outermost of them is the end, and `group_id` has its id. A group that a
    chord body or a chain follows is not the end, so `group_id` is then reset.
    """
    group_id = None
    for _ in range(_NESTING_MAX):
        expression = signature if isinstance(signature, (Leaf, Chain, Chord, Group)) else expression_of(signature)
        options = expression.options
        if options.get("chord") or options.get("chain"):
            signature = options.get("chord") or options["chain"][0]
            group_id = None
        elif isinstance(expression, Leaf):
            return _end_at(expression, group_id)
        else:
            parts = [part for part in parts_of(expression) if not is_empty(part)]
            if not parts:
                break
            signature = parts[-1]
            if not group_id and isinstance(expression, Group):
                group_id = options.get("task_id")

    raise DecodeError("the last step of the workflow cannot be found")


def _end_at(leaf: Leaf, outer_group_id: str | None) -> _End:
    group_id = outer_group_id or _final_group(leaf.options)
    end_id = str(group_id or leaf.options.get("task_id") or "")
    return _End(end_id, leaf.task, is_group=group_id is not None, seed=_seed_in(leaf.options))


def _seed_in(options: Mapping[str, Any]) -> str:
    seed = options.get(SEED_PROPERTY)
    return seed if isinstance(seed, str) and seed.isascii() else ""


class KnownPositions:
    """A cache of the positions of recent runs.

    Finding a position requires decoding a message. But all header tasks of a chord have the same position, and the
    steps of a chain have the same end. So once one of their messages has been decoded, the others need not be if their
    runs succeed.
    """

    def __init__(self) -> None:
        self._positions: dict[str, WorkflowPosition] = {}
        """By the group id for the header tasks of a chord, and by the block of derived ids for a chain."""

    def add(self, head: Head, request: RequestFields, position: WorkflowPosition) -> None:
        """Remember the position that a message has given."""
        if len(self._positions) >= _KNOWN_MAX:
            self._positions.clear()

        if head.group and request.chord is not None and head.id < head.group:  # a header task
            self._positions[head.group] = replace(position, start="")
        elif request.chain and not position.group_ids and in_same_block(head.id, position.end_id):
            self._positions[block_of(head.id)] = WorkflowPosition(position.end_id, position.end_name)

    def get(self, head: Head, sent: Sequence[Message]) -> WorkflowPosition | None:
        """Return the position of a successful run, or None if its message has to be decoded."""
        if head.group:
            is_member = not sent and head.id < head.group and in_same_block(head.id, head.group)
            is_start = not position_of(head.id)
            return self._positions.get(head.group) if is_member and not is_start else None

        position = self._positions.get(block_of(head.id))
        if position is not None and head.id == position.end_id:
            return WorkflowPosition(head.id, head.task, "last")
        # Only a step in the middle is certain to be like the others. The first one also has the length of the chain.
        return position if sent and head.parent_id and position_of(head.id) else None

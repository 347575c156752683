"""The tasks that a message names as following its own."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from celeriac.history.runs import WorkflowStep
from celeriac.model.call import RequestFields
from celeriac.model.canvas import Chain, Chord, Leaf, Node
from celeriac.model.plans import PlanStore
from celeriac.wire.plans import cursor_of
from celeriac.wire.signatures import node_of


def following_steps(request: RequestFields, plans: PlanStore | None, accept: Collection[str]) -> list[WorkflowStep]:
    """Return the tasks that follow a request if all succeed. Those that have no id yet are left out.

    Args:
        request: The decoded message.
        plans: The reader of stored workflows, or None to stop where the stored part begins.
        accept: The serializers that a stored workflow may have.

    Raises:
        DecodeError: A signature is invalid.
        BackendUnavailable: A stored workflow cannot be read.
    """

    def expand(signature: Mapping[str, Any]) -> Sequence[Any]:
        if cursor_of(signature) is None:
            return [signature]
        return [] if plans is None else plans.remaining_steps([signature], frozenset(accept)).signatures

    walk = _Walk(expand)
    for callback in request.callbacks or ():
        walk.follow([callback], (request.id,))
    walk.follow(list(reversed(request.chain or ())), (request.id,))
    if request.chord is not None:
        walk.follow([request.chord], (request.group or request.id,))
    return walk.steps


class _Walk:
    """A traversal of signatures that collects their tasks."""

    def __init__(self, expand: Callable[[Any], Sequence[Any]]) -> None:
        self._expand = expand
        self.steps: list[WorkflowStep] = []

    def follow(self, signatures: Sequence[Any], after: tuple[str, ...]) -> tuple[str, ...]:
        """Collect signatures that run in sequence, and return the ids of the last tasks."""
        for signature in signatures:
            for step in self._expand(signature):
                node = node_of(step)
                # The body of a chord carries the steps after it.
                after = self.follow(list(reversed(node.options.get("chain") or ())), self._visit(node, after))
        return after

    def _visit(self, node: Node, after: tuple[str, ...]) -> tuple[str, ...]:
        if isinstance(node, Leaf):
            task_id = node.options.get("task_id")
            if not isinstance(task_id, str):
                return after
            self.steps.append(WorkflowStep(task_id, node.task, after))
            for link in node.links:
                self._visit(link, (task_id,))
            # The last step of a chain in a chord header carries the chord's body.
            body, group_id = node.options.get("chord"), node.options.get("group_id")
            if body is not None:
                self.follow([body], (group_id, task_id) if isinstance(group_id, str) else (task_id,))
            return (task_id,)
        if isinstance(node, Chain):
            for step in node.steps:
                after = self._visit(step, after)
            return after
        if isinstance(node, Chord):
            return self._visit(node.body, self._visit(node.header, after))
        return tuple(last for member in node.members for last in self._visit(member, after)) or after

"""The workflows that durable tasks call, and the delivery of their outcomes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec import Struct

from celeriac.canvas.sending import check_node_options, split_start_actions
from celeriac.canvas.workflow_form import make_plan_builder
from celeriac.client.embedded_calls import check_workflow
from celeriac.client.encrypted_calls import as_encrypted, has_encrypted_task
from celeriac.client.protocols import AppLike, TaskLike
from celeriac.core.workflow.build import concatenate
from celeriac.core.workflow.start import freeze, options_of, starts
from celeriac.model.call import RequestFields
from celeriac.model.canvas import Chain, Chord, Group, Leaf, Node, add_error_link, is_empty, parts_of
from celeriac.model.chords import ChordHeader
from celeriac.model.context import get_current_run
from celeriac.model.derived_ids import DerivedIds
from celeriac.model.durable import CALLER_HEADER, NOTIFY_TASK
from celeriac.model.message import Message
from celeriac.model.plans import PlanPage
from celeriac.result.outcomes import as_annotated
from celeriac.wire.serialization.serializers import by_content_type


class Children(Struct, frozen=True):
    """The first messages of a called workflow, and what must be stored before they are sent."""

    messages: Sequence[Message]
    headers: Sequence[ChordHeader]
    pages: Mapping[str, PlanPage]
    task_ids: tuple[str, ...]

    def write_metadata(self, app: AppLike) -> None:
        """Store the plans and the sizes of the chords. Idempotent."""
        if self.pages:
            app.result_consumer.plans.write(self.pages)
        if self.headers:
            app.result_consumer.chord_store().register_chords(self.headers)


def prepare_children(task: TaskLike, fields: RequestFields, node: Node, name: str, attempt: int) -> Children:
    """Encode a workflow, followed by the task that notifies the caller. Raises the errors of `apply_async`."""
    app = task.app
    check_node_options(node, app, warn_long_chains=False)
    check_workflow(app, node)
    options = {
        "queue": fields.queue,
        "serializer": by_content_type(fields.content_type).name,
        "headers": {CALLER_HEADER: [fields.id, name, attempt]},
    }
    last = Leaf(NOTIFY_TASK, options=options)
    if is_empty(node):
        node = Leaf(NOTIFY_TASK, ([],), options=options)
    else:
        # Our workers report a failure when they skip the last task. Celery's need an error callback.
        node = add_error_link(concatenate(node, last), Leaf(NOTIFY_TASK, (), {"has_failed": True}, options))
    if has_encrypted_task(app, (node,)):
        node = as_encrypted(node)
    purpose = f"CALL {fields.replaced_task_nesting} {attempt} {name}"
    frozen = freeze(node, DerivedIds(fields.id, purpose), None, fields.reply_to)
    plan_builder = make_plan_builder(app, DerivedIds(fields.id, f"PLAN {purpose}"), get_current_run())
    sends, headers = split_start_actions(app, starts(frozen, plan_builder=plan_builder))
    if headers:
        app.result_consumer.require_chords()
    messages = [
        message
        for send in sends
        for message in task.follow_ups(send.leaf.task, send.leaf.args, send.leaf.kwargs, options_of(send))
    ]
    return Children(messages, headers, {} if plan_builder is None else plan_builder.pages, tuple(_task_ids(frozen)))


def _task_ids(node: Node) -> Iterator[str]:
    if not isinstance(node, Leaf):
        for part in parts_of(node):
            yield from _task_ids(part)
    elif node.task != NOTIFY_TASK:
        yield str(node.options["task_id"])


def result_as_annotated(app: AppLike, node: Node, value: Any) -> Any:
    """Rebuild the models in the result of a workflow, from the return annotations of its last tasks."""
    if isinstance(node, Leaf):
        return as_annotated(app, node.task, value)
    if isinstance(node, Chord):
        return result_as_annotated(app, node.header if is_empty(node.body) else node.body, value)
    if isinstance(node, Chain) and node.steps:
        return result_as_annotated(app, node.steps[-1], value)
    if isinstance(node, Group) and isinstance(value, list) and len(value) == len(node.members):
        return [result_as_annotated(app, *pair) for pair in zip(node.members, value, strict=True)]
    return value

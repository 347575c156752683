"""Changes that a running task makes to its workflow: replacing itself, and adding a task to its chord."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any

from celeriac.canvas.mapping import as_node
from celeriac.canvas.sending import split_start_actions
from celeriac.canvas.shared_chords import share_chords
from celeriac.canvas.signature import Signature
from celeriac.client.embedded_calls import dump_workflow
from celeriac.client.encrypted_calls import as_encrypted, has_encrypted_task
from celeriac.client.protocols import TaskLike
from celeriac.client.seeds import read_id_secret
from celeriac.core.workflow.replace import ReplacedTask, replacement
from celeriac.core.workflow.start import as_part, freeze, options_of, part_ids
from celeriac.execution.chords import chord_life_s, retry_backend_call
from celeriac.model.call import RequestFields
from celeriac.model.context import amend_fields, get_current_run
from celeriac.model.derived_ids import DerivedIds
from celeriac.model.durable import Replacing
from celeriac.model.errors import ImproperlyConfigured, Replaced
from celeriac.result import AsyncResult
from celeriac.wire.serialization.encryption import ENCRYPTED
from celeriac.wire.signatures import node_of


def replace_task(task: TaskLike, sig: Mapping[str, Any]) -> Any:
    """Implement `Task.replace`. If the task was called as a plain function, run `sig` eagerly and return its result."""
    _refuse_if_atomic(task, "replace")
    node = as_node(sig)
    if "chord" in node.options:
        raise ImproperlyConfigured(
            "the replacement of a task must not belong to a chord: it inherits the chord of the task that it replaces"
        )
    request = task.request
    fields = request.fields
    if request.called_directly or fields is None:
        return Signature.of(node, task.app).apply(throw=True).get()
    node = dump_workflow(task.app, node)
    if has_encrypted_task(task.app, (node,)):
        node = as_encrypted(node)
    ids = _derived_ids(task, fields.id, f"REPLACED {fields.replaced_task_nesting}")
    actions = replacement(node, _describe_replaced_task(amend_fields(fields, request)), ids)
    sends, headers = split_start_actions(task.app, actions if request.is_eager else share_chords(task.app, actions))
    if headers and not request.is_eager:
        task.app._celeriac.result_consumer.require_chords()
    messages = [
        message
        for send in sends
        for message in task._celeriac.follow_ups(send.leaf.task, send.leaf.args, send.leaf.kwargs, options_of(send))
    ]
    run = get_current_run()
    if run is not None and run.durable is not None and run.durable.is_in_body:
        raise Replacing from Replaced(messages, headers)
    raise Replaced(messages, headers)


def _derived_ids(task: TaskLike, task_id: str, purpose: str) -> DerivedIds:
    read_secret = partial(read_id_secret, task.app, get_current_run())
    return DerivedIds(task_id, purpose, partial(retry_backend_call, read_secret))


def _refuse_if_atomic(task: TaskLike, method: str) -> None:
    if task._celeriac.is_atomic:
        raise ImproperlyConfigured(
            f"{task.name}: {method}() cannot be committed with the transaction of an atomic task; call it in another task"
        )


def _describe_replaced_task(fields: RequestFields) -> ReplacedTask:
    position = {"group_id": fields.group, "group_index": fields.group_index, "chord": fields.chord}
    return ReplacedTask(
        task_id=fields.id,
        nesting=fields.replaced_task_nesting,
        callbacks=tuple(node_of(signature) for signature in fields.callbacks or ()),
        errbacks=tuple(node_of(signature) for signature in fields.errbacks or ()),
        rest=fields.chain,
        place={name: value for name, value in position.items() if value is not None} if fields.group else {},
        stamps=fields.stamps,
        reply_to=fields.reply_to,
    )


def add_to_chord(task: TaskLike, sig: Mapping[str, Any], lazy: bool) -> Signature[Any] | AsyncResult[Any]:
    """Implement `Task.add_to_chord`."""
    _refuse_if_atomic(task, "add_to_chord")
    fields = task.request.fields
    if fields is None or not fields.chord or not fields.group:
        raise ValueError(f"{task.name}: add_to_chord() can only be called by a task in the header of a chord")
    own = task.request.__dict__
    own["_added"] = added = own.get("_added", 0) + 1
    frozen = freeze(as_node(sig), _derived_ids(task, fields.id, f"ADDED {added}"), None, fields.reply_to)
    position = {"group_id": fields.group, "chord": fields.chord, "group_index": fields.group_index}
    if fields.content_type == ENCRYPTED:  # its messages carry the chord's body
        frozen = as_encrypted(frozen)
    node = as_part(frozen, position)
    made = Signature.of(node, task.app)
    if task.request.is_eager:
        from celeriac.canvas.eager import add_to_eager_chord

        for _ in part_ids(node):
            add_to_eager_chord(fields.group)
        return made if lazy else made.apply(throw=False)
    store = task.app._celeriac.result_consumer.chord_store()
    if not store.is_counting(fields.group):
        raise NotImplementedError(
            f"{task.name}: add_to_chord() cannot extend a chord in Celery's form on this result store; "
            "send the chord from Celeriac, with result_chord_interop=False"
        )
    for task_id in part_ids(node):
        store.add_header_task(fields.group, task_id, chord_life_s(task.app.conf.seconds("result_expires")))
    return made if lazy else made.delay()

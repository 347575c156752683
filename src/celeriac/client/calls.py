"""Preparing and encoding the message of a call, and recording the call as a child of the running task."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from celeriac.client.embedded_calls import with_models
from celeriac.client.options import MAP_TASKS, publish_retries_for_call, resolve_options_by_name
from celeriac.client.producer import PublishRetries
from celeriac.client.protocols import AppLike, TaskLike
from celeriac.client.resolved import ResolvedOptions
from celeriac.core.prepare import prepare
from celeriac.model.call import Call
from celeriac.model.context import get_current_run, get_worker_run
from celeriac.model.errors import EncodeError
from celeriac.model.ids import new_id
from celeriac.model.message import Message
from celeriac.model.shield import shield
from celeriac.wire.protocol2 import encode_call
from celeriac.wire.template import MessageTemplate

_LISTS = (tuple, list)


def make_call(
    app: AppLike,
    resolved: ResolvedOptions,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
    task: TaskLike | None,
) -> tuple[Message, PublishRetries, bool]:
    """Prepare and encode one call without sending it.

    The caller publishes the message with `MessageProducer.send`, then calls `record_child`. `task` is None if the
    task is known only by name.

    Returns:
        The message, its publish retry policy and whether its result is ignored.
    """
    defaults, plain = resolved.send, resolved.plain
    message: Message | None = None
    ignore_result: bool | None = None
    if plain is not None and type(args) in _LISTS and type(kwargs) is dict:
        if get_current_run() is not None:
            message = None if defaults.inherit_priority else _from_template_in_task(plain, args, kwargs, options)
        else:
            message = plain.placed(args, kwargs, options) if options else plain(new_id(), args, kwargs)
    if message is None:
        call, message = _prepare_and_encode(resolved, args, kwargs, options, task, app)
        ignore_result = call.ignore_result
    retries, bytes_max = resolved.retries, defaults.body_bytes_max
    if bytes_max is not None and len(message.body) > bytes_max:
        raise EncodeError(
            f"the arguments of {message.task} are {len(message.body)} bytes encoded, over the limit of {bytes_max} "
            "(setting task_body_bytes_max): store large data elsewhere and pass a reference, or raise the limit"
        )
    if options and ("retry" in options or "retry_policy" in options):
        retries = publish_retries_for_call(options, retries)
    return message, retries, resolved.policy.ignore_result if ignore_result is None else ignore_result


def _from_template_in_task(
    plain: MessageTemplate, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Message | None:
    """Build the message from a template for a call that is sent from within a task."""
    run = get_worker_run()
    # A time limit raised here would be mistaken for an encoding error.
    shield.mine.enter()
    try:
        return plain.placed(args, kwargs, options, None if run is None else run.context)
    finally:
        shield.mine.leave()


def _prepare_and_encode(
    resolved: ResolvedOptions,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
    task: TaskLike | None,
    app: AppLike,
) -> tuple[Call, Message]:
    """Prepare and encode any call, including one sent from within a task, without using a template."""
    defaults, parent, serializer = resolved.send, None, resolved.serializer
    in_task = get_current_run() is not None
    if in_task:
        run = get_worker_run()
        parent = None if run is None else run.context
        # A time limit raised here would be mistaken for an encoding error.
        shield.mine.enter()
    try:
        options = defaults.routed(args, kwargs, options, task)
        call = prepare(defaults, args, kwargs, app.times.placed(options), parent, app.times.wall(), new_id)
        if resolved.models is not None or call.callbacks or call.task in MAP_TASKS:
            call = with_models(app, resolved, call)
        return call, encode_call(call, serializer if call.serializer == serializer.name else None, resolved.protocol)
    finally:
        if in_task:
            shield.mine.leave()


def record_child(result: object, resolved: ResolvedOptions, options: Mapping[str, Any]) -> None:
    """Record a sent task as a child of the running task, if any, unless `trail` or `add_to_parent` is off."""
    run = get_worker_run()
    if run is not None and resolved.trail and options.get("add_to_parent", True):
        run.context.children.append(result)


def make_follow_ups(
    app: AppLike, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
) -> Sequence[Message]:
    """Return the messages of a follow-up call, which the worker commits with the outcome of the current run.

    This is one message, unless a custom `apply_async` or `send_task` sends a different number. Raises the errors of
    those methods.
    """
    task, run = app.tasks.get(name), get_current_run()
    resolved = resolve_options_by_name(app, name) if task is None else task.resolved()
    is_own = resolved.own_apply_async or resolved.own_send_task
    if not is_own or resolved.always_eager or (run is not None and run.context.is_eager):
        return (make_message(app, name, args, kwargs, options),)
    send = partial(app.send_task, name) if task is None else task.apply_async
    options["add_to_parent"] = False
    return app.producer.collect_messages(lambda: send(args, dict(kwargs), **options))


def make_message(
    app: AppLike, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
) -> Message:
    """Build the message for a call by name without sending it. Raises only the errors of `Task.apply_async`."""
    resolved, task = resolve_options_by_name(app, name), app.tasks.get(name)
    if task is not None and resolved.names_shadow and not options.get("shadow"):
        options["shadow"] = task.shadow_name(args, kwargs, options)
    return make_call(app, resolved, args, kwargs, options, task)[0]

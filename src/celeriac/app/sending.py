"""Sending of one call, which `Task.apply_async` and `Celeriac.send_task` share."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any

from celeriac.client.calls import make_call, record_child, send_debounced, send_unique
from celeriac.client.debounce import is_debounced
from celeriac.client.other_brokers import check_chord, check_message, check_task, producer_for
from celeriac.client.protocols import AppLike, TaskLike
from celeriac.client.resolved import ResolvedOptions
from celeriac.model.context import is_in_dry_run, peek_run
from celeriac.model.durable import cancelled_id_error
from celeriac.model.errors import BackendError, ImproperlyConfigured, JournalLost
from celeriac.model.policy import TaskPolicy
from celeriac.model.ticks import TICK_HEADER
from celeriac.model.tolerance import warn_no_effect
from celeriac.result import AsyncResult
from celeriac.wire.serialization.models import holds_model


def publish_call(
    app: AppLike,
    resolved: ResolvedOptions,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
    task: TaskLike | None,
) -> AsyncResult[Any]:
    """Encode and publish a call, and return its result. `task` is None if the task is known only by name.

    For a duplicate of a unique call, nothing is published, and the result is that of the earlier call.
    """
    debounce = resolved.policy.debounce
    # Tested by name, because every member of a group comes here with options.
    may_choose_broker = options and ("connection" in options or "producer" in options or "publisher" in options)
    is_in_task = peek_run() is not None
    if is_in_task and is_in_dry_run():
        encoded = make_call(app, resolved, args, kwargs, options, task, is_sent=False)
        task_id = encoded.message.id
    elif may_choose_broker and (producer := producer_for(app, options)) is not app._celeriac.producer:
        check_task(resolved)
        if options.get("chord"):
            check_chord(app, options)
        encoded = make_call(app, resolved, args, kwargs, options, task)
        check_message(producer, encoded.message)
        app._celeriac.producer.send_through(producer, encoded.message, encoded.retries, encoded.on_published)
        task_id = encoded.message.id
    elif debounce is not None and task is not None and is_debounced(task, debounce, options):
        encoded = send_debounced(task, resolved, args, kwargs, options)
        task_id = encoded.message.id
    else:
        if resolved.policy.is_durable and options.get("task_id"):
            _refuse_cancelled_id(app, resolved.policy.name, options)
        if options:
            _warn_if_in_group(resolved.policy, options)
        encoded = make_call(app, resolved, args, kwargs, options, task)
        if task is None or resolved.policy.unique is None:
            app._celeriac.producer.send(encoded.message, encoded.retries, encoded.on_published)
            task_id = encoded.message.id
        else:
            task_id = send_unique(task, encoded, args, kwargs, options)
    message = encoded.message
    result = AsyncResult(task_id, task_name=message.task, app=app, ignored=encoded.ignores_result, sent=True)
    if task_id == message.id and not message.exchange:  # with an exchange, the queue is only a label
        result.destination = (message.queue, message.eta_at)
    if is_in_task:
        record_child(result, resolved, options)
    return result


def _warn_if_in_group(policy: TaskPolicy, options: Mapping[str, Any]) -> None:
    """Warn of a member of a group, which unlike other workflows is often just a way to send many calls."""
    if policy.compares_calls and options.get("group_index") is not None and not options.get("chord"):
        warn_no_effect(f"{policy.name}: unique_for and debounce have no effect in a group; use `app.batch()` instead")


def _refuse_cancelled_id(app: AppLike, name: str, options: Mapping[str, Any]) -> None:
    """Raise TaskRevokedError if a worker would not run this call of a durable task."""
    from celeriac.client.journals.store import find_stored  # imported lazily: not every app needs it

    is_in_workflow = any(map(options.get, ("chain", "chord", "group_id"))) or not options.get("add_to_parent", True)
    if is_in_workflow or TICK_HEADER in (options.get("headers") or ()):
        return  # a worker has to end what depends on it
    task_id = options["task_id"]
    with suppress(BackendError, ImproperlyConfigured, JournalLost):  # the worker checks it too
        if find_stored(app, task_id, name).journal.is_cancelled:
            raise cancelled_id_error(name, task_id)


def call_with_copies(
    send: Callable[..., object], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> Callable[[], object]:
    """Return a call of `send` for later, with the values as they are now. The caller may go on to change a list."""
    return partial(send, *map(_copied, args), **{name: _copied(value) for name, value in kwargs.items()})


def _copied(value: object) -> object:
    """Copy a container with its contents, or a model. Others, such as a connection, must keep their identity."""
    if isinstance(value, (list, tuple, dict, set, bytearray)) or holds_model(value):
        with suppress(Exception):  # copying runs the code of its classes; the serializer judges the original
            return deepcopy(value)
    return value


def as_own_result(result: AsyncResult[Any], result_cls: Callable[[str], AsyncResult[Any]]) -> AsyncResult[Any]:
    """Return the result of a call as an instance of the application's class."""
    own_result = result_cls(result.id)
    own_result.ignored = result.ignored
    return own_result

"""Calling a task: made ready, that is prepared and encoded with the handle of its result; sent; and given its place in
the run it came from."""

# An app and its tasks know each other's types; at run time the imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, ParamSpec, TypeVar, cast
from uuid import UUID

from celeriac.annotated_steps import with_models
from celeriac.call_options import aapply_async_signature, apply_async_signature, signed_as
from celeriac.core.prepare import prepare
from celeriac.model.call import Call
from celeriac.model.context import get_current_run, get_worker_run
from celeriac.model.errors import EncodeError
from celeriac.model.ids import as_text, new_id
from celeriac.model.message import Message
from celeriac.model.shield import shield
from celeriac.on_loops import notice, notice_send, run_beside
from celeriac.result import AsyncResult, ResultBase
from celeriac.settled import MAP_TASKS, Settled, retries_of, settle_by_name
from celeriac.task_base import BoundTask
from celeriac.wire.plain_call import MessageTemplate
from celeriac.wire.protocol2 import encode_call
from celeriac.worker.sender import PublishRetries

if TYPE_CHECKING:
    from celeriac.app import Celeriac
    from celeriac.result import EagerResult
    from celeriac.task import Task

P = ParamSpec("P")
R = TypeVar("R")

_LISTS = (tuple, list)


class Calls(BoundTask, Generic[P, R]):
    """What a task offers to who wants it run."""

    def delay(self, *args: P.args, **kwargs: P.kwargs) -> AsyncResult[R]:
        """Send the task with these arguments. For options use `apply_async`; on an event loop, `adelay`."""
        return self.apply_async(args, kwargs)

    async def adelay(self, *args: P.args, **kwargs: P.kwargs) -> AsyncResult[R]:
        """`delay` for coroutines: the loop goes on meanwhile, and what others send at the same time leaves together.
        For options use `aapply_async`."""
        return await self.aapply_async(args, kwargs)

    @signed_as(apply_async_signature)
    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        task_id: str | UUID | None = None,
        producer: Any = None,
        link: Any = None,
        link_error: Any = None,
        shadow: str | None = None,
        **options: Any,
    ) -> AsyncResult[R]:
        """Send the task; return the handle of its result once the broker has it.

        Options: countdown (seconds), eta (datetime), expires (seconds or datetime), priority (a number, low, normal,
        high), queue, exchange, routing_key, headers, ignore_result, time_limit, soft_time_limit, serializer,
        compression, retry, retry_policy, argsrepr, kwargsrepr, reply_to, root_id, parent_id, group_id, add_to_parent; a
        name that is none of ours becomes a property of the message.

        Raises TypeError (arguments that do not fit, an option of a wrong type), UnknownOption, ValueError, EncodeError,
        BrokerUnavailable, BrokerRejected. Nothing was sent then.
        """
        if args is None:
            args = ()
        elif not isinstance(args, (tuple, list)):
            raise TypeError(f"args of {self.name} must be a list or tuple, not {args!r}")
        if kwargs is None:
            kwargs = {}
        elif not isinstance(kwargs, Mapping):
            raise TypeError(f"kwargs of {self.name} must be a mapping, not {kwargs!r}")
        if self._checks_arguments:
            self._check_arguments(args, kwargs)
        app, settled = self.app, self._settled
        if settled is None or settled.version != app.conf.version + app.sender.generation:
            settled = self.settled()
        if task_id is not None or link or link_error or shadow:
            options.update(task_id=as_text(task_id), link=link, link_error=link_error, shadow=shadow)
        if settled.names_shadow and not shadow:
            options["shadow"] = self.shadow_name(args, kwargs, options)
        if notice.is_on:
            notice_send()
        if settled.always_eager:
            return self.apply(args, kwargs, **options)
        if settled.own_send_task:
            if settled.models is not None:
                settled.models.plain(args, kwargs, options.get("serializer") or settled.serializer.name)  # raises
            return app.send_task(self.name, args, kwargs, **options)
        message, retries, result = make_call(app, settled, args, kwargs, options, self)
        app.sender.send(message, retries)
        if get_current_run() is not None:
            adopt(result, settled, options)
        return result

    @signed_as(aapply_async_signature)
    async def aapply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *more: Any,
        **options: Any,
    ) -> AsyncResult[R]:
        """`apply_async` for coroutines: the loop goes on meanwhile, and what others send at the same time leaves
        together. It calls `apply_async`, so what a class of its own does there is done here, too.

        If it is cancelled, the message may be sent or not: it is sent at most once.
        """
        if self.settled().always_eager:
            return await run_beside(lambda: self.apply_async(args, kwargs, *more, **options))
        return await self.app.sender.sending(lambda: self.apply_async(args, kwargs, *more, **options))

    def apply(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        link: Any = None,
        link_error: Any = None,
        task_id: str | None = None,
        retries: int | None = None,
        throw: bool | None = None,
        **options: Any,
    ) -> EagerResult[R]:
        """Run the task here, as a worker would: arguments and result pass the serializer, retries follow at once.

        With `throw` (default: setting `task_eager_propagates`) the task's exception is raised.
        """
        from celeriac.eager import run_eagerly

        options.update(task_id=task_id, link=link, link_error=link_error)
        return run_eagerly(
            cast("Task[Any, Any]", self), tuple(args or ()), dict(kwargs or {}), options, retries or 0, throw
        )


def make_call(
    app: Celeriac,
    settled: Settled,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
    task: BoundTask | None,
) -> tuple[Message, PublishRetries, AsyncResult[Any]]:
    """Prepare and encode one call; nothing is sent. Sent with `Sender.send` or `send_many`, it belongs to the run it
    came from once `adopt` was told. `task` is None when only the name is known here."""
    defaults, plain = settled.send, settled.plain
    message: Message | None = None
    said: bool | None = None
    if plain is not None and type(args) in _LISTS and type(kwargs) is dict:
        if get_current_run() is not None:
            message = None if defaults.inherit_priority else _placed_in_task(plain, args, kwargs, options)
        else:
            message = plain.placed(args, kwargs, options) if options else plain(new_id(), args, kwargs)
    if message is None:
        call, message = _encoded(settled, args, kwargs, options, task, app)
        said = call.ignore_result
    retries, bytes_max = settled.retries, defaults.body_bytes_max
    if bytes_max is not None and len(message.body) > bytes_max:
        raise EncodeError(
            f"the arguments of {message.task} are {len(message.body)} bytes encoded, over the limit of {bytes_max} "
            "(setting task_body_bytes_max): store large data elsewhere and pass its address, or raise the limit"
        )
    if options and ("retry" in options or "retry_policy" in options):
        retries = retries_of(options, retries)
    ignored = settled.policy.ignore_result if said is None else said
    result: AsyncResult[Any] = AsyncResult(message.id, None, message.task, app, None, ignored, sent=True)
    if not message.exchange:  # otherwise the queue is only a label
        result.destination = (message.queue, message.eta_at)
    return message, retries, result


def _placed_in_task(
    plain: MessageTemplate, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Message | None:
    """The message of a plain call that is sent from within a task."""
    run = get_worker_run()
    # A time limit that broke in here would look like arguments that cannot be encoded.
    shield.mine.enter()
    try:
        return plain.placed(args, kwargs, options, None if run is None else run.context)
    finally:
        shield.mine.leave()


def _encoded(
    settled: Settled,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
    task: BoundTask | None,
    app: Celeriac,
) -> tuple[Call, Message]:
    """Any call and its message, also one that is sent from within a task."""
    defaults, parent, serializer = settled.send, None, settled.serializer
    in_task = get_current_run() is not None
    if in_task:
        run = get_worker_run()
        parent = None if run is None else run.context
        # A time limit that broke in here would look like arguments that cannot be encoded.
        shield.mine.enter()
    try:
        options = defaults.routed(args, kwargs, options, task)
        call = prepare(defaults, args, kwargs, app.times.placed(options), parent, app.times.wall(), new_id)
        if settled.models is not None or call.callbacks or call.task in MAP_TASKS:
            call = with_models(app, settled, call)
        return call, encode_call(call, serializer if call.serializer == serializer.name else None, settled.protocol)
    finally:
        if in_task:
            shield.mine.leave()


def adopt(result: ResultBase, settled: Settled, options: Mapping[str, Any]) -> None:
    """What was sent is a child of the run it was sent from, if there is one and nobody objects."""
    run = get_worker_run()
    if run is not None and settled.trail and options.get("add_to_parent", True):
        run.context.children.append(result)


def make_follow_ups(
    app: Celeriac, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
) -> Sequence[Message]:
    """The messages of a call that follows from the present run, for the worker to commit with the run's end: one, or what an
    `apply_async` or `send_task` of the user's own makes of it. Raises as these do."""
    task, run = app.tasks.get(name), get_current_run()
    settled = settle_by_name(app, name) if task is None else task.settled()
    is_own = settled.own_apply_async or settled.own_send_task
    if not is_own or settled.always_eager or (run is not None and run.context.is_eager):
        return (make_message(app, name, args, kwargs, options),)
    send = partial(app.send_task, name) if task is None else task.apply_async
    options["add_to_parent"] = False
    return app.sender.withheld(lambda: send(args, dict(kwargs), **options))


def make_message(
    app: Celeriac, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
) -> Message:
    """The message of a call by name; nothing is sent. Raises as `Task.apply_async`, and nothing else."""
    settled, task = settle_by_name(app, name), app.tasks.get(name)
    if task is not None and settled.names_shadow and not options.get("shadow"):
        options["shadow"] = task.shadow_name(args, kwargs, options)
    return make_call(app, settled, args, kwargs, options, task)[0]

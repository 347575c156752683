"""The `Task` class: a function or class that can be sent, run and retried.

See `celeriac.worker.child.execute` for how each outcome of a run settles the task's message.
"""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextvars import Token
from datetime import datetime
from functools import partial
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Generic, Literal, NoReturn, ParamSpec, TypeVar, cast, overload
from uuid import UUID

from celeriac._state import task_named
from celeriac.app.call_options import aapply_async_signature, apply_async_signature, on_commit_signature, typed_as
from celeriac.app.custom_call import CustomCall, warn_of_awaited_wrapper
from celeriac.app.resources import checked_preload, refuse_dependencies
from celeriac.app.retry import collect_retry, raise_original, retry_in_batch, shown_arguments
from celeriac.app.sending import as_own_result, call_with_copies, publish_call
from celeriac.canvas.signature import Signature
from celeriac.client.blobs import make_blobs
from celeriac.client.blocking import blocking_detector, run_in_thread, warn_if_send_blocks
from celeriac.client.calls import can_roll_back, make_follow_ups
from celeriac.client.debounce import is_repeat_superseded
from celeriac.client.errbacks import takes_errors
from celeriac.client.options import (
    FROM_SETTINGS,
    HOOKS,
    TaskOptions,
    check_task,
    error_classes,
    make_task_policy,
    missing_attribute_message,
    resolve_options,
    usual_queue,
)
from celeriac.client.other_brokers import producer_for
from celeriac.client.overrides import with_declared_options
from celeriac.client.resolved import ResolvedOptions
from celeriac.client.seeds import read_id_secret
from celeriac.client.unawaited import logged_unless_awaited
from celeriac.core.options import TASK_OPTIONS
from celeriac.core.prepare import ArgumentCheck
from celeriac.core.retry import Attempt, GiveUp, backoff_s, decide_retry, retries_automatically
from celeriac.core.unfit import as_unfit
from celeriac.model.atomic import AtomicCall
from celeriac.model.blobs import BodyOffloader
from celeriac.model.call import RequestFields
from celeriac.model.call_options import RetryOptions
from celeriac.model.canvas import Leaf
from celeriac.model.chords import ChordHeader, CompletedHeader, HeaderResult
from celeriac.model.context import (
    Context,
    Run,
    awaited_in,
    context_for,
    context_of_call,
    enter_run,
    get_current_run,
    is_in_dry_run,
    leave_run,
)
from celeriac.model.durable import Duplicate, DurableControl, DurableJob
from celeriac.model.errors import BackendUnavailable, Retry
from celeriac.model.hidden import hides_all
from celeriac.model.ids import as_text, new_id
from celeriac.model.message import Message, Record
from celeriac.model.policy import Batching, TaskPolicy
from celeriac.model.ports import AtomicKvStore
from celeriac.model.progress import Progress, is_amount
from celeriac.model.run import JobResult
from celeriac.model.states import READY_STATES
from celeriac.model.tolerance import convert_or_raise, warn_no_effect
from celeriac.result import AsyncResult as Result
from celeriac.result import EagerResult
from celeriac.result.backend import write_state
from celeriac.runtime.alchemy import is_asynchronous
from celeriac.runtime.off_loop import call_with_queries, refuses_queries
from celeriac.wire.arguments import TaskModels, may_name_models

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from typing_extensions import Unpack

    from celeriac.app.base import Celeriac
    from celeriac.canvas.maps import chunks, xmap, xstarmap
    from celeriac.result.backend import ResultStore

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C")
T = TypeVar("T")


class TaskBase(TaskOptions, Generic[P, C, R]):
    """The base of all tasks, generic in the body's parameters `P`, its return type `C` and the task's result `R`.

    There is one instance per app and task name, so attributes set on `self` persist between runs in a process.
    The options, such as `max_retries`, and the hooks, such as `on_failure`, are declared in `TaskOptions`.
    """

    app: Celeriac
    name: str
    own_hooks: frozenset[str] = frozenset()
    """The names of the hooks that this task or its class overrides.

    They are detected when the task is bound and when a hook is set on the instance. A hook added to the class later is
    not called, unless it replaces another override.
    """
    custom_call: CustomCall | None = None
    """Runs a coroutine task whose class has a plain `__call__`. None for all other tasks."""
    connection: Connection
    """The SQLAlchemy connection whose transaction the body of an atomic task runs in. Other tasks may set their own."""
    preload_function: Callable[[], object] | None = None
    """The option `preload` as it takes effect."""
    has_preload_option = False
    """Whether `preload` was given as an option. Otherwise an attribute of that name is the application's own."""
    _resolved: ResolvedOptions | None
    _policy: tuple[int, TaskPolicy] | None
    _annotations: Any = None
    """The `task_annotations` value that `annotate` last applied."""
    _calls_itself: bool
    """Whether the task's class overrides `__call__`."""
    _body: Callable[..., Any]
    _check_arguments: ArgumentCheck
    _checks_arguments: bool
    _models: TaskModels | None
    _read_models: Callable[[], TaskModels] | None
    """Reads the models from the annotations on first use; None afterwards."""
    _autoretry_for: tuple[type[BaseException], ...]
    _dont_autoretry_for: tuple[type[BaseException], ...]

    # The body

    def run(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Run the task's body. Class-based tasks must override this method."""
        raise NotImplementedError(f"task {self.name} defines no run()")

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Run the task's body directly in this process, like a plain function."""
        run = get_current_run()
        if run is not None and run.task is self and self._calls_itself and not run.context.get("_entered"):
            # An overriding __call__ delegated to this one, so this is still the run that the worker started.
            run.context.update(_entered=True)
            return self.run(*args, **kwargs)
        run = Run(self, context_of_call(self, args, kwargs))
        if self.durable:
            return cast("C", self._call_durable(run, partial(self.run, *args, **kwargs)))
        token = enter_run(run)
        try:
            app: Celeriac | None = getattr(self, "app", None)  # a task need not be registered to be called
            if app is None or (app.integration is None and not self.atomic):
                value = self.run(*args, **kwargs)
            else:
                value = self._enclosed(partial(self.run, *args, **kwargs))
            return value
        except vars(self).get("_autoretry_for", ()) as exc:
            again = self._retry_automatically(exc)  # raises `exc`, unless a test has replaced `retry`
            if again is exc:
                raise
            raise again from exc
        finally:
            run.is_over = True
            leave_run(token)

    def _call_durable(self, run: Run, body: Callable[[], Any]) -> Any:
        """Call the body of a durable task with a journal in memory."""
        run.durable = self.open_eager_journal(run)
        token = enter_run(run)
        value = None
        try:
            value = run.durable.enclose(body)
            return awaited_in(run, value) if type(value) is CoroutineType else value  # its steps have to find the run
        finally:
            run.is_over = type(value) is not CoroutineType
            leave_run(token)

    # Sending

    def delay(self, *args: P.args, **kwargs: P.kwargs) -> Result[R]:
        """Send the task with these arguments and return its `AsyncResult`.

        A shortcut for `apply_async` without options. On an event loop, use `adelay`.
        """
        return self.apply_async(args, kwargs)

    @logged_unless_awaited
    async def adelay(self, *args: P.args, **kwargs: P.kwargs) -> Result[R]:
        """Send the task without blocking the event loop and return its `AsyncResult`.

        Concurrent sends are published as one batch. To pass options, use `aapply_async`.
        """
        return await self.aapply_async(args, kwargs)

    @typed_as(apply_async_signature)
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
    ) -> Result[R]:
        """Send the task to the broker.

        Args:
            args: Positional arguments for the task, as a list or tuple.
            kwargs: Keyword arguments for the task.
            task_id: The task's id. Generated by default.
            producer: A producer whose broker receives the task, like the option ``connection``.
            link: A signature, or a list of them, to call with the result if the task succeeds.
            link_error: A signature, or a list of them, to call if the task fails.
            shadow: A name to show for the task in logs and monitors.
            **options: Any of the following. Other names become properties of the message.

                - Timing: ``countdown`` (seconds), ``eta`` (datetime), ``expires`` (seconds or datetime), ``time_limit``
                  and ``soft_time_limit`` (seconds).
                - Routing: ``queue``, ``exchange``, ``routing_key``, ``priority`` (a number, ``"low"``, ``"normal"`` or
                  ``"high"``).
                - Lanes: ``fair_key``, ``order_key`` (a value, or a mapping of parameter names to values).
                - Message: ``serializer``, ``compression``, ``headers``, ``argsrepr``, ``kwargsrepr``.
                - Publishing: ``retry``, ``retry_policy``, ``confirm_publish`` (False does not wait for
                  RabbitMQ), ``transaction`` (a session or connection on a SQL broker's
                  database; the task is sent if and when that commits), ``connection`` (one from
                  ``app.connection_for_write(url)``; the task is sent to that broker).
                - Result: ``ignore_result``, ``reply_to``, ``root_id``, ``parent_id``, ``group_id``, ``add_to_parent``.

        Returns:
            The task's `AsyncResult`, once the broker has accepted the message.

        Raises:
            TypeError: The arguments do not fit the task's signature, or an option has the wrong type.
            ValueError: An option has an invalid value.
            UnknownOption: An option name is misspelled.
            EncodeError: The arguments cannot be serialized or are too large.
            BrokerUnavailable: The broker cannot be reached.
            BrokerRejected: The broker refused the message.
        """
        if options and "transaction" in options:
            with self.app.batch(options.pop("transaction")):
                # Not `self.apply_async`, because an override has already run.
                return TaskBase.apply_async(self, args, kwargs, task_id, producer, link, link_error, shadow, **options)
        args, kwargs = _call_arguments(self.name, args, kwargs)
        if not self._checks_arguments:
            self._require_known_positions(args, kwargs)
        elif kwargs or len(args) not in self._check_arguments.counts:
            self._check_arguments(args, kwargs)
        resolved = self.resolved()
        if resolved.names_shadow and not shadow:
            shadow = self.shadow_name(args, kwargs, options)
        if task_id is not None:
            options["task_id"] = as_text(task_id)
        if link or link_error:
            options.update(link=link, link_error=link_error)
        if shadow:
            options["shadow"] = shadow
        if blocking_detector.is_on:
            warn_if_send_blocks()
        if resolved.always_eager:
            return self._apply_eagerly(args, kwargs, options)
        if producer is not None:
            options["producer"] = producer
        if self.app.send_task != self.app.default_send_task:
            return self._send_through_app(args, kwargs, {"producer": producer, "shadow": shadow, **options})
        result = publish_call(self.app, resolved, args, kwargs, options, self)
        if type(self).AsyncResult is _DEFAULT_ASYNC_RESULT:
            return result
        return as_own_result(result, self.AsyncResult)

    def _require_known_positions(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise TypeError if a supplied argument may shift those that are keys or models, so that others are taken."""
        check = self._check_arguments
        missing = check.missing(args, kwargs) if args and len(args) not in check.counts else None
        if not missing or not self.may_change_arguments:
            return
        models = self.models()
        policy = self.policy
        rules = (policy.lane, policy.unique, policy.debounce)
        has_keys = any(rule and rule.by for rule in rules) or (policy.limits and policy.limits.key_groups)
        if has_keys or (models is not None and models.may_be_shifted(args, missing, self.resolved().serializer)):
            raise TypeError(
                f"{self.name}: the call leaves out {missing}, so it is unclear which parameters its positional arguments "
                "are for; keys and models are found by name, so pass the arguments by keyword"
            )

    def _apply_eagerly(self, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]) -> Result[R]:
        """Pass a call to `apply`, with the options that an override of it receives in Celery."""
        from celeriac.canvas.eager import arguments_as_sent

        args, kwargs = arguments_as_sent(self, args, kwargs, options)
        options = with_declared_options(self.resolved(), options)
        options["task_id"] = options["task_id"] or new_id()
        return self.apply(args, kwargs, **options)

    def _send_through_app(self, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]) -> Result[R]:
        """Pass a call to the app's override of `send_task`."""
        resolved = self.resolved()
        if resolved.models is not None:
            args, kwargs = resolved.models.plain(args, kwargs, options.get("serializer") or resolved.serializer.name)
        options = with_declared_options(resolved, options)
        options.update(result_cls=self.AsyncResult, task_type=self)
        result = self.app.send_task(self.name, args, kwargs, **options)
        is_stored = type(result) is Result and not result._sent  # noqa: SLF001 - our own class
        if is_stored and resolved.policy.compares_calls and options["task_id"] is None:
            warn_no_effect(f"{self.name}: unique_for and debounce have no effect, because send_task() stores the call")
        return result

    @typed_as(aapply_async_signature)
    @logged_unless_awaited
    async def aapply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        *more: Any,
        **options: Any,
    ) -> Result[R]:
        """Send the task without blocking the event loop. Arguments, result and errors are those of `apply_async`.

        Concurrent sends are published as one batch. This method calls `apply_async`, so an override of that method
        applies here too. If the coroutine is cancelled, the message is sent at most once.
        `transaction` may also be an `AsyncSession` or an `AsyncConnection` of SQLAlchemy.
        """
        if "transaction" in options and is_asynchronous(options["transaction"]):
            async with self.app.batch(options.pop("transaction")):
                return await TaskBase.aapply_async(self, args, kwargs, *more, **options)
        resolved = self.resolved()
        if resolved.always_eager:
            return await run_in_thread(lambda: self.apply_async(args, kwargs, *more, **options))
        if resolved.policy.sender_reads_state(has_id=bool(more) or "task_id" in options):
            return await self.app.producer.run_sync(lambda: self.apply_async(args, kwargs, *more, **options))
        return await self.app.producer.sending(
            lambda: self.apply_async(args, kwargs, *more, **options),
            is_overridden=resolved.own_apply_async or resolved.own_send_task,
        )

    def delay_on_commit(self, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call `delay` when the current transaction commits. See `apply_async_on_commit`."""
        self.check_call_arguments(args, kwargs)
        self._on_commit(call_with_copies(self.delay, args, kwargs))

    @typed_as(on_commit_signature)
    def apply_async_on_commit(self, *args: Any, **options: Any) -> None:
        """Call `apply_async` when the current transaction commits, or now if there is none.

        The transaction is that of the app's `integration`, such as Pyramid's, or else of Django's default database.
        Nothing is sent after a rollback. No result is returned; pass ``task_id`` if you need the id. The task is lost if
        the process dies between the commit and the send. The broker ``django://`` on the default database prevents that
        by writing the task at once, as part of the transaction.
        """
        is_elsewhere = producer_for(self.app, options) is not self.app.producer
        self._on_commit(call_with_copies(self.apply_async, args, options), is_elsewhere=is_elsewhere)

    def _on_commit(self, send: Callable[[], object], *, is_elsewhere: bool = False) -> None:
        if self.app.integration is None:
            from celeriac.app.django_commit import send_on_commit  # imported lazily: it imports Django

            transactions = None if is_elsewhere else self.app.producer.transactions()
            if transactions is not None and transactions.is_default and can_roll_back(self, transactions):
                send()
            else:
                send_on_commit(send)
        elif self.resolved().always_eager:
            send()  # the task runs in the caller's transaction, because none can begin while that one commits
        else:
            self.app.integration.on_commit(send)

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
        """Run the task in this process, as a worker would.

        Arguments and result pass through the serializer, and retries run immediately.

        Args:
            args: Positional arguments for the task.
            kwargs: Keyword arguments for the task.
            link: A signature, or a list of them, to call if the task succeeds.
            link_error: A signature, or a list of them, to call if the task fails.
            task_id: The task's id. Generated by default.
            retries: The number of retries to count as already made.
            throw: Whether to raise the task's exception. Defaults to the setting `task_eager_propagates`.
            **options: The options of `apply_async`.

        Returns:
            An `EagerResult` with the task's outcome.
        """
        from celeriac.canvas.eager import run_eagerly

        options.update(task_id=task_id, link=link, link_error=link_error)
        args = list(args) if isinstance(args, list) else tuple(args or ())
        return run_eagerly(self, args, dict(kwargs or {}), options, retries or 0, throw)

    def check_call_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raise TypeError if `apply_async` would refuse these arguments. An override of it may add others."""
        if self._checks_arguments and type(self).apply_async is TaskBase.apply_async:
            self._check_arguments(args, kwargs)

    # Signatures

    def s(self, *args: Any, **kwargs: Any) -> Signature[R]:
        """Create a signature: a call of this task that has not been sent yet.

        In a chain or as a callback, the signature receives the previous result before these arguments.
        """
        if type(self).signature is not _DEFAULT_SIGNATURE:
            return self.signature(args, kwargs)
        return Signature.wrap_node(Leaf(self.name, args, kwargs), self.app)

    def si(self, *args: P.args, **kwargs: P.kwargs) -> Signature[R]:
        """Create an immutable signature, which ignores the previous result and any arguments given later."""
        if type(self).signature is not _DEFAULT_SIGNATURE:
            return self.signature(args, kwargs, immutable=True)
        return Signature.wrap_node(Leaf(self.name, args, kwargs, immutable=True), self.app)

    def signature(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        **more: Any,
    ) -> Signature[R]:
        """Create a signature with call options, such as ``add.signature((2, 2), countdown=10)``.

        Args:
            args: Positional arguments for the task.
            kwargs: Keyword arguments for the task.
            options: Call options, as for `apply_async`.
            **more: More call options, or ``immutable=True``.

        Returns:
            The new signature.
        """
        return Signature(self, args, kwargs, options, **more)

    subtask = signature

    def map(self, it: Iterable[Any]) -> xmap[R]:
        """Create a signature that calls this task with each item of `it` in turn, in a single message."""
        from celeriac.canvas.maps import xmap

        return xmap(self, it)

    def starmap(self, it: Iterable[Iterable[Any]]) -> xstarmap[R]:
        """Create a signature like `map`, but unpack each item into positional arguments."""
        from celeriac.canvas.maps import xstarmap

        return xstarmap(self, it)

    def chunks(self, it: Iterable[Iterable[Any]], n: int) -> chunks[R]:
        """Create a group of `starmap` signatures, each with up to `n` items of `it`."""
        from celeriac.canvas.maps import chunks

        return chunks(self, it, n)

    # Results

    def AsyncResult(self, task_id: str, **kwargs: Any) -> Result[R]:  # noqa: N802 - Celery's public name
        """Return the `AsyncResult` for a call of this task with the given id.

        If a subclass overrides this method, `delay` and `apply_async` return what it returns.
        """
        return Result(task_id, app=self.app, task_name=self.name, **kwargs)

    @property
    def backend(self) -> ResultStore:
        """The app's result store. Assigning another warns, because only code that reads this attribute uses it."""
        assigned: ResultStore | None = self.__dict__.get("backend")
        return self.app.backend if assigned is None else assigned

    @backend.setter
    def backend(self, store: ResultStore | None) -> None:
        if store is None or ("app" in self.__dict__ and store is self.app.backend):
            del self.backend
            return
        name = getattr(self, "name", None) or type(self).__name__
        warn_no_effect(
            f"task {name}: assigning 'backend' has no effect on where its states and results are stored: "
            "an app has one result_backend for all its tasks"
        )
        self.__dict__["backend"] = store

    @backend.deleter
    def backend(self) -> None:
        self.__dict__.pop("backend", None)

    # Inside a running task

    @property
    def request(self) -> Context:
        """The context of the current run: id, args, retries and so on. Outside a run, that of a direct call."""
        return context_for(self)

    def retry(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        exc: BaseException | None = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: Unpack[RetryOptions],
    ) -> Retry:
        """Run this task again later with the same id.

        The retry is committed together with the outcome of this run. If the task was called directly as a function, it
        is not retried and the original exception is raised. Several retries with the same arguments in one run are one.

        Args:
            args: Positional arguments for the retry. Defaults to the current ones.
            kwargs: Keyword arguments for the retry. Defaults to the current ones.
            exc: The cause. It is stored with the RETRY state, and raised when no retries are left.
            throw: Whether to raise Retry. If False, Retry is returned and this run ends with its own outcome.
            eta: The time of the retry. Takes precedence over `countdown`.
            countdown: Seconds until the retry. Defaults to `default_retry_delay`.
            max_retries: Overrides the task's `max_retries`.
            **options: The options of `apply_async`.

        Returns:
            The Retry exception, if `throw` is False.

        Raises:
            Retry: To end this run, if `throw` is True.
            MaxRetriesExceededError: No retries are left and `exc` was not given.
            Reject: The options or arguments are invalid.
        """
        request = self.request
        current = sys.exc_info()[1]
        if request.called_directly:
            if self.batching is None:
                self._end_direct_call(exc, current)
            if args is not None or kwargs is not None:
                raise TypeError(f"{self.name}: retry() in a batch takes no args or kwargs; each call keeps its item")
            retry = partial(TaskBase.retry, self, eta=eta, countdown=countdown, max_retries=max_retries, **options)
            return retry_in_batch(self, retry, current if exc is None else exc, throw=throw)
        if max_retries is not None:
            request.update(_max_retries=max_retries)
        retries_max = self.max_retries if max_retries is None else max_retries
        attempt = Attempt(
            name=self.name,
            id=request.id,
            retries=request.retries,
            max_retries=retries_max,
            task_args=request.args,
            task_kwargs=request.kwargs,
            current=current,
            reprs=shown_arguments(request, self.policy.hidden),
        )
        decision = decide_retry(attempt, exc, countdown_s=countdown, eta=eta, default_delay_s=self.default_retry_delay)
        if isinstance(decision, GiveUp):
            raise decision.error from decision.cause
        when = {"eta": decision.eta} if decision.eta is not None else {"countdown": decision.delay_s}
        collect_retry(self, args, kwargs, {**options, **when}, exc or current)
        again = Retry(exc=exc if exc is not None else current, when=decision.when, is_eager=request.is_eager)
        if throw:
            raise again
        return again

    def _end_direct_call(self, exc: BaseException | None, current: BaseException | None) -> NoReturn:
        """Raise what `retry` raises in a plain call. The compatibility package replaces this."""
        raise_original(exc, current)

    def update_state(
        self, task_id: str | None = None, state: str | None = None, meta: Any = None, **kwargs: Any
    ) -> None:
        """Store a custom state, such as progress, for clients that watch the result.

        The state is overwritten when the task ends. Nothing is stored if results are disabled. During an outage, a
        worker logs that its running task's state is lost, and the task goes on.

        Args:
            task_id: The task to update. Defaults to the running task.
            state: The state's name, by convention in uppercase. Defaults to ``"PROGRESS"``.
            meta: Serializable data to store with the state.
            **kwargs: ``traceback`` is stored with the state; other names are ignored.

        Raises:
            BackendUnavailable: The result backend cannot be reached, and the state is final or that of another task.
            EncodeError: `meta` cannot be serialized.
            RuntimeError: No `task_id` was given outside a running task.
        """
        request = self.request
        target = task_id or request.id
        if target is None:
            raise RuntimeError(f"{self.name}: update_state() needs a task_id outside of a run and on other threads")
        if is_in_dry_run():
            return
        own = request if target == request.id else None
        state = state or "PROGRESS"
        traceback = kwargs.get("traceback")

        def store() -> None:
            if hides_all(request):  # a backend that is written for Celery would store it in the clear
                write_state(self.app, target, state, meta, own, traceback)
            else:
                self.app.backend.store_result(target, meta, state, traceback, own)

        try:
            if refuses_queries() and self.app.result_consumer.user_backend() is not None:
                call_with_queries(store)
            else:
                store()
        except BackendUnavailable as exc:
            if own is None or own.is_eager or state in READY_STATES:
                raise
            text = "Task %s[%s] goes on without storing its state: %s"
            logging.getLogger("celeriac.worker").warning(text, self.name, target, exc, extra={"action": "state_lost"})

    def progress(self, done: float, total: float | None = None, message: str = "") -> None:
        """Store the state ``PROGRESS``, which the status views and ``celeriac result --follow`` show.

        Each call writes to the result store, as `update_state` does. Nothing is stored if the task was called as a plain function.

        Args:
            done: The finished amount of work, in any unit.
            total: The whole amount, or None if it is not known.
            message: What the task is doing.

        Raises:
            ValueError: `done` or `total` is not an int or float, or is negative.
        """
        if not is_amount(done) or not (total is None or is_amount(total)):
            raise ValueError(f"{self.name}: progress() needs numbers from 0 up, not done={done!r}, total={total!r}")
        if self.request.id is not None:
            self.update_state(meta=Progress(done, total, str(message)).as_meta())

    def send_event(self, type_: str, retry: bool = True, retry_policy: Any = None, **fields: Any) -> None:
        """Send a custom monitoring event for this run. If the broker cannot take it, it is logged and dropped.

        Args:
            type_: The event type, such as ``task-progress``.
            retry: Ignored; accepted for compatibility with Celery.
            retry_policy: Ignored; accepted for compatibility with Celery.
            **fields: The event's fields.

        Raises:
            EncodeError: A field cannot be serialized.
        """
        from celeriac.app.events import send_from_task  # imported lazily: rarely needed

        request = self.request
        send_from_task(self.app, type_, request.hostname, {"uuid": request.id, **fields})

    def replace(self, sig: Mapping[str, Any]) -> Any:
        """End the current task and run `sig` in its place.

        The replacement inherits the task's id, the steps that follow it and its position in a chord. Callers that wait
        for the task get the result of `sig`, which is a list if `sig` ends in a group.

        Always write ``return self.replace(...)``. Code after the call does not run. If `sig` cannot be sent, this
        raises the same errors as `apply_async`.

        Args:
            sig: The signature or workflow that replaces the task.

        Returns:
            The result of running `sig` in this process, if the task was called as a plain function. Otherwise the
                method does not return.

        Raises:
            Replaced: Ends the task. It is a subclass of `Ignore`; do not catch it. A durable task gets an
                exception that ``except Exception`` does not catch.
            ValueError: `sig` is an empty workflow.
            ImproperlyConfigured: `sig` already belongs to a chord.
        """
        if self.request.called_directly:
            return self.on_replace(sig)
        return call_with_queries(partial(self.on_replace, sig))

    def on_replace(self, sig: Mapping[str, Any]) -> Any:
        """Perform the replacement for `replace`.

        Override this method to inspect or change `sig`, and return ``super().on_replace(sig)``.
        """
        from celeriac.canvas.replace import replace_task

        return replace_task(self, sig)

    @overload
    def add_to_chord(self, sig: Mapping[str, Any], lazy: Literal[False] = False) -> Result[Any]: ...
    @overload
    def add_to_chord(self, sig: Mapping[str, Any], lazy: Literal[True]) -> Signature[Any]: ...
    @overload
    def add_to_chord(self, sig: Mapping[str, Any], lazy: bool) -> Result[Any] | Signature[Any]: ...
    def add_to_chord(self, sig: Mapping[str, Any], lazy: bool = False) -> Result[Any] | Signature[Any]:
        """Add a task to the header of the chord that the current task belongs to.

        Args:
            sig: The signature to add.
            lazy: Return the signature instead of sending it. Send it later with ``.delay()``, because the chord's body
                waits for it in any case.

        Returns:
            The result of the added task, or its signature if `lazy` is true.

        Raises:
            ValueError: The current task is not in the header of a chord.
        """
        from celeriac.canvas.replace import add_to_chord

        return add_to_chord(self, sig, lazy)

    def add_trail(self, result: T) -> T:
        """Record a result as a child of this run if `trail` is on, and return it."""
        if self.trail:
            self.request.children.append(result)
        return result

    def push_request(self, *args: Any, **kwargs: Any) -> None:
        """Make a request with the given fields current, for tests. Undo it with `pop_request`."""
        kwargs.setdefault("called_directly", True)
        token = enter_run(Run(self, Context(*args, **kwargs)))
        self.__dict__.setdefault("_pushed", []).append(token)

    def pop_request(self) -> None:
        """Undo the last `push_request`."""
        token: Token[Run | None] = self.__dict__["_pushed"].pop()
        leave_run(token)

    # Called by the worker: running the body

    @property
    def policy(self) -> TaskPolicy:
        """The worker's policy for this task.

        It does not resolve the sending options, so a child process that only runs tasks loads neither broker nor
        backend.
        """
        version = self.app.conf.version
        known = self._policy
        if known is not None:
            known_version, policy = known
            if known_version == version:
                return policy
        self.annotate()
        policy = make_task_policy(self, self.app)
        object.__setattr__(self, "_policy", (version, policy))
        return policy

    @property
    def runs_on_loop(self) -> bool:
        """Whether the task is called on an event loop. A `__call__` of its class decides that, or else its body."""
        call = type(self).__call__
        return inspect.iscoroutinefunction(self.run if call is TaskBase.__call__ else call)

    @property
    def retried_errors(self) -> tuple[type[BaseException], ...]:
        """The classes in `autoretry_for`, once they have been checked."""
        return self._autoretry_for

    def usual_queue(self) -> str | None:
        """Return the queue of a call without arguments and options, or None if the routes cannot tell."""
        return usual_queue(self)

    def ensure_preloaded(self) -> None:
        """Call the task's `preload` unless this process has done so, as every run does. Raises its exception."""
        if self.preload_function is not None:
            import celeriac.execution.preloads as loading  # lazily, as clients need none; this form is faster

            loading.preloads.load(self.preload_function)

    async def aensure_preloaded(self) -> None:
        """Like `ensure_preloaded`, without blocking the event loop."""
        if self.preload_function is not None:
            import celeriac.execution.preloads as loading  # as above

            await loading.preloads.aload(self.preload_function)

    def write_record(self, record: Record) -> None:
        """Write a record to the app's result backend."""
        self.app.result_consumer.backend().write([record])

    def open_state_store(self, needed_by: str) -> AtomicKvStore:
        """Return the app's state store. Raises ImproperlyConfigured, naming `needed_by`, if there is none."""
        return self.app.state_store.open(needed_by)

    def is_superseded(self, fields: RequestFields) -> bool:
        """Return whether a debounced call that has run before must give way to a later one. Asks the state store."""
        return is_repeat_superseded(self, fields.id, fields.args, fields.kwargs)

    def open_journal(self, fields: RequestFields, job: DurableJob) -> DurableControl | JobResult | Duplicate | None:
        """Claim the journal of a durable task for the current run, or return how to settle its message instead."""
        from celeriac.app.durable.admission import begin_run  # imported lazily: rarely needed

        return begin_run(self, fields, job)

    def open_eager_journal(self, run: Run, earlier: Run | None = None) -> DurableControl:
        """Return the journal of an eager run or a plain call. Raises RuntimeError inside a task of a worker."""
        from celeriac.app.durable.admission import begin_eager_run  # imported lazily: rarely needed

        return begin_eager_run(self, run, earlier)

    def revoke_journals(self, task_ids: Sequence[str], running: Mapping[str, str], *, terminate: bool) -> set[str]:
        """See `Runnable.revoke_journals`."""
        from celeriac.client.journals.store import (  # imported lazily: rarely needed
            revoke_durable_tasks,
            revoke_running,
        )

        for task_id, name in running.items():
            revoke_running(self.app, name, task_id, terminate=terminate)
        return revoke_durable_tasks(self.app, task_ids, terminate=terminate)

    def find_completion(self, call: AtomicCall) -> Record | None:
        """Return the record with which an atomic call has committed, or else keep its earlier runs from committing."""
        from celeriac.app.atomic import find_completion  # imported lazily: rarely needed

        return find_completion(self.app, call)

    def large_bodies(self) -> BodyOffloader:
        """Return the app's blob storage, with which the worker offloads and restores large bodies."""
        return self.app.conf.derived(make_blobs)

    def perform(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run the body with automatic retries applied. A coroutine function's coroutine is returned unawaited."""
        integration = self.app.integration
        if not self._autoretry_for and integration is None and not self.atomic:
            return self._body(*args, **kwargs)
        try:
            # The integration encloses a batch, not each item.
            if (integration is None and not self.atomic) or self.policy.batch is not None:
                value = self._body(*args, **kwargs)
            else:
                value = self._enclosed(partial(self._body, *args, **kwargs))
        except self._autoretry_for as exc:
            run = get_current_run()
            if run is not None and run.atomic is not None and run.atomic.release_after_s:
                raise  # it may have committed, so it must not use up its retries and fail
            again = self._retry_automatically(exc)
            if again is exc:
                raise
            raise again from exc
        return self._awaited(value) if type(value) is CoroutineType else value

    def _enclosed(self, body: Callable[[], Any]) -> Any:
        """Call `body` inside the app's integration, and that inside the transaction of an atomic task."""
        if self.app.integration is not None:
            body = partial(self.app.integration.perform, self, body)
        if not self.atomic:
            return body()
        from celeriac.app.atomic import perform_atomic  # imported lazily: rarely needed

        return perform_atomic(self, body)

    async def _awaited(self, coroutine: CoroutineType[Any, Any, Any]) -> Any:
        try:
            return await coroutine
        except self._autoretry_for as exc:
            again = self._retry_automatically(exc)
            if again is exc:
                raise
            raise again from exc

    def _retry_automatically(self, error: BaseException) -> BaseException:
        """Return the Retry to raise for `error`, or `error` itself. Raises like `retry` when no retries are left."""
        if not retries_automatically(error, self._autoretry_for, self._dont_autoretry_for):
            return error
        run = get_current_run()
        if run is not None and run.durable is not None and run.durable.has_raised(error):
            return error
        if run is not None and as_unfit(run, error) is not None:
            return error
        if self.batching is not None and self.request.called_directly:  # each item decides, by its own count
            return error
        import random  # imported lazily: rarely needed

        options = dict(self.retry_kwargs or {})
        request = self.request
        if self.retry_backoff and "eta" not in options:
            chance = random.random() if self.retry_jitter else None
            options["countdown"] = backoff_s(float(self.retry_backoff), request.retries, self.retry_backoff_max, chance)
        asked = request.get("_max_retries")
        if asked is not None:
            options["max_retries"] = asked
        try:
            return self.retry(exc=error, **options)  # an override or a mock expects only these arguments
        except Retry as again:
            return again.with_traceback(None)

    # Called by the worker: workflows

    def takes_errors(self, errback: Leaf) -> bool:
        """Return True if this task, as an error callback, is called directly instead of being sent.

        A direct call passes the request, the exception and the traceback before the stored arguments. A callback that
        is sent as a task receives the id of the failed task instead.
        """
        return takes_errors(self, errback)

    def has_chord_store(self) -> bool:
        """Return True if the app's result backend supports chords."""
        return self.app.result_consumer.has_chord_store()

    def register_chords(self, headers: Sequence[ChordHeader]) -> None:
        """Record the header size of each chord, before its tasks are sent."""
        self.app.result_consumer.chord_store().register_chords(headers)

    def add_result(self, part: HeaderResult) -> CompletedHeader | None:
        """Record one finished header task. Return all header results if it completed the chord, else None."""
        return self.app.result_consumer.chord_store().add_result(part)

    def add_results(self, parts: Sequence[HeaderResult]) -> Sequence[str]:
        """Record finished header tasks of one chord, without completing it."""
        return self.app.result_consumer.chord_store().add_results(parts)

    def id_secret(self, run: Run) -> str:
        """Return the secret for the ids of the tasks that follow from a run. May raise BackendError."""
        return read_id_secret(self.app, run)

    def follow_ups(
        self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: dict[str, Any]
    ) -> Sequence[Message]:
        """Build the messages for a call that follows from the current task. Raises the same errors as sending it."""
        return make_follow_ups(self.app, name, args, kwargs, options)

    # Binding to an app

    def bind(self, app: Celeriac) -> TaskBase[P, C, R]:
        """Bind the task to `app` and return it. The app calls this when it registers the task.

        Raises:
            TypeError: A task option has the wrong type.
            ValueError: A task option has an invalid value.
        """
        self._bind(app, self.run, None if type(self).__call__ is TaskBase.__call__ else self.__call__)
        return self

    @classmethod
    def on_bound(cls, app: Celeriac) -> None:
        """Called once when the task is bound to `app`. Does nothing unless overridden."""

    def _bind(self, app: Celeriac, body: Callable[..., Any], call: Callable[..., Any] | None) -> None:
        """Bind the task to `app`. `call` is the class's own `__call__`, if it overrides it.

        Raises TypeError or ValueError for an invalid option.
        """
        self.app = app
        self._calls_itself = call is not None
        self._body = call or body
        if call is not None and isinstance(self.batching, Batching):
            if inspect.iscoroutinefunction(body) != self.runs_on_loop:
                raise ValueError(
                    f"task {self.name}: define its batch function and its __call__ both with or without async"
                )
            self._body = body  # `call` encloses the batch, not each item
        elif call is not None and inspect.iscoroutinefunction(body) and not self.runs_on_loop:
            self._body = self.custom_call = CustomCall(self)
        elif call is not None and inspect.iscoroutinefunction(body):
            warn_of_awaited_wrapper(self)
        function = getattr(body, "__func__", body)
        if call is None:  # which may inject the values
            refuse_dependencies(self.name, inspect.unwrap(function) if getattr(self, "pydantic", False) else function)
        # A method's first parameter is the task, not an argument of the call.
        self._check_arguments = ArgumentCheck(function, self.name, skip_first=function is not body)
        self._models = None
        self._read_models = None
        if not getattr(self, "pydantic", False) and may_name_models(function):
            self._read_models = lambda: TaskModels(
                function, self.name, function is not body, lambda: self.policy.hidden
            )
            self._body = self._first_body(self._body)
        self._read_options()
        self.on_bound(app)

    def _read_options(self) -> None:
        self._resolved = None
        self._policy = None
        check_task(self)
        checks = self.app.strict_typing if self.typing is None else self.typing
        self._checks_arguments = checks and not self._calls_itself
        self._autoretry_for = error_classes(self, "autoretry_for")
        self._dont_autoretry_for = error_classes(self, "dont_autoretry_for")
        self.throws = error_classes(self, "throws")
        self._find_hooks()
        self._find_preload()

    def _find_preload(self) -> None:
        given = getattr(self, "preload", None) if self.has_preload_option else None
        object.__setattr__(self, "preload_function", checked_preload(self.name, given))

    def _find_hooks(self) -> None:
        own = {name for name in HOOKS if getattr(getattr(self, name), "__func__", None) is not vars(TaskOptions)[name]}
        object.__setattr__(self, "own_hooks", frozenset(own))

    def annotate(self) -> None:
        """Apply the setting `task_annotations` to this task, unless it is already applied.

        Raises:
            ImproperlyConfigured: The setting is malformed. An invalid option raises as in `Celeriac.task`.
        """
        given = self.app.conf["task_annotations"]
        if given is self._annotations:
            return
        earlier = self._annotations
        object.__setattr__(self, "_annotations", given)
        if given or earlier:
            from celeriac.app.annotations import annotate  # imported lazily: rarely needed

            try:
                annotate(self, given or ())
                self._read_options()
            except Exception:
                object.__setattr__(self, "_annotations", object())  # so that the next use raises too, or undoes them
                raise

    @property
    def may_change_arguments(self) -> bool:
        """Whether a call that does not fit the function's signature may run nevertheless."""
        is_enclosed = self._calls_itself or hasattr(self.run, "__wrapped__") or "before_start" in self.own_hooks
        return is_enclosed and not self._checks_arguments

    def models(self) -> TaskModels | None:
        """Return the converters for the models in the task's annotations, or None if there are none."""
        read = self._read_models
        if read is not None:
            found = read()
            self._models = found if found.has_parameters or found.result is not None else None
            self._read_models = None
        return self._models

    def _first_body(self, body: Callable[..., Any]) -> Callable[..., Any]:
        """Return a wrapper for the first run, which checks for model annotations and then installs the final body."""

        def run(*args: Any, **kwargs: Any) -> Any:
            models = self.models()
            self._body = body if models is None else models.wrap(body)
            return self._body(*args, **kwargs)

        return run

    # Options: defaults from the settings, and cache invalidation

    def resolved(self) -> ResolvedOptions:
        """Return the task's effective options. Raises TypeError or ValueError for an invalid option."""
        resolved = self._resolved
        app = self.app
        if resolved is None or resolved.version != app.conf.version + app.producer.generation:
            self.annotate()
            resolved = resolve_options(self, app)
            object.__setattr__(self, "_resolved", resolved)
        return resolved

    if not TYPE_CHECKING:  # hidden so that type checkers still report unknown attributes

        def __getattr__(self, name: str) -> Any:
            return type(self).__qualname__ if name == "__qualname__" else self._from_settings(name)

    def _from_settings(self, name: str) -> Any:
        if name == "connection" and self.atomic:
            from celeriac.app.atomic import connection_of  # imported lazily: rarely needed

            return connection_of(self)
        if name not in FROM_SETTINGS:
            if isinstance(getattr(type(self), name, None), property):
                return object.__getattribute__(self, name)  # the property failed; raise its own error
            raise AttributeError(missing_attribute_message(self, name))
        resolved = self.resolved()
        if name in self.__dict__:  # task_annotations has just set it on this task
            return self.__dict__[name]
        return resolved.from_settings[name]

    def __setattr__(self, name: str, value: Any) -> None:
        object.__setattr__(self, name, value)
        self._changed(name)

    def __delattr__(self, name: str) -> None:
        object.__delattr__(self, name)  # this is how a mock undoes its patch
        self._changed(name)

    def _changed(self, name: str) -> None:
        """Invalidate the cached values that depend on this attribute."""
        if name == "run" and self.__dict__.get("_calls_itself") is False:
            has_models = self._read_models is not None or self._models is not None
            self._body = self._first_body(self.run) if has_models else self.run
        elif name == "preload" and "app" in self.__dict__:
            self._find_preload()
        elif name in TASK_OPTIONS or name == "apply_async":
            object.__setattr__(self, "_resolved", None)
            object.__setattr__(self, "_policy", None)
        elif name in HOOKS:
            self._find_hooks()

    # Pickling and display

    def __reduce__(self) -> tuple[Any, ...]:
        return (task_named, (self.name,))

    def __repr__(self) -> str:
        return f"<@task: {self.name} of {self.app.main or 'celeriac'}>"


_DEFAULT_ASYNC_RESULT = TaskBase.AsyncResult
_DEFAULT_SIGNATURE = TaskBase.signature


class Task(TaskBase[P, R, R]):
    """A named unit of work. Create one with ``@app.task``, or subclass it and define `run`.

    ``Task[[int, str], bool]`` is a task that takes an int and a str and returns a bool.
    """


if TYPE_CHECKING:

    class CoroutineTask(TaskBase[P, Coroutine[Any, Any, R], R]):
        """A task whose body is a coroutine function. Calling it returns a coroutine, whose value is the result."""

else:
    CoroutineTask = Task
    """Alias of `Task` at run time; only type checkers distinguish the two."""


def _call_arguments(name: str, args: Any, kwargs: Any) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return the arguments of a call of the task `name`, with None as empty. Raises TypeError for other containers."""
    if args is None:
        args = ()
    elif not isinstance(args, (tuple, list)):
        args = convert_or_raise("args", args, TypeError(f"args of {name} must be a list or tuple, not {args!r}"))
    if kwargs is None:
        kwargs = {}
    elif not isinstance(kwargs, (dict, Mapping)):  # `dict` first, because the other check is slow
        kwargs = convert_or_raise("kwargs", kwargs, TypeError(f"kwargs of {name} must be a mapping, not {kwargs!r}"))
    return args, kwargs

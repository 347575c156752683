"""The `Signature` class: a task call, possibly with partial arguments, that can be passed around and combined.

A signature holds an immutable expression. A method that changes the signature builds a new expression for
`set_expression`. `celeriac.canvas.sources` passes that change on to the workflows that contain the signature.
"""

# ruff: noqa: PYI019 - typing has Self from 3.11 only

# A signature creates chains and stamps itself, so these modules import each other, lazily or for types only.

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Protocol, TypeVar, cast, overload

from msgspec.structs import replace

from celeriac._client.blocking import count_internal_frames
from celeriac._client.protocols import AppLike, TaskLike
from celeriac._client.unawaited import logged_unless_awaited
from celeriac._core.model.calls.call_options import CallOptions
from celeriac._core.model.errors import NoEffectWarning
from celeriac._core.model.ids import new_id, with_checksum
from celeriac._core.model.workflows.canvas import (
    Chain,
    Chord,
    Expression,
    Group,
    Leaf,
    add_error_link,
    add_link,
    apply_partial,
    as_signatures,
    has_chord,
    parts_of,
    set_immutable,
)
from celeriac._core.rules.workflow.build import concatenate, keeps_own_id
from celeriac._core.rules.workflow.start import freeze
from celeriac._core.wire.signatures import KEYS
from celeriac._settings.addresses import broker_url
from celeriac._state import get_current_app
from celeriac.canvas.mapping import ExpressionMapping, as_expression, signature_if_task
from celeriac.canvas.results import build_result
from celeriac.canvas.sending import aapply_expression, apply_expression, send_expression
from celeriac.canvas.sources import add_source, sources_of
from celeriac.result import AsyncResult

if TYPE_CHECKING:
    from typing_extensions import Unpack

    from celeriac.app.base import Celeriac
    from celeriac.app.task import Task
    from celeriac.canvas.primitives import chain
    from celeriac.canvas.stamping import StampingVisitor
    from celeriac.utils.graph import Drawing

R_co = TypeVar("R_co", covariant=True)
R2 = TypeVar("R2")
S = TypeVar("S", bound="Signature[Any]")
C = TypeVar("C", bound="Signature[Any] | Mapping[str, Any]")


class TypedTask(TaskLike, Protocol[R_co]):
    """A task whose result has the type `R_co`."""

    def s(self, *args: Any, **kwargs: Any) -> Signature[R_co]:
        """Create a signature of the task."""
        ...


class Signature(ExpressionMapping, Generic[R_co]):
    """A task call that has not been sent yet: a task name, arguments and options.

    A signature is a dictionary with the keys ``task, args, kwargs, options, subtask_type, immutable``. It can be passed
    as a task argument, written as JSON, and read back with `signature`.

    Combining and cloning create new signatures. Methods such as `set`, `link` and `freeze` change this signature in
    place, and never one that it was created from. They also change a workflow that it was obtained from, as in
    ``workflow.tasks[0]``, and one that it was put in, unless Celery would have copied it there.

    Args:
        task: A task, a task name, or the dictionary form of a signature.
        args: Positional arguments for the task.
        kwargs: Keyword arguments for the task.
        options: Call options, as for `Task.apply_async`.
        type: The task object whose app is used if `app` is not given.
        subtask_type: The kind of signature, or None for a single task.
        immutable: Ignore the result of the previous task, and any arguments given later.
        app: The app that sends the signature. Defaults to the task's app, or else the current app.
        **more: More call options, which override `options`.
    """

    __slots__ = ("__dict__", "__weakref__", "_app")

    _class_of: ClassVar[dict[type[Any] | str, type[Signature[Any]]]] = {}
    """Signature classes by expression type, or by the name of the built-in task that they call."""
    _by_kind: ClassVar[dict[str, type[Signature[Any]]]] = {}
    """The classes added with `register_type`, by name."""

    def __init__(
        self,
        task: str | TaskLike | Mapping[str, Any],
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        type: TaskLike | None = None,  # noqa: A002 - Celery's public name
        subtask_type: str | None = None,
        immutable: bool = False,
        app: AppLike | None = None,
        **more: Any,
    ) -> None:
        if isinstance(task, Mapping):
            given: dict[str, Any] = dict(task)
            self._app = app if app is not None else getattr(task, "_app", None)
        else:
            source = type if type is not None else task
            name = task if isinstance(task, str) else task.name
            given = dict(zip(KEYS, (name, args, kwargs, options, subtask_type, immutable), strict=True))
            self._app = app if app is not None or isinstance(source, str) else source.app

        if more:
            before: Mapping[str, Any] = given.get("options") or {}
            given["options"] = {**before, **more}

        self.stored_expression = as_expression(given)
        if more or options:
            self._follow_callbacks(given.get("options") or {})

    def __init_subclass__(cls, expression: type[Any] | str | None = None, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if expression is not None:
            Signature._class_of[expression] = cls

    @classmethod
    def of(cls, expression: Expression, app: AppLike | None = None) -> Signature[Any]:
        """Return a signature for `expression`, of the class that matches the expression's kind."""
        kind = expression.task if isinstance(expression, Leaf) else type(expression)
        return Signature._class_of.get(kind, Signature).wrap_expression(expression, app)

    @staticmethod
    def register_type(name: str | None = None) -> Callable[[type[S]], type[S]]:
        """Return a decorator that registers a signature subclass: ``@Signature.register_type()``.

        Dictionaries whose ``subtask_type`` is the registered name are then read as that class. Inside a workflow, an
        instance behaves like the primitive that its class extends.

        Args:
            name: The ``subtask_type`` of the class. Defaults to the class name.
        """

        def register(cls: type[S]) -> type[S]:
            cls.kind = name or cls.__name__
            Signature._by_kind[cls.kind] = cls
            return cls

        return register

    @classmethod
    def from_dict(cls: type[S], d: Mapping[str, Any], app: AppLike | None = None) -> S:
        """Create a signature from its dictionary form.

        Args:
            d: The dictionary form.
            app: The app that sends the signature. Defaults to the current app.

        Returns:
            A signature of the class that is registered for the dictionary's ``subtask_type``.

        Raises:
            TypeError: The dictionary does not describe a signature.
        """
        kind = d.get("subtask_type")
        found = Signature._by_kind.get(kind) if isinstance(kind, str) else None
        if found is None:
            return cast("S", Signature.of(as_expression(d), app))
        return cast("S", found.wrap_expression(as_expression({**d, "subtask_type": found.base_kind()}), app))

    @classmethod
    def wrap_expression(cls, expression: Expression, app: AppLike | None) -> Signature[Any]:
        """Return an instance of exactly this class for `expression`, without calling `__init__`."""
        made: Signature[Any] = cls.__new__(cls)
        made.stored_expression = expression
        made._app = app
        return made

    @classmethod
    def base_kind(cls) -> str | None:
        """Return the ``subtask_type`` of the primitive that this class extends, or None for a single task."""
        expressions = {found: expression for expression, found in cls._class_of.items() if isinstance(expression, type)}
        expression = next((expressions[base] for base in cls.__mro__ if base in expressions), None)
        return None if expression is None else expression.__name__.lower()

    # attributes

    @property
    def app(self) -> Celeriac:
        """The app that sends the signature: the one it is bound to, or else the current app."""
        return cast("Celeriac", self._app) if self._app is not None else get_current_app()

    @property
    def type(self) -> Task[Any, Any]:
        """The task object. Raises NotRegistered if the task is not registered in this process."""
        return self.app.tasks[self.task]

    def parts(self) -> tuple[Signature[Any], ...]:
        """Return the component signatures, without callbacks. Changing one in place changes this signature."""
        if not self.linked_parts:
            linked_parts = tuple(Signature.of(expression, self._app) for expression in parts_of(self.expression))
            for part_index, part in enumerate(linked_parts):
                part.container = self
                part.part_index = part_index
            self.linked_parts = linked_parts
        return cast("tuple[Signature[Any], ...]", self.linked_parts)

    def _held_signatures(self, name: str) -> Sequence[Signature[Any]]:
        if name == "tasks":
            return self.parts()
        expression = self.expression
        if isinstance(expression, Leaf):
            callbacks = expression.links if name == "link" else expression.errlinks
        else:
            callbacks = tuple(map(as_expression, self.__json__()["options"].get(name, ())))
        return [self._callback(name, callback) for callback in callbacks]

    def _callback(self, option: str, expression: Expression) -> Signature[Any]:
        """Return a signature for the callback `expression` in `option`, such that changing it changes this signature.

        That is the source from which the callback came. If there is none, a new signature becomes its source.
        """
        for source in self.linked_sources:
            if source.callback_option == option and source.expression == expression:
                return cast("Signature[Any]", source.signature)
        callback = Signature.of(expression, self._app)
        add_source(self, callback, callback_option=option)
        return callback

    # calling

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the task directly in this process, as a plain function, and return its value."""
        expression = apply_partial(self._leaf(), args, kwargs)
        assert isinstance(expression, Leaf)
        return self.type(*expression.args, **expression.kwargs)

    def delay(self, *args: Any, **kwargs: Any) -> AsyncResult[R_co]:
        """Send the signature. This is a shortcut for ``apply_async(args, kwargs)``.

        Args:
            *args: Positional arguments to put before the stored ones.
            **kwargs: Keyword arguments that override the stored ones.

        Returns:
            The result of the task or workflow.
        """
        return self.apply_async(args, kwargs)

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Unpack[CallOptions],
    ) -> AsyncResult[R_co]:
        """Send the signature.

        Raises the same errors as `Task.apply_async`, in which case nothing was sent.

        Args:
            args: Positional arguments to put before the stored ones. Ignored if the signature is immutable.
            kwargs: Keyword arguments that override the stored ones. Ignored if the signature is immutable.
            route_name: Ignored; accepted for compatibility with Celery.
            **options: Call options that override the stored ones. See `Task.apply_async`.

        Returns:
            The result of the task or workflow, or None for an empty chain.
        """
        return cast("AsyncResult[R_co]", send_expression(self.expression, self.app, args or (), kwargs or {}, options))

    @logged_unless_awaited
    async def adelay(self, *args: Any, **kwargs: Any) -> AsyncResult[R_co]:
        """Send the signature like `delay`, without blocking the event loop."""
        return await self.aapply_async(args, kwargs)

    @logged_unless_awaited
    async def aapply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Unpack[CallOptions]
    ) -> AsyncResult[R_co]:
        """Send the signature like `apply_async`, without blocking the event loop."""
        return cast(
            "AsyncResult[R_co]", await aapply_expression(self.expression, self.app, args or (), kwargs or {}, options)
        )

    def apply(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[R_co]:
        """Run the signature in this process as a worker would, including its callbacks and later steps.

        Args:
            args: Positional arguments to put before the stored ones.
            kwargs: Keyword arguments that override the stored ones.
            **options: Call options, and `throw`, which raises the first exception of a task (default: the
                `task_eager_propagates` setting).

        Returns:
            The finished result.

        Raises:
            NotRegistered: A task is not registered in this process.
        """
        return cast("AsyncResult[R_co]", apply_expression(self.expression, self.app, args or (), kwargs or {}, options))

    def __invert__(self) -> R_co:
        """Send the signature, wait for it, and return its value: ``~signature``."""
        return self.apply_async().get()

    # copying and combining

    def clone(self: S, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any) -> S:
        """Return a copy with additional arguments and options.

        Args:
            args: Positional arguments to put before the stored ones.
            kwargs: Keyword arguments that override the stored ones.
            **options: Call options that override the stored ones. `link` and `link_error` add callbacks.
        """
        return self._copy_with_expression(
            _with_options(apply_partial(self.expression, tuple(args or ()), kwargs), options)
        )

    partial = clone

    def replace(
        self: S,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> S:
        """Return a copy with its arguments or options replaced.

        Args:
            args: The new positional arguments, or None to keep the stored ones.
            kwargs: The new keyword arguments, or None to keep the stored ones.
            options: The new call options, or None to keep the stored ones.
        """
        given = self.__json__()
        given.update({k: v for k, v in (("args", args), ("kwargs", kwargs), ("options", options)) if v is not None})
        return self._copy_with_expression(as_expression(given))

    @overload  # type: ignore[override]
    def __or__(self, other: Signature[R2]) -> chain[R2]: ...
    @overload
    def __or__(self, other: TypedTask[R2]) -> chain[R2]: ...
    @overload
    def __or__(self, other: Mapping[str, Any]) -> chain[Any]: ...
    def __or__(self, other: Any) -> Any:
        """Return a chain that passes this signature's result to `other`. After a group, `other` is a chord's body."""
        other = signature_if_task(other)
        if not isinstance(other, Mapping):
            return NotImplemented
        expressions = (self.expression, as_expression(other))
        workflow = Signature.of(concatenate(*expressions), find_app((self, other)))
        workflow.linked_sources = sources_of((self, other), expressions, _copied_operands(*expressions))
        return workflow

    def __ior__(self, other: Any) -> Any:  # type: ignore[misc]
        """Treat ``a |= b`` as ``a = a | b``, leaving the original signature unchanged."""
        return self.__or__(other)

    def __ror__(self, other: Any) -> Any:
        return NotImplemented

    # changing in place

    def set(self: S, immutable: bool | None = None, **options: Unpack[CallOptions]) -> S:
        """Set call options in place.

        Args:
            immutable: Whether the signature is immutable, or None to leave that unchanged.
            **options: Call options, as for `Task.apply_async`. On a single task, `link` and `link_error` replace the
                existing callbacks.

        Returns:
            This signature.
        """
        expression = self.expression if immutable is None else set_immutable(self.expression, immutable)
        self.set_expression(_with_options(expression, options, replace_links=True))
        self._follow_callbacks(options)
        return self

    def set_immutable(self, immutable: bool) -> None:
        """Set whether the signature ignores the result of the previous task and any arguments given later."""
        self.set_expression(set_immutable(self.expression, immutable))

    def link(self, callback: C) -> C:
        """Add a callback that runs after success, with the result as its first argument.

        A chain runs the callback after its last task, and a chord after its body. A group runs it after its first
        member, without passing the result.

        Args:
            callback: The signature to run.

        Returns:
            The callback. Use the original signature, not this value, to send the task.
        """
        self.set_expression(add_link(self.expression, as_expression(callback)))
        self._follow_callbacks({"link": callback})
        return callback

    def link_error(self, errback: C) -> C:
        """Add a callback that runs after a failure.

        In a chain or group, it runs when any task fails. In a chord, it runs when the body fails, which includes the
        failure of a header task. With the `task_allow_error_cb_on_chord_header` setting, it also runs for the failed
        header task itself.

        Args:
            errback: The signature to run.

        Returns:
            The error callback. Use `on_error` to get this signature back instead.
        """
        self.on_error(errback)
        return errback

    def on_error(self: S, errback: Mapping[str, Any]) -> S:
        """Add an error callback like `link_error`, but return this signature so that calls can be chained."""
        on_headers = has_chord(self.expression) and bool(self.app.conf["task_allow_error_cb_on_chord_header"])
        self.set_expression(add_error_link(self.expression, as_expression(errback), on_headers=on_headers))
        self._follow_callbacks({"link_error": errback})
        return self

    def stamp(self: S, visitor: StampingVisitor | None = None, append_stamps: bool = False, **headers: Any) -> S:
        """Add stamps to all messages of this signature and its callbacks. Tasks can be revoked by their stamps.

        Args:
            visitor: Chooses additional stamps for each part of a workflow.
            append_stamps: Collect repeated values of a stamp in a list, instead of keeping the last one.
            **headers: The stamps, as names and values.

        Returns:
            This signature.
        """
        from celeriac.canvas.stamping import stamp_expression

        self.set_expression(
            stamp_expression(self.expression, partial(Signature.of, app=self._app), visitor, append_stamps, headers)
        )
        return self

    def flatten_links(self) -> list[Signature[Any]]:
        """Return this signature and all its success callbacks, recursively."""
        found: list[Signature[Any]] = [self]
        for callback in self._held_signatures("link"):
            found.extend(callback.flatten_links())
        return found

    def freeze(
        self,
        _id: str | None = None,
        group_id: str | None = None,
        chord: Mapping[str, Any] | None = None,
        root_id: str | None = None,
        parent_id: str | None = None,
        group_index: int | None = None,
    ) -> AsyncResult[R_co]:
        """Assign the ids that the signature and all its parts will be sent with.

        Args:
            _id: The id to use. By default a new one is generated.
            group_id: The id of the group that the task belongs to.
            chord: The body of the chord whose header the task belongs to.
            root_id: The id of the first task of the workflow.
            parent_id: The id of the parent task.
            group_index: The position of the task in its group.

        Returns:
            The result that the signature will have once it is sent.
        """
        position = {
            "group_id": group_id,
            "chord": chord,
            "root_id": root_id,
            "parent_id": parent_id,
            "group_index": group_index,
        }

        expression = apply_partial(
            self.expression, options={name: value for name, value in position.items() if value is not None}
        )
        # A single call is sent with its id as an option, and the checksum spares it the lookups of a chosen id.
        next_id = (lambda: with_checksum(new_id())) if isinstance(expression, Leaf) else new_id
        self.set_expression(freeze(expression, next_id, None if keeps_own_id(expression) else _id))

        if isinstance(expression, Group):
            self.linked_sources = ()  # as in Celery, a frozen group has copies of its members
        return cast("AsyncResult[R_co]", build_result(self.expression, self.app))

    @property
    def graph(self) -> Drawing:
        """A drawing of the tasks and their dependencies: ``print(workflow.graph.mermaid())``."""
        from celeriac.canvas.graph import draw_workflow

        return draw_workflow(self.expression)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Signature):
            return bool(self.expression == other.expression)
        return self.__json__() == other if isinstance(other, Mapping) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = None  # type: ignore[assignment]

    def __copy__(self: S) -> S:
        return self._copy_with_expression(self.expression)

    def __deepcopy__(self: S, memo: dict[int, Any]) -> S:
        return self._copy_with_expression(deepcopy(self.expression, memo))

    def __reduce__(self) -> tuple[Any, ...]:
        return (_unpickled, (self.__json__(),))

    def __repr__(self) -> str:
        leaf = self._leaf()
        arguments = [repr(arg) for arg in leaf.args]
        arguments += (f"{name}={value!r}" for name, value in leaf.kwargs.items())
        return f"{leaf.task}({', '.join(arguments)})"

    def _leaf(self) -> Leaf:
        assert isinstance(self.expression, Leaf)
        return self.expression

    def _copy_with_expression(self: S, expression: Expression) -> S:
        return cast(
            "S", self.wrap_expression(expression, self._app) if self.kind else Signature.of(expression, self._app)
        )


def _copied_operands(left: Expression, right: Expression) -> tuple[int, ...]:
    """Return the indexes of the operands that Celery copies in ``left | right``.

    Index 0 is `left` and 1 is `right`. Later changes of a copied operand do not reach the workflow; see `sources_of`.
    """
    if isinstance(left, Group):
        return (0,)
    shares_left = isinstance(left, Leaf) or (isinstance(left, Chord) and isinstance(right, (Chain, Group)))
    copied = () if shares_left else (0,)
    return (*copied, 1) if isinstance(right, Chain) else copied


def _with_options(expression: Expression, options: Mapping[str, Any], *, replace_links: bool = False) -> Expression:
    """Return the expression with `options` applied.

    Callbacks are added; with `replace_links` they replace a task's own.
    """
    if not options:
        return expression

    own = dict(options)
    callbacks = own.pop("link", None)
    errbacks = own.pop("link_error", None)
    expression = apply_partial(expression, options=own)

    if replace_links and isinstance(expression, Leaf):
        expression = replace(
            expression,
            links=expression.links if callbacks is None else (),
            errlinks=expression.errlinks if errbacks is None else (),
        )

    for callback in as_signatures(callbacks):
        expression = add_link(expression, as_expression(callback))
    for errback in as_signatures(errbacks):
        expression = add_error_link(expression, as_expression(errback))
    return expression


def _unpickled(mapping: Mapping[str, Any]) -> Signature[Any]:
    return Signature.from_dict(mapping)


def find_app(parts: Iterable[Any]) -> AppLike | None:
    """Return the app of the first part that is bound to one, or None.

    That app sends the whole workflow. A part of another app therefore causes a warning, unless it names its queues and
    both apps have the same broker.
    """
    found: AppLike | None = None
    for part in parts:
        app: AppLike | None = getattr(part, "_app", None)
        if found is None:
            found = app
            continue
        if app is None or app == found:  # either may be a proxy
            continue

        if not _names_queues(part.expression) or broker_url(app.conf) != broker_url(found.conf):
            warnings.warn(
                f"{part.task} belongs to another app than the first task of its workflow, so its own app's broker and "
                "routes have no effect; use one broker, and name the queue with .set(queue=...)",
                NoEffectWarning,
                stacklevel=count_internal_frames() + 1,
            )
    return found


def _names_queues(expression: Expression) -> bool:
    return "queue" in expression.options or (
        not isinstance(expression, Leaf) and all(map(_names_queues, parts_of(expression)))
    )

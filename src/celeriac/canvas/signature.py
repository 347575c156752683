"""The `Signature` class: a task call, possibly with partial arguments, that can be passed around and combined."""

# ruff: noqa: PYI019 - typing has Self from 3.11 only
# ruff: noqa: SLF001 - a signature calls the private methods of the signatures that it holds

# A signature creates chains and stamps itself, so these modules import each other, lazily or for types only.

from __future__ import annotations

import builtins
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy, deepcopy
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Protocol, TypeVar, cast, overload

from celeriac._client.blocking import count_internal_frames
from celeriac._client.protocols import AppLike, TaskLike
from celeriac._client.unawaited import logged_unless_awaited
from celeriac._core.model.call_options import CallOptions
from celeriac._core.model.canvas import (
    E_NESTED,
    Chain,
    Chord,
    Group,
    Leaf,
    Node,
    apply_partial,
    as_signatures,
    merge_node_options,
    parts_of,
)
from celeriac._core.model.errors import EncodeError, NoEffectWarning
from celeriac._core.model.ids import new_id
from celeriac._core.model.tolerance import follows_celery
from celeriac._core.rules.workflow.build import keeps_own_id
from celeriac._core.rules.workflow.start import freeze
from celeriac._core.wire.signatures import KEYS, plain, plain_list
from celeriac._settings.adapters import broker_url
from celeriac._state import get_current_app
from celeriac.canvas.mapping import CALLBACK_OPTIONS, SignatureDict, as_node, signature_if_task
from celeriac.canvas.results import build_result
from celeriac.canvas.sending import aapply_node, apply_node, send_node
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

# Each step of a chain is created and copied with these, so they are looked up only once.
_new_dict: Callable[[type[Any]], Any] = dict.__new__
_fill_dict: Callable[[Any, dict[str, Any]], None] = dict.update

_NODE_TYPES: dict[str, type[Node]] = {"chain": Chain, "group": Group, "chord": Chord}


class TypedTask(TaskLike, Protocol[R_co]):
    """A task whose result has the type `R_co`."""

    def s(self, *args: Any, **kwargs: Any) -> Signature[R_co]:
        """Create a signature of the task."""
        ...


class Signature(SignatureDict, Generic[R_co]):
    """A task call that has not been sent yet: a task name, arguments and options.

    A signature is a dictionary with the keys ``task, args, kwargs, options, subtask_type, immutable``. It can be passed
    as a task argument, written as JSON, and read back with `signature`.

    A signature holds its callbacks, and a workflow its tasks, as signatures in ordinary lists. They are read at each
    send, so a change to any of them applies until then. Methods such as `set`, `link` and `freeze` work in place, also
    on the signatures that a workflow holds. Combining and cloning create new signatures.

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
    """Signature classes by node type, or by the name of the built-in task that they call."""
    _by_kind: ClassVar[dict[str, type[Signature[Any]]]] = {}
    """The classes added with `register_type`, by name."""
    _copy_class: ClassVar[type[Signature[Any]] | None] = None
    """The nearest primitive or registered class, which copies have. None stands for `Signature`."""
    _primitive: ClassVar[str] = ""
    """``chain``, ``group`` or ``chord``, or an empty string for a single task."""
    _list_class: ClassVar[type[list[Any]]] = list
    """The class of a workflow's `tasks` where Celery has a tuple. The compatibility package replaces it."""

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
        self._load(given)
        if self["subtask_type"] and self.__class__ is Signature:
            # The dictionary of a workflow needs the methods of that workflow's class.
            workflow: Signature[Any] = Signature.from_dict(given, self._app)
            self.__class__ = workflow.__class__
            self.update(workflow)

    def _load(self, given: Mapping[str, Any]) -> None:
        """Take the contents of a dictionary form. Raises TypeError if it is invalid."""
        kwargs = given.get("kwargs")
        args = given.get("args")
        if args is None:
            args = ()
        elif isinstance(args, list) or (follows_celery() and isinstance(args, Iterable)):
            args = tuple(args)
        as_node({**given, "args": args, "subtask_type": None if self.kind else given.get("subtask_type")})
        self.update(
            task=given.get("task"),
            args=args,
            kwargs={} if kwargs is None else kwargs,
            options=dict(given.get("options") or {}),
            subtask_type=self.kind or given.get("subtask_type"),
            immutable=bool(given.get("immutable")),
        )

    def __init_subclass__(cls, node: type[Any] | str | None = None, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if node is not None:
            Signature._class_of[node] = cls
            cls._copy_class = cls

    @classmethod
    def of(cls, node: Node, app: AppLike | None = None) -> Signature[Any]:
        """Return a signature for `node`, of the class that matches the node's kind."""
        kind = node.task if isinstance(node, Leaf) else type(node)
        made = Signature._class_of.get(kind, Signature)._blank(app)
        try:
            made._load_node(node)
        except RecursionError:
            raise EncodeError(E_NESTED) from None
        return made

    @staticmethod
    def of_call(
        task: str, args: tuple[Any, ...], kwargs: dict[str, Any], app: AppLike | None, immutable: bool = False
    ) -> Signature[Any]:
        """Return the signature of a single task, without the checks of the constructor."""
        made: Signature[Any] = _new_dict(Signature)
        made._app = app
        fields = {
            "task": task,
            "args": args,
            "kwargs": kwargs,
            "options": {},
            "subtask_type": None,
            "immutable": immutable,
        }
        _fill_dict(made, fields)
        return made

    @classmethod
    def _blank(cls: type[S], app: AppLike | None) -> S:
        """Return an instance without keys. Subclasses have constructors with other parameters."""
        made = dict.__new__(cls)
        made._app = app
        return made

    def _load_node(self, node: Node) -> None:
        """Take the contents of a node of this class's kind."""
        assert isinstance(node, Leaf)
        options = options_of_node(node)
        if node.links:
            options["link"] = [Signature.of(link, self._app) for link in node.links]
        if node.errlinks:
            options["link_error"] = [Signature.of(link, self._app) for link in node.errlinks]
        values = (node.task, node.args, {**node.kwargs}, options, self.kind or None, node.immutable)
        self.update(zip(KEYS, values, strict=True))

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
            cls._copy_class = cls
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
        kind = str(d.get("subtask_type"))
        if kind == "chunks":
            return cast("S", Signature.of(as_node(d), app))
        found = Signature._by_kind.get(kind) or Signature._class_of.get(_NODE_TYPES.get(kind, str(d.get("task"))))
        made = (found or Signature)._blank(app)
        try:
            given = {**d, "options": _copy_option(d.get("options")), "kwargs": copy(d.get("kwargs"))}
            made._load(given)
        except RecursionError:
            raise TypeError("not a signature: it contains itself or is nested too deeply") from None
        return cast("S", made)

    # attributes

    @property
    def app(self) -> Celeriac:
        """The app that sends the signature: the one it is bound to, or else the current app."""
        return cast("Celeriac", self._app) if self._app is not None else get_current_app()

    @property
    def type(self) -> Task[Any, Any]:
        """The task object. Raises NotRegistered if the task is not registered in this process."""
        return self.app.tasks[self.task]

    def parts(self) -> Sequence[Signature[Any]]:
        """Return the signatures that a workflow holds, without callbacks."""
        return ()

    def callbacks(self, option: str) -> Sequence[Signature[Any]]:
        """Return the signatures in the option ``link`` or ``link_error``, in which they replace plain dictionaries."""
        held = self.options.get(option)
        found = [as_signature(callback, self._app) for callback in as_signatures(held)]
        if isinstance(held, list):
            held[:] = found
        elif held is not None:
            self.options[option] = found
        return found

    def _is_empty(self) -> bool:
        return False

    # calling

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the task directly in this process, as a plain function, and return its value."""
        node = apply_partial(self.node, args, kwargs)
        assert isinstance(node, Leaf)
        return self.type(*node.args, **node.kwargs)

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
        return cast("AsyncResult[R_co]", send_node(self.node, self.app, args or (), kwargs or {}, options))

    @logged_unless_awaited
    async def adelay(self, *args: Any, **kwargs: Any) -> AsyncResult[R_co]:
        """Send the signature like `delay`, without blocking the event loop."""
        return await self.aapply_async(args, kwargs)

    @logged_unless_awaited
    async def aapply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Unpack[CallOptions]
    ) -> AsyncResult[R_co]:
        """Send the signature like `apply_async`, without blocking the event loop."""
        return cast("AsyncResult[R_co]", await aapply_node(self.node, self.app, args or (), kwargs or {}, options))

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
        return cast("AsyncResult[R_co]", apply_node(self.node, self.app, args or (), kwargs or {}, options))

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
        made = self._copy(shares_members=follows_celery() and not (args or kwargs))
        if follows_celery():  # its signatures may have further keys, which a clone does not get
            for key in made.keys() - KEYS:
                del made[key]
        if args or kwargs:
            made._add_arguments(args or (), kwargs or {})
        for name in CALLBACK_OPTIONS:
            for callback in as_signatures(options.pop(name, None)):
                made._add_callback(name, callback)
        made._merge_options(options)
        return made

    def _copy(self: S, shares_members: bool = False) -> S:
        """Return a copy of all that the signature holds. With `shares_members`, groups keep theirs, as in Celery."""
        made: S = _new_dict(self._copy_class or Signature)
        made._app = self._app
        fields = {**self}
        fields["kwargs"] = {**(fields["kwargs"] or {})}
        try:
            fields["options"] = _copy_option(fields["options"]) if fields["options"] else {}
        except RecursionError:
            raise EncodeError(E_NESTED) from None
        _fill_dict(made, fields)
        return made

    def _add_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if not self["immutable"]:
            self.update(args=(*args, *self["args"]), kwargs={**self["kwargs"], **kwargs})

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
        made = self.clone()
        given = {"args": args, "kwargs": kwargs, "options": options}
        made._load({**made, **{key: value for key, value in given.items() if value is not None}})
        return made

    @overload  # type: ignore[override]
    def __or__(self, other: Signature[R2]) -> chain[R2]: ...
    @overload
    def __or__(self, other: TypedTask[R2]) -> chain[R2]: ...
    @overload
    def __or__(self, other: Mapping[str, Any]) -> chain[Any]: ...
    def __or__(self, other: Any) -> Any:
        """Return a chain that passes this signature's result to `other`. After a group, `other` is a chord's body."""
        if type(other) is Signature and other._app is self._app:
            return self._followed_by(other, self._app)
        other = signature_if_task(other)
        if not isinstance(other, Mapping):
            return NotImplemented
        return self._followed_by(as_signature(other, self._app), find_app((self, other)))

    def _followed_by(self, other: Signature[Any], app: AppLike | None) -> Signature[Any]:
        steps = self._as_steps()
        for step in other._as_steps():
            append_step(steps, step, app)
        made: chain[Any] = _new_dict(Signature._class_of[Chain])
        made._app = app
        made._hold({"tasks": self._list_class(steps)}, {})
        return made

    def _as_steps(self) -> list[Signature[Any]]:
        """Return the steps that the signature contributes to a longer chain."""
        return [self]

    def _is_header(self) -> bool:
        """Return whether a step that follows this one is the body of a chord."""
        return False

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
            **options: Call options, as for `Task.apply_async`. `link` and `link_error` replace the callbacks in
                this signature's own options.

        Returns:
            This signature.
        """
        if immutable is not None:
            self.set_immutable(immutable)
        self._merge_options(options)
        return self

    def _merge_options(self, later: Mapping[str, Any]) -> None:
        if later:
            options = self.options
            merged = merge_node_options(options, later)
            options.clear()
            options.update(merged)

    def set_immutable(self, immutable: bool) -> None:
        """Set whether the signature ignores the result of the previous task and any arguments given later."""
        self["immutable"] = immutable

    def link(self, callback: C) -> C:
        """Add a callback that runs after success, with the result as its first argument.

        A chain runs the callback after its last task, and a chord after its body. A group runs it after its first
        member, without passing the result.

        Args:
            callback: The signature to run.

        Returns:
            The callback. Use the original signature, not this value, to send the task.
        """
        self._add_callback("link", callback)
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
        self._add_callback("link_error", errback)
        return self

    def _add_callback(self, option: str, callback: Mapping[str, Any]) -> None:
        added = as_signature(callback, self._app)
        held = self.options.get(option)
        if not isinstance(held, list):
            held = self.options[option] = [*as_signatures(held)]
        if added not in held:
            held.append(added)

    def stamp(self: S, visitor: StampingVisitor | None = None, append_stamps: bool = False, **headers: Any) -> S:
        """Add stamps to all messages of this signature and its callbacks. Tasks can be revoked by their stamps.

        Args:
            visitor: Chooses additional stamps for each part of a workflow.
            append_stamps: Collect repeated values of a stamp in a list, instead of keeping the last one.
            **headers: The stamps, as names and values.

        Returns:
            This signature.
        """
        from celeriac.canvas.stamping import Stamper

        self._copy_repeated(set())
        Stamper(visitor, append_stamps).stamp(self, headers)
        return self

    def flatten_links(self) -> list[Signature[Any]]:
        """Return this signature and all its success callbacks, recursively."""
        found: list[Signature[Any]] = [self]
        for link in self.callbacks("link"):
            found.extend(link.flatten_links())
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

        Later changes still apply, and keep the ids. A group or a chord's header first replaces its members by copies.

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
        task_id = None if keeps_own_id(self.node) else _id
        self._merge_options({name: value for name, value in position.items() if value is not None})
        self._copy_repeated({id(callback) for callback in _within_callbacks(self)})
        self._assign_ids(task_id)
        return cast("AsyncResult[R_co]", build_result(freeze(self.node, new_id), self.app))

    def _copy_repeated(self, seen: builtins.set[int]) -> None:
        """Replace each part whose `id()` has been seen by a copy, so that every use can get values of its own."""

    def _assign_ids(self, task_id: str | None) -> None:
        """Give an id to every task and group that has none. `task_id` replaces that of the signature's result."""
        self.options["task_id"] = task_id or self.options.get("task_id") or new_id()

    @property
    def graph(self) -> Drawing:
        """A drawing of the tasks and their dependencies: ``print(workflow.graph.mermaid())``."""
        from celeriac.canvas.graph import draw_workflow

        return draw_workflow(self.node)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Signature):
            return bool(self.node == other.node)
        if not isinstance(other, Mapping):
            return NotImplemented
        return other in ({**self}, self.__json__())

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = None  # type: ignore[assignment]

    def __copy__(self: S) -> S:
        return self._copy()

    def __deepcopy__(self: S, memo: dict[int, Any]) -> S:
        made = self._copy()
        made.update(deepcopy({**made}, memo))
        return made

    def __reduce__(self) -> tuple[Any, ...]:
        return (_unpickled, (self.__json__(),))

    def __repr__(self) -> str:
        arguments = [repr(arg) for arg in self.args]
        arguments += (f"{name}={value!r}" for name, value in self.kwargs.items())
        return f"{self.task}({', '.join(arguments)})"


def as_signature(part: Any, app: AppLike | None) -> Signature[Any]:
    """Return a signature itself, or a new one for a task or a dictionary form. Raises TypeError for anything else."""
    if issubclass(type(part), Signature):  # `isinstance` would accept a mock
        return part  # type: ignore[no-any-return]
    part = signature_if_task(part)
    if issubclass(type(part), Mapping):
        return Signature.from_dict(part, getattr(part, "_app", app))._copy()
    return Signature.of(as_node(part), app)


def append_step(steps: list[Signature[Any]], step: Signature[Any], app: AppLike | None) -> None:
    """Add a step to those of a new chain. After a group, it becomes the body of a chord."""
    if steps and steps[-1]._is_header():
        steps[-1] = steps[-1]._followed_by(step, app)
    else:
        steps.append(step)


def options_of_node(node: Node) -> dict[str, Any]:
    """Return a copy of a node's options, with dictionaries in place of the nodes among them."""
    options = {**node.options}
    if options.get("chain") is not None:
        options["chain"] = plain_list(options["chain"])
    if options.get("chord") is not None:
        options["chord"] = plain(options["chord"])
    return options


def _copy_option(value: Any) -> Any:
    """Copy signatures, lists and dictionaries at any depth. Other values, such as a connection, are shared."""
    if type(value) is dict:
        return {name: _copy_option(item) for name, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(_copy_option, value))
    return value._copy() if issubclass(type(value), Signature) else value


def _within_callbacks(signature: Signature[Any], is_callback: bool = False) -> Iterator[Signature[Any]]:
    """Yield the callbacks of a signature and of its parts, and all signatures that those hold."""
    if is_callback:
        yield signature
    for part in signature.parts():
        yield from _within_callbacks(part, is_callback)
    for option in CALLBACK_OPTIONS:
        for callback in as_signatures(signature.options.get(option)):
            if isinstance(callback, Signature):
                yield from _within_callbacks(callback, is_callback=True)


def _unpickled(mapping: Mapping[str, Any]) -> Signature[Any]:
    return Signature.from_dict(mapping)


def find_app(parts: Iterable[Any]) -> AppLike | None:
    """Return the app of the first part that is bound to one, or None. Warn of parts that lose their own app's routing."""
    found: AppLike | None = None
    for part in parts:
        app: AppLike | None = getattr(part, "_app", None)
        if found is None:
            found = app
            continue
        if app is None or app == found:  # either may be a proxy
            continue
        if not _names_queues(part.node) or broker_url(app.conf) != broker_url(found.conf):
            warnings.warn(
                f"{part.task} belongs to another app than the first task of its workflow, so its own app's broker and "
                "routes have no effect; use one broker, and name the queue with .set(queue=...)",
                NoEffectWarning,
                stacklevel=count_internal_frames() + 1,
            )
    return found


def _names_queues(node: Node) -> bool:
    return "queue" in node.options or (not isinstance(node, Leaf) and all(map(_names_queues, parts_of(node))))

"""`Signature`: a call that is not sent yet, maybe with arguments missing, as a value to pass around and combine."""

# An app and its tasks know each other's types; at run time the imports go one way.
# pyright: reportImportCycles=false
# ruff: noqa: PYI019 - typing has Self from 3.11 only

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar, cast, overload

from msgspec.structs import replace

from celeriac.canvas.as_mapping import NodeMapping, as_node, signature_if_task
from celeriac.canvas.handles import result_of
from celeriac.canvas.sending import aapply_node, apply_node, send_node
from celeriac.core.workflow.build import concatenate
from celeriac.core.workflow.start import NewId, freeze, handle_of
from celeriac.current import get_current_app
from celeriac.model.canvas import (
    Leaf,
    Node,
    add_error_link,
    add_link,
    apply_partial,
    as_signatures,
    has_chord,
    parts_of,
    set_immutable,
)
from celeriac.model.ids import new_id
from celeriac.result import AsyncResult
from celeriac.wire.signatures import KEYS

if TYPE_CHECKING:
    from celeriac.app import Celeriac
    from celeriac.canvas.composed import chain
    from celeriac.canvas.stamping import StampingVisitor
    from celeriac.drawing import Drawing
    from celeriac.task import Task

R_co = TypeVar("R_co", covariant=True)
R2 = TypeVar("R2")
S = TypeVar("S", bound="Signature[Any]")
C = TypeVar("C", bound="Signature[Any] | Mapping[str, Any]")


class Signature(NodeMapping, Generic[R_co]):
    """A call to make later: a task's name, arguments and options.

    It is a dictionary with the keys ``task, args, kwargs, options, subtask_type, immutable``, which can be sent as an
    argument, written as JSON, and read back by `signature`. Combining and cloning make new ones. `set`, `link`, `freeze`
    and the like change this one in place, never one that it was made from or combined into; what was taken out of a
    workflow by name, as ``workflow.tasks[0]``, is a part of that and changes it.

    :param task: a task, its name, or a signature as a mapping
    :param immutable: True: an earlier result, or arguments given later, are ignored
    """

    __slots__ = ("__weakref__", "_app")

    _class_of: ClassVar[dict[type[Any] | str, type[Signature[Any]]]] = {}
    """Classes by the kind of node that they hold, or by the task that is called."""
    _by_kind: ClassVar[dict[str, type[Signature[Any]]]] = {}
    """Those that others have registered, by name."""

    def __init__(
        self,
        task: str | Task[Any, Any] | Mapping[str, Any],
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
        type: Any = None,  # noqa: A002 - Celery's public name
        subtask_type: str | None = None,
        immutable: bool = False,
        app: Celeriac | None = None,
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
        self.node = as_node(given)

    def __init_subclass__(cls, node: type[Any] | str | None = None, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if node is not None:
            Signature._class_of[node] = cls

    @classmethod
    def of(cls, node: Node, app: Celeriac | None = None) -> Signature[Any]:
        """The signature that says what `node` says, of the class for its kind."""
        kind = node.task if isinstance(node, Leaf) else type(node)
        return Signature._class_of.get(kind, Signature).holding(node, app)

    @staticmethod
    def register_type(name: str | None = None) -> Callable[[type[S]], type[S]]:
        """``@Signature.register_type()`` on a class that extends one of workflows: mappings whose ``subtask_type`` is its
        name are read as it. Within a workflow it is what it extends."""

        def register(cls: type[S]) -> type[S]:
            cls.kind = name or cls.__name__
            Signature._by_kind[cls.kind] = cls
            return cls

        return register

    @classmethod
    def from_dict(cls: type[S], d: Mapping[str, Any], app: Celeriac | None = None) -> S:
        """The signature that a mapping stands for, of the class that is registered for its type."""
        kind = d.get("subtask_type")
        found = Signature._by_kind.get(kind) if isinstance(kind, str) else None
        if found is None:
            return cast("S", Signature.of(as_node(d), app))
        return cast("S", found.holding(as_node({**d, "subtask_type": found.base_kind()}), app))

    @classmethod
    def holding(cls, node: Node, app: Celeriac | None) -> Signature[Any]:
        """One of this very class."""
        made: Signature[Any] = cls.__new__(cls)
        made.node = node
        made._app = app
        return made

    @classmethod
    def base_kind(cls) -> str | None:
        """The type on the wire of what a registered class extends."""
        nodes = {found: node for node, found in cls._class_of.items() if isinstance(node, type)}
        node = next((nodes[base] for base in cls.__mro__ if base in nodes), None)
        return None if node is None else node.__name__.lower()

    # what it says

    @property
    def app(self) -> Celeriac:
        """The app that sends it."""
        return self._app if self._app is not None else get_current_app()

    @property
    def type(self) -> Any:
        """The task. Raises NotRegistered if this process does not know it."""
        return self.app.tasks[self.task]

    def parts(self) -> tuple[Signature[Any], ...]:
        """What it is made of, callbacks apart. Changing one of these in place changes this one."""
        if not self.held:
            held = tuple(Signature.of(node, self._app) for node in parts_of(self.node))
            for at, part in enumerate(held):
                part.whole, part.at = self, at
            self.held = held
        return cast("tuple[Signature[Any], ...]", self.held)

    # calling

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Run the task here and now, as a plain function."""
        node = apply_partial(self._leaf(), args, kwargs)
        assert isinstance(node, Leaf)
        return self.type(*node.args, **node.kwargs)

    def delay(self, *args: Any, **kwargs: Any) -> AsyncResult[R_co]:
        """Send it, with `args` in front of its own arguments and `kwargs` over its own."""
        return self.apply_async(args, kwargs)

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Any,
    ) -> AsyncResult[R_co]:
        """Send it; `args`, `kwargs` and `options` are merged with its own, later ones win.

        Raises like `Task.apply_async`; nothing was sent then.
        """
        result: AsyncResult[R_co] = send_node(self.node, self.app, args or (), kwargs or {}, options)
        return result

    async def adelay(self, *args: Any, **kwargs: Any) -> AsyncResult[R_co]:
        """Like `delay`, without blocking the event loop."""
        return await self.aapply_async(args, kwargs)

    async def aapply_async(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[R_co]:
        """Like `apply_async`, without blocking the event loop."""
        result: AsyncResult[R_co] = await aapply_node(self.node, self.app, args or (), kwargs or {}, options)
        return result

    def apply(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[R_co]:
        """Run it in this process, as a worker would, with all that follows."""
        result: AsyncResult[R_co] = apply_node(self.node, self.app, args or (), kwargs or {}, options)
        return result

    def __invert__(self) -> R_co:
        """``~signature`` sends it and waits for its result."""
        return self.apply_async().get()

    # making others of it

    def clone(self: S, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any) -> S:
        """Another one, with these arguments in front, these keyword arguments and options over its own."""
        return self._like(_with_options(apply_partial(self.node, tuple(args or ()), kwargs), options))

    partial = clone

    def replace(
        self: S,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> S:
        """Another one, with other arguments or options in place of its own."""
        given = self.__json__()
        given.update({k: v for k, v in (("args", args), ("kwargs", kwargs), ("options", options)) if v is not None})
        return self._like(as_node(given))

    @overload  # type: ignore[override]
    def __or__(self, other: Signature[R2]) -> chain[R2]: ...
    @overload
    def __or__(self, other: Task[Any, R2]) -> chain[R2]: ...
    @overload
    def __or__(self, other: Mapping[str, Any]) -> chain[Any]: ...
    def __or__(self, other: Any) -> Any:
        """A chain: `other` after this, with the result of this; after a group a chord, whose body it is."""
        other = signature_if_task(other)
        if not isinstance(other, Mapping):
            return NotImplemented
        app = self._app if self._app is not None else getattr(other, "_app", None)
        return Signature.of(concatenate(self.node, as_node(other)), app)

    def __ior__(self, other: Any) -> Any:  # type: ignore[misc]
        """``a |= b`` is ``a = a | b``: what `a` was before stays as it is."""
        return self.__or__(other)

    def __ror__(self, other: Any) -> Any:
        return NotImplemented

    # changing it

    def set(self: S, immutable: bool | None = None, **options: Any) -> S:
        """Set options of this one; returns itself."""
        node = self.node if immutable is None else set_immutable(self.node, immutable)
        self.become(_with_options(node, options, anew=True))
        return self

    def set_immutable(self, immutable: bool) -> None:
        """Whether an earlier result, and arguments given later, are ignored."""
        self.become(set_immutable(self.node, immutable))

    def link(self, callback: C) -> C:
        """Let `callback` run after a success, with the result in front of its arguments; returns it.

        A chain runs it after its last task, a chord after its body, a group after its first member, without the result.
        """
        self.become(add_link(self.node, as_node(callback)))
        return callback

    def link_error(self, errback: C) -> C:
        """Let `errback` run after a failure; returns it. In a chain or group, after that of any task in it; in a chord, after
        that of its body, which fails if one of the header has, and with the setting
        `task_allow_error_cb_on_chord_header` also after that one."""
        self.on_error(errback)
        return errback

    def on_error(self: S, errback: Mapping[str, Any]) -> S:
        """Like `link_error`; returns this signature."""
        on_headers = has_chord(self.node) and bool(self.app.conf["task_allow_error_cb_on_chord_header"])
        self.become(add_error_link(self.node, as_node(errback), on_headers=on_headers))
        return self

    def stamp(self: S, visitor: StampingVisitor | None = None, append_stamps: bool = False, **headers: Any) -> S:
        """Put stamps, names with values, into all its messages and those of its callbacks; returns itself. A `visitor` says
        what each part gets. A later stamp of a name takes the place of an earlier one; with `append_stamps` both are kept,
        as a list. What is stamped can be revoked by it."""
        from celeriac.canvas.stamping import stamped

        self.become(stamped(self.node, partial(Signature.of, app=self._app), visitor, append_stamps, headers))
        return self

    def flatten_links(self) -> list[Signature[Any]]:
        """This one and all its success callbacks, and theirs."""
        found: list[Signature[Any]] = [self]
        for link in self.node.links if isinstance(self.node, Leaf) else ():
            found.extend(Signature.of(link, self._app).flatten_links())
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
        """Give it, and every part of it, the ids it will be sent with; returns its future result."""
        place = {
            "group_id": group_id,
            "chord": chord,
            "root_id": root_id,
            "parent_id": parent_id,
            "group_index": group_index,
        }
        make: NewId = new_id
        node = apply_partial(self.node, options={name: value for name, value in place.items() if value is not None})
        self.become(freeze(node, make, _id))
        return cast("AsyncResult[R_co]", result_of(handle_of(self.node), self.app))

    @property
    def graph(self) -> Drawing:
        """What will run, and what follows from what: ``print(workflow.graph.mermaid())``."""
        from celeriac.canvas.drawn import drawn

        return drawn(self.node)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, Signature):
            return bool(self.node == other.node)
        return self.__json__() == other if isinstance(other, Mapping) else NotImplemented

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = None  # type: ignore[assignment]

    def __copy__(self: S) -> S:
        return self._like(self.node)

    def __deepcopy__(self: S, memo: dict[int, Any]) -> S:
        return self._like(deepcopy(self.node, memo))

    def __reduce__(self) -> tuple[Any, ...]:
        return (_unpickled, (self.__json__(),))

    def __repr__(self) -> str:
        leaf = self._leaf()
        words = [repr(arg) for arg in leaf.args]
        words += (f"{name}={value!r}" for name, value in leaf.kwargs.items())
        return f"{leaf.task}({', '.join(words)})"

    def _leaf(self) -> Leaf:
        assert isinstance(self.node, Leaf)
        return self.node

    def _like(self: S, node: Node) -> S:
        return cast("S", self.holding(node, self._app) if self.kind else Signature.of(node, self._app))


def _with_options(node: Node, options: Mapping[str, Any], *, anew: bool = False) -> Node:
    """The node with options; callbacks among them are added, with `anew` they replace those of a task."""
    if not options:
        return node
    own = dict(options)
    callbacks, errbacks = own.pop("link", None), own.pop("link_error", None)
    node = apply_partial(node, options=own)
    if anew and isinstance(node, Leaf):
        node = replace(
            node,
            links=node.links if callbacks is None else (),
            errlinks=node.errlinks if errbacks is None else (),
        )
    for callback in as_signatures(callbacks):
        node = add_link(node, as_node(callback))
    for errback in as_signatures(errbacks):
        node = add_error_link(node, as_node(errback))
    return node


def _unpickled(mapping: Mapping[str, Any]) -> Signature[Any]:
    return Signature.from_dict(mapping)

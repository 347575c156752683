"""The `chain` and `group` primitives, which are composed of other signatures."""

# ruff: noqa: SLF001 - a signature calls the private methods of the signatures that it holds

# A signature creates chains and stamps itself, so these modules import each other, lazily or for types only.

from __future__ import annotations

import builtins
from collections.abc import Iterable, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from celeriac._client.protocols import AppLike, TaskLike
from celeriac._client.unawaited import logged_unless_awaited
from celeriac._core.model.call_options import CallOptions
from celeriac._core.model.canvas import (
    E_NESTED,
    Chain,
    Chord,
    Group,
    Node,
    add_error_link,
    apply_partial,
    has_chord,
    parts_of,
)
from celeriac._core.model.errors import EncodeError
from celeriac._core.rules.workflow.build import chain_of, flat_members, keeps_own_id
from celeriac.canvas.mapping import as_node, signature_if_task
from celeriac.canvas.sending import aapply_node, apply_node, send_node
from celeriac.canvas.signature import Signature, append_step, as_signature, find_app, options_of_node
from celeriac.result import AsyncResult, GroupResult

if TYPE_CHECKING:
    from typing_extensions import Unpack

R = TypeVar("R")
R2 = TypeVar("R2")
W = TypeVar("W", bound="Composite[Any]")

_PART_KEYS = ("tasks", "header", "body")


class Composite(Signature[R]):
    """Base class of the signatures that hold others in their ``kwargs``. Chains and groups do so under ``tasks``."""

    __slots__ = ()

    def _hold(self, parts: dict[str, Any], options: dict[str, Any], immutable: bool = False) -> None:
        fields = {
            "task": f"celery.{self._primitive}",
            "args": (),
            "kwargs": parts,
            "options": options,
            "subtask_type": self.kind or self._primitive,
            "immutable": immutable,
        }
        self.update(fields)

    def _copy(self: W, shares_members: bool = False) -> W:  # noqa: PYI019 - typing has Self from 3.11 only
        try:
            made = super()._copy()
            made["kwargs"].update(self._copy_parts(shares_members))
        except RecursionError:
            raise EncodeError(E_NESTED) from None
        return made

    def _copy_parts(self, shares_members: bool) -> dict[str, Any]:
        return {"tasks": [part._copy(shares_members) for part in self.parts()]}

    def _load(self, given: Mapping[str, Any]) -> None:
        kwargs = given.get("kwargs")
        if isinstance(kwargs, Mapping):  # only `as_signature` knows the registered classes
            kwargs = {name: self._load_parts(value) if name in _PART_KEYS else value for name, value in kwargs.items()}
        options = given.get("options")
        errbacks = None
        if isinstance(self, chain) and isinstance(options, dict):  # where they go depends on a setting
            options = {**options}
            errbacks = options.pop("link_error", None)
        node = as_node({**given, "kwargs": kwargs, "options": options, "subtask_type": self._primitive})
        self._load_node(node)
        if errbacks:
            self.options["link_error"] = errbacks

    def _load_parts(self, value: Any) -> Any:
        if isinstance(value, (list, tuple)):
            return [as_signature(part, self._app) for part in value]
        return as_signature(value, self._app) if isinstance(value, Mapping) else value

    def _load_node(self, node: Node) -> None:
        tasks = [Signature.of(part, self._app) for part in parts_of(node)]
        self._hold({"tasks": tasks}, options_of_node(node), node.immutable)

    @property
    def tasks(self) -> list[Signature[Any]]:
        """The steps of a chain, or the members of a group or header. Changing the list changes the workflow."""
        return self._list("tasks")

    @tasks.setter
    def tasks(self, tasks: Iterable[Signature[Any]]) -> None:
        self.kwargs["tasks"] = tasks

    def _list(self, key: str) -> list[Signature[Any]]:
        """Return the list under a key of ``kwargs``. Any other iterable there is replaced by a list."""
        kwargs = self["kwargs"]
        if not isinstance(kwargs[key], list):
            kwargs[key] = [as_signature(part, self._app) for part in collect_parts((kwargs[key],))]
        tasks: list[Signature[Any]] = kwargs[key]
        return tasks

    def parts(self) -> list[Signature[Any]]:
        """Return `tasks`, after replacing the plain dictionaries that were put there by signatures."""
        return make_signatures(self._list("tasks"), self._app)

    def _with_own_arguments(self, node: Node) -> Node:
        """Pass the arguments that were stored in the workflow itself on to its first tasks."""
        if not self.get("args") and len(self["kwargs"]) == 1:
            return node
        return apply_partial(node, self.args, {name: value for name, value in self.kwargs.items() if name != "tasks"})

    def _is_empty(self) -> bool:
        return all(part._is_empty() for part in self.parts())

    def _is_bare(self) -> bool:
        """Return whether a chain or group has nothing but its tasks, so that they can stand for it."""
        return not (self.get("options") or self.get("args") or self.get("immutable")) and len(self["kwargs"]) == 1

    def _require_tasks(self) -> None:
        if self._is_empty():
            raise ValueError(
                f"an empty {self._primitive} runs nothing, so a callback on it would never be called; add tasks first"
            )

    def _copy_repeated(self, seen: builtins.set[int]) -> None:
        parts = self.parts()
        parts[:] = [copy_if_repeated(part, seen) for part in parts]

    def _take_result_id(self, task_id: str | None) -> str | None:
        """Return the id for the last part of a chain or chord, and remove it from the workflow's own options."""
        own_id = self.options.pop("task_id", None)
        chosen = task_id or own_id
        return None if chosen and keeps_own_id(self.node) else chosen


class chain(Composite[R], node=Chain):  # noqa: N801 - Celery's public name
    """A sequence of tasks that run one after the other: ``chain(a, b, c)`` or ``a | b | c``.

    Each task receives the result of the previous one as its first argument, unless its signature is immutable. Nested
    chains are flattened. Each member of a group receives the result of the task before the group. The step after a
    group receives the list of its results once all members have finished, as in a `chord`.

    The result of a chain is the result of its last step; follow `parent` to reach the earlier ones. Options given when
    the chain is sent apply to the first task, except `task_id`, which sets the id of the last.

    Args:
        *tasks: The signatures in running order, or one iterable of them.
        **options: Call options, and `app`, the app that sends the chain.
    """

    __slots__ = ()

    _primitive = "chain"

    @overload
    def __init__(self: chain[R2], first: Signature[R2], /, **options: Any) -> None: ...
    @overload
    def __init__(self: chain[R2], first: Signature[Any], last: Signature[R2], /, **options: Any) -> None: ...
    @overload
    def __init__(
        self: chain[R2], first: Signature[Any], second: Signature[Any], last: Signature[R2], /, **options: Any
    ) -> None: ...
    @overload
    def __init__(
        self: chain[R2],
        first: Signature[Any],
        second: Signature[Any],
        third: Signature[Any],
        last: Signature[R2],
        /,
        **options: Any,
    ) -> None: ...
    @overload
    def __init__(self: chain[Any], *tasks: Any, **options: Any) -> None: ...
    def __init__(self: Any, *tasks: Any, **options: Any) -> None:  # type: ignore[misc] # covers every self type
        parts = collect_parts(tasks)
        is_joined = not options  # otherwise Celery's holds the signatures as they are
        self._app: AppLike | None = options.pop("app", None) or find_app(parts)
        steps = make_signatures(parts, self._app)
        self._hold({"tasks": _join_steps(steps, self._app) if is_joined else steps}, options)

    def _build_node(self, fields: dict[str, Any], options: dict[str, Any]) -> Node:
        tasks = self._list("tasks")
        if _are_single_tasks(tasks):
            steps = tuple([task.node for task in tasks])
        else:
            steps = chain_of(map(as_node, self.parts())).steps
        return self._with_own_arguments(Chain(steps, options, bool(fields["immutable"])))

    def _with_errback(self, node: Node, errback: Node) -> Node:
        on_headers = has_chord(node) and bool(self.app.conf["task_allow_error_cb_on_chord_header"])
        return add_error_link(node, errback, on_headers=on_headers)

    def _as_steps(self) -> list[Signature[Any]]:
        if not self._is_bare():
            return self._steps_with_options()
        steps = self._list("tasks")
        if _are_single_tasks(steps):
            return [step._copy() for step in steps]
        steps = self.parts()
        kept = [step for step in steps[:-1] if not step._is_empty()] + steps[-1:]
        return [inner for step in kept for inner in step._copy(shares_members=True)._as_steps()]

    def _steps_with_options(self) -> list[Signature[Any]]:
        """Return copies of the steps that have the chain's own options, arguments and callbacks."""
        copy = self._copy()
        copy.options.pop("link_error", None)
        steps = [Signature.of(step, self._app) for step in chain_of((copy.node,)).steps]
        for errback in self.callbacks("link_error"):  # as in Celery, these are not copied
            for step in steps:
                step._add_callback("link_error", errback)
        return steps + [last for last in copy.parts()[-1:] if last._is_empty()]  # its successor gets an empty list

    def _add_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        first = next((step for step in self.parts() if not step._is_empty()), None)
        if first is not None and not self.immutable:
            first._add_arguments(args, kwargs)

    def _add_callback(self, option: str, callback: Mapping[str, Any]) -> None:
        self._require_tasks()
        super()._add_callback(option, callback)

    def _assign_ids(self, task_id: str | None) -> None:
        task_id = self._take_result_id(task_id)
        steps = self.parts()
        if task_id and steps and steps[-1]._is_header():
            steps[-1:] = steps[-1]._as_steps()  # the result of a group of one is that of its member
        for step in reversed(steps):
            if not step._is_empty():
                step._assign_ids(task_id)
                task_id = None

    @property
    def id(self) -> str | None:
        """The id of the last step, or None if the chain has neither been frozen nor given an id."""
        steps = self.parts()
        return self.options.get("task_id") or (steps[-1].id if steps else None)

    def unchain_tasks(self) -> list[Signature[Any]]:
        """Return the steps as independent signatures."""
        return [Signature.of(step, self._app) for step in parts_of(self.node)]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Send the chain and return the result of its last step, or None if the chain is empty."""
        return self.apply_async(args, kwargs)

    def run(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[R]:
        """Send the chain. This is an alias of `apply_async`."""
        return self.apply_async(args, kwargs, **options)

    def __repr__(self) -> str:
        try:
            return " | ".join(map(repr, self.tasks)) if self.tasks else "chain()"
        except RecursionError:
            return "chain(...)"


class group(Composite[list[R]], node=Group):  # noqa: N801 - Celery's public name
    """A set of tasks that run in parallel: ``group(a, b)`` or ``group(add.s(i, i) for i in range(10))``.

    Arguments and options given when the group is sent apply to every member. Nested groups are flattened, so the result
    is a single `GroupResult` in member order.

    Args:
        *tasks: The member signatures, or one iterable of them.
        **options: Call options, and `app`, the app that sends the group.
    """

    __slots__ = ()

    _primitive = "group"

    @overload
    def __init__(self: group[R2], tasks: Iterable[Signature[R2]], /, **options: Any) -> None: ...
    @overload
    def __init__(self: group[R2], *tasks: Signature[R2], **options: Any) -> None: ...
    @overload
    def __init__(self: group[Any], *tasks: Mapping[str, Any] | TaskLike, **options: Any) -> None: ...
    @overload
    def __init__(self: group[Any], tasks: Iterable[Mapping[str, Any] | TaskLike], /, **options: Any) -> None: ...
    def __init__(self: Any, *tasks: Any, **options: Any) -> None:  # type: ignore[misc] # covers every self type
        parts = collect_parts(tasks)
        self._app: AppLike | None = options.pop("app", None) or find_app(parts)
        only = tasks[0] if len(tasks) == 1 else None
        members = make_signatures(parts, self._app)
        if isinstance(only, group) and only._is_bare():
            members = only.tasks
        elif isinstance(only, Signature):
            members = [members[0]._copy(shares_members=True)]
        self._hold({"tasks": members}, options)

    def _build_node(self, fields: dict[str, Any], options: dict[str, Any]) -> Node:
        return self._with_own_arguments(
            Group(tuple([part.node for part in self.parts()]), options, bool(fields["immutable"]))
        )

    def _copy_parts(self, shares_members: bool) -> dict[str, Any]:
        return {"tasks": self._list_class(member if shares_members else member._copy() for member in self.parts())}

    def _is_header(self) -> bool:
        return True

    def _followed_by(self, other: Signature[Any], app: AppLike | None) -> Signature[Any]:
        make_chord: Any = Signature._class_of[Chord]
        return cast("Signature[Any]", make_chord(self, other, app=app))

    def _as_steps(self) -> list[Signature[Any]]:
        try:
            members = self._flat_members()
        except RecursionError:
            raise EncodeError(E_NESTED) from None
        if len(members) != 1:
            return [self]
        return members[0]._as_steps()

    def _flat_members(self) -> list[Signature[Any]]:
        """Return the members that stand for this group in another workflow. They are copies if they inherit from it."""
        if not self._is_bare():
            return [Signature.of(member, self._app) for member in flat_members(cast("Group", self.node))]
        return _flattened(self.parts())

    def _add_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if not self.immutable:
            for member in self.parts():
                member._add_arguments(args, kwargs)

    def _add_callback(self, option: str, callback: Mapping[str, Any]) -> None:
        self._require_tasks()
        added = as_signature(callback, self._app)._copy()
        if option == "link":
            self._copy_repeated(set())
            first = next(member for member in self.parts() if not member._is_empty())
            first._add_callback(option, added.set(immutable=True))
            return
        for member in self.parts():
            if not member._is_empty():
                member._add_callback(option, added._copy())

    def _assign_ids(self, task_id: str | None) -> None:
        super()._assign_ids(task_id)
        members = self.parts()
        members[:] = [member._copy() for member in _flattened(members)]
        for index, member in enumerate(members):
            member._assign_ids(None)
            if not isinstance(member, Composite):
                member.options["group_index"] = index

    def set_immutable(self, immutable: bool) -> None:
        """Set whether the group and each of its members ignore the previous result and any arguments given later."""
        super().set_immutable(immutable)
        for member in self.parts():
            member.set_immutable(immutable)

    def __call__(self, *args: Any, **options: Any) -> GroupResult[R]:
        """Send the group. Keyword arguments are call options, as for `apply_async`."""
        return self.apply_async(args, **options)

    def delay(self, *args: Any, **kwargs: Any) -> GroupResult[R]:  # type: ignore[override]
        """Send the group, with `args` before each member's own arguments and `kwargs` overriding its own."""
        return self.apply_async(args, kwargs)

    def apply_async(  # type: ignore[override]
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Unpack[CallOptions],
    ) -> GroupResult[R]:
        """Send all members in one batch. If this raises, nothing was sent.

        Args:
            args: Positional arguments to put before those of every member.
            kwargs: Keyword arguments for every member.
            route_name: Ignored; accepted for compatibility with Celery.
            **options: Call options for every member. `task_id` sets the id of the group.

        Returns:
            The results of the members, in order.

        Raises:
            TypeError: `link` was given. A group has no result of its own to pass to a callback. See `Task.apply_async`
                for other errors.
        """
        return cast("GroupResult[R]", send_node(self.node, self.app, args or (), kwargs or {}, options))

    @logged_unless_awaited
    async def adelay(self, *args: Any, **kwargs: Any) -> GroupResult[R]:  # type: ignore[override]
        """Send the group like `delay`, without blocking the event loop."""
        return await self.aapply_async(args, kwargs)

    @logged_unless_awaited
    async def aapply_async(  # type: ignore[override]
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Unpack[CallOptions]
    ) -> GroupResult[R]:
        """Send the group like `apply_async`, without blocking the event loop."""
        return cast("GroupResult[R]", await aapply_node(self.node, self.app, args or (), kwargs or {}, options))

    def apply(  # type: ignore[override]
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> GroupResult[R]:
        """Run the members one after the other in this process, and return their results. See `Signature.apply`."""
        return cast("GroupResult[R]", apply_node(self.node, self.app, args or (), kwargs or {}, options))

    def __invert__(self) -> list[R]:
        return self.apply_async().get()

    def skew(self, start: float = 1.0, stop: float | None = None, step: float = 1.0) -> group[R]:
        """Stagger the members by giving each a longer countdown than the one before.

        Args:
            start: The countdown of the first member, in seconds.
            stop: The longest countdown, in seconds. Members that would exceed it get the last countdown that does not.
            step: Seconds between one member and the next.

        Returns:
            This group, changed in place.

        Raises:
            ValueError: `step` is not positive, or `stop` is less than `start`.
        """
        if step <= 0 or (stop is not None and stop < start):
            raise ValueError(f"skew(start={start}, stop={stop}, step={step}) needs step > 0 and stop >= start")
        last = inf if stop is None else (stop - start) // step
        self._copy_repeated(set())
        for index, member in enumerate(self.parts()):
            member.set(countdown=start + step * min(index, last))
        return self

    def __len__(self) -> int:
        return len(self.tasks)

    def __repr__(self) -> str:
        try:
            return f"group([{', '.join(map(repr, self.tasks))}])"
        except RecursionError:
            return "group(...)"


def _are_single_tasks(parts: list[Any]) -> bool:
    return {*map(type, parts)} == {Signature}


def _flattened(members: Iterable[Signature[Any]]) -> list[Signature[Any]]:
    flat: list[Signature[Any]] = []
    for member in members:
        if isinstance(member, group):
            flat += member._flat_members()
        elif not member._is_empty():
            flat.append(member)
    return flat


def _join_steps(parts: list[Signature[Any]], app: AppLike | None) -> list[Signature[Any]]:
    """Return the steps of ``chain(*parts)``. As in Celery, all but the last are copies, and empty ones are left out."""
    if len(parts) <= 1:
        return Signature._list_class(part for part in parts if not part._is_empty())
    *earlier, last = parts
    if _are_single_tasks(parts):
        return [*[part._copy() for part in earlier], last]
    first, *middle = earlier
    parts = [first._copy(shares_members=not middle), *(part._copy(shares_members=True) for part in middle), last]
    steps: list[Signature[Any]] = []
    for index, part in enumerate(parts):
        # The body of a leading group stays whole, so that a group of one there keeps its list.
        is_body = index == 1 and len(steps) == 1 and steps[0] is parts[0] and steps[0]._is_header()
        for step in [part] if is_body else part._as_steps():
            if not step._is_empty():
                append_step(steps, step, app)
    return steps


def copy_if_repeated(part: Signature[Any], seen: set[int]) -> Signature[Any]:
    """Return a part itself at its first use in a workflow, and a copy at each later one."""
    if id(part) in seen:
        return part._copy()
    seen.add(id(part))
    part._copy_repeated(seen)
    return part


def make_signatures(parts: list[Any], app: AppLike | None) -> list[Signature[Any]]:
    """Replace the tasks and plain dictionaries in a list by signatures, and return the list."""
    if not _are_single_tasks(parts):
        parts[:] = [as_signature(part, app) for part in parts]
    return parts


def collect_parts(tasks: tuple[Any, ...]) -> list[Any]:
    """Return the signatures that were given one by one or as one iterable. A list of signatures is not copied."""
    given: Any = tasks
    if len(tasks) == 1 and not isinstance(signature_if_task(tasks[0]), Mapping):
        given = tasks[0]
        if not isinstance(given, Iterable):
            raise TypeError(f"{given!r} is not a signature or a list of signatures; create one with task.s()")
        if isinstance(given, list) and all(issubclass(kind, Signature) for kind in {*map(type, given)}):
            return given
    return Signature._list_class([part if type(part) is Signature else signature_if_task(part) for part in given])

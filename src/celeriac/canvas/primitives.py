"""The `chain` and `group` primitives, which are composed of other signatures.

The sources of a workflow (`linked_sources`) are those of its signatures that Celery would not have copied, so that their
later changes reach the workflow as they do in Celery (`celeriac.canvas.sources`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from math import inf
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from msgspec.structs import replace

from celeriac._client.protocols import AppLike, TaskLike
from celeriac._client.unawaited import logged_unless_awaited
from celeriac._core.model.calls.call_options import CallOptions
from celeriac._core.model.workflows.canvas import Chain, Expression, Group, apply_partial
from celeriac._core.rules.workflow.build import new_chain
from celeriac._core.rules.workflow.changes import count_tasks
from celeriac.canvas.mapping import as_expression, signature_if_task
from celeriac.canvas.sending import aapply_expression, apply_expression, send_expression
from celeriac.canvas.signature import Signature, find_app
from celeriac.canvas.sources import LinkedSource, sources_of
from celeriac.result import AsyncResult, GroupResult

if TYPE_CHECKING:
    from typing_extensions import Unpack

R = TypeVar("R")
R2 = TypeVar("R2")


class chain(Signature[R], expression=Chain):  # noqa: N801 - Celery's public name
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
        expressions = [*map(as_expression, parts)]
        self.linked_sources = sources_of(parts, expressions) if options else _sources_of_steps(parts, expressions)
        self._app: AppLike | None = options.pop("app", None) or find_app(parts)
        expression = new_chain(expressions)
        self.stored_expression = apply_partial(expression, options=options) if options else expression

    @property
    def tasks(self) -> tuple[Signature[Any], ...]:
        """The steps, in running order. Changing a step in place changes the chain."""
        return self.parts()

    @property
    def id(self) -> str | None:
        """The id of the last step, or None if the chain has neither been frozen nor given an id."""
        steps = self._steps()
        return self.expression.options.get("task_id") or (Signature.of(steps[-1]).id if steps else None)

    def unchain_tasks(self) -> list[Signature[Any]]:
        """Return the steps as independent signatures."""
        return [Signature.of(step, self._app) for step in self._steps()]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Send the chain and return the result of its last step, or None if the chain is empty."""
        return self.apply_async(args, kwargs)

    def run(
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> AsyncResult[R]:
        """Send the chain. This is an alias of `apply_async`."""
        return self.apply_async(args, kwargs, **options)

    def _steps(self) -> tuple[Expression, ...]:
        assert isinstance(self.expression, Chain)
        return self.expression.steps

    def __repr__(self) -> str:
        try:
            return " | ".join(map(repr, self.tasks)) if self._steps() else "chain()"
        except RecursionError:
            return "chain(...)"


class group(Signature[list[R]], expression=Group):  # noqa: N801 - Celery's public name
    """A set of tasks that run in parallel: ``group(a, b)`` or ``group(add.s(i, i) for i in range(10))``.

    Arguments and options given when the group is sent apply to every member. Nested groups are flattened, so the result
    is a single `GroupResult` in member order.

    Args:
        *tasks: The member signatures, or one iterable of them.
        **options: Call options, and `app`, the app that sends the group.
    """

    __slots__ = ()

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
        expressions = tuple(map(as_expression, parts))
        self.stored_expression = apply_partial(Group(expressions), options=options)
        # Celery copies a single signature that is given by itself, and not in a list.
        is_bare = len(tasks) == 1 and isinstance(tasks[0], Signature)
        self.linked_sources = sources_of(parts, expressions, copied=(0,) if is_bare else ())

    @property
    def tasks(self) -> tuple[Signature[Any], ...]:
        """The members. Changing a member in place changes the group."""
        return self.parts()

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
        return cast("GroupResult[R]", send_expression(self.expression, self.app, args or (), kwargs or {}, options))

    @logged_unless_awaited
    async def adelay(self, *args: Any, **kwargs: Any) -> GroupResult[R]:  # type: ignore[override]
        """Send the group like `delay`, without blocking the event loop."""
        return await self.aapply_async(args, kwargs)

    @logged_unless_awaited
    async def aapply_async(  # type: ignore[override]
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Unpack[CallOptions]
    ) -> GroupResult[R]:
        """Send the group like `apply_async`, without blocking the event loop."""
        return cast(
            "GroupResult[R]", await aapply_expression(self.expression, self.app, args or (), kwargs or {}, options)
        )

    def apply(  # type: ignore[override]
        self, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> GroupResult[R]:
        """Run the members one after the other in this process, and return their results. See `Signature.apply`."""
        return cast("GroupResult[R]", apply_expression(self.expression, self.app, args or (), kwargs or {}, options))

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
        delays = (start + step * min(index, last) for index in count())
        members = tuple(apply_partial(member, options={"countdown": next(delays)}) for member in self._members())
        self.set_expression(replace(self.expression, members=members))
        return self

    def _members(self) -> tuple[Expression, ...]:
        assert isinstance(self.expression, Group)
        return self.expression.members

    def __len__(self) -> int:
        return len(self._members())

    def __repr__(self) -> str:
        try:
            return f"group([{', '.join(map(repr, self.tasks))}])"
        except RecursionError:
            return "group(...)"


def _sources_of_steps(parts: Sequence[Any], steps: Sequence[Expression]) -> list[LinkedSource]:
    """Return the sources of a chain without options. Celery copies the earlier steps each time that it adds one.

    So only the last two steps are considered, and `copied` has indexes into that pair. The step before the last (0) is
    always copied, but if it is a group, the copy still shares its members. The last step (1) is copied only if it is a
    chain. The exception is ``chain(a_group, a_chain)``, where that chain becomes the body of a chord and is not copied.
    """
    if len(steps) <= 1:
        return sources_of(parts, steps)
    *earlier, before_last, last = steps
    is_body = not earlier and isinstance(before_last, Group)
    copied = (0, 1) if isinstance(last, Chain) and not is_body else (0,)
    return sources_of(parts[-2:], steps[-2:], copied, position=sum(map(count_tasks, earlier)))


def collect_parts(tasks: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the signatures that were given one by one, or as one list, generator or other iterable."""
    parts = tuple(map(signature_if_task, tasks))
    if len(parts) == 1 and not isinstance(parts[0], Mapping):
        if not isinstance(parts[0], Iterable):
            raise TypeError(f"{parts[0]!r} is not a signature or a list of signatures; create one with task.s()")
        return tuple(map(signature_if_task, parts[0]))
    return parts

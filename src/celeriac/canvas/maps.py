"""The `xmap`, `xstarmap` and `chunks` primitives, which apply one task to many items using few messages."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeVar

from celeriac._client.protocols import AppLike
from celeriac._core.model.workflows.canvas import Expression
from celeriac._core.wire.signatures import chunked, mapped
from celeriac.canvas.mapping import as_expression
from celeriac.canvas.primitives import group
from celeriac.canvas.signature import Signature, TypedTask, find_app
from celeriac.result import GroupResult

R = TypeVar("R")


class _Mapped(Signature[list[R]]):
    """Base class of signatures that call a task with each item in turn, in a single message."""

    __slots__ = ()

    _starred = False

    def __init__(
        self, task: TypedTask[R] | Signature[R] | Mapping[str, Any], it: Iterable[Any], **options: Any
    ) -> None:
        self._app: AppLike | None = options.pop("app", None) or _app_of(task)
        self.stored_expression = mapped(_expression_of(task), it, starred=self._starred, options=options)

    def __repr__(self) -> str:
        mapping = self.kwargs
        name = mapping["task"]["task"] if isinstance(mapping.get("task"), Mapping) else mapping.get("task")
        return f"{name}.{'starmap' if self._starred else 'map'}({mapping.get('it')!r})"


class xmap(_Mapped[R], expression="celery.map"):  # noqa: N801 - Celery's public name
    """A signature that calls a task with each item in turn, in a single message: ``add.map([1, 2])``.

    Its result is the list of return values. If one call fails, the whole signature fails. If the task has limits, a lane,
    automatic retries or another option that needs a message for each call, a worker sends the items as a chord.

    Args:
        task: The task or signature to call.
        it: The items. Each is passed as one argument.
        **options: Call options, and `app`, the app that sends the message.
    """

    __slots__ = ()


class xstarmap(_Mapped[R], expression="celery.starmap"):  # noqa: N801 - Celery's public name
    """A variant of `xmap` that unpacks each item into positional arguments: ``add.starmap([(1, 2), (3, 4)])``."""

    __slots__ = ()

    _starred = True


class chunks(group[list[R]]):  # noqa: N801 - Celery's public name
    """A group that splits items into parallel `xstarmap` messages: ``add.chunks(items, 10)``.

    Its result is a list with one list of return values for each message.

    Args:
        task: The task or signature to call.
        it: The items. Each is unpacked into positional arguments.
        n: The number of items in one message.
        **options: Call options, and `app`, the app that sends the group.

    Raises:
        ValueError: `n` is less than 1.
    """

    __slots__ = ()

    def __init__(
        self, task: TypedTask[R] | Signature[R] | Mapping[str, Any], it: Iterable[Any], n: int, **options: Any
    ) -> None:
        if n < 1:
            raise ValueError(f"chunks needs a chunk size of 1 or more, got n={n}")
        self._app: AppLike | None = options.pop("app", None) or _app_of(task)
        self.stored_expression = chunked(_expression_of(task), it, n, options)

    def group(self) -> group[list[R]]:
        """Return the chunks as a plain `group`."""
        made = Signature.of(self.expression, self._app)
        assert isinstance(made, group)
        return made

    @classmethod
    def apply_chunks(
        cls, task: TypedTask[Any] | Mapping[str, Any], it: Iterable[Any], n: int, app: AppLike | None = None
    ) -> GroupResult[Any]:
        """Split `it` into chunks of `n` items, send them, and return the group's result."""
        return cls(task, it, n, app=app)()


def _expression_of(task: TypedTask[Any] | Mapping[str, Any]) -> Expression:
    return as_expression(task if isinstance(task, Mapping) else task.s())


def _app_of(task: TypedTask[Any] | Mapping[str, Any]) -> AppLike | None:
    return find_app([task]) if isinstance(task, Mapping) else task.app

"""`chord`: tasks side by side, and one that gets all their results."""

# pyright: reportImportCycles=false

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, overload

from celeriac.canvas.as_mapping import as_node, signature_if_task
from celeriac.canvas.composed import app_of, group, parts_given
from celeriac.canvas.signature import Signature
from celeriac.model.canvas import Chain, Chord, Group, Node, applied, is_empty
from celeriac.result import AsyncResult

if TYPE_CHECKING:
    from celeriac.app import Celeriac
    from celeriac.task import Task

R = TypeVar("R")
R2 = TypeVar("R2")


class chord(Signature[R], node=Chord):  # noqa: N801 - Celery's public name
    """``chord(header)(body)`` sends the tasks of the header, which run side by side; when all have ended, `body` is run
    once, with the list of their results, in the order of the header. ``chord(header, body)`` is the same as a signature,
    and so is ``group(...) | body``.

    Its result is that of the body, whose `parent` is the `GroupResult` of the header. If a task of the header fails, the
    body is not run, and its state is a ChordError; `get` on the returned result raises the task's own exception.
    Arguments given when it is sent are for every task of the header, options
    for these and the body; `task_id` names the body.
    """

    __slots__ = ()

    @overload
    def __init__(self: chord[R2], header: Any, body: Signature[R2], **options: Any) -> None: ...
    @overload
    def __init__(
        self: chord[Any], header: Any, body: Mapping[str, Any] | Task[Any, Any] | None = None, **options: Any
    ) -> None: ...
    def __init__(self: Any, header: Any, body: Any = None, **options: Any) -> None:
        parts, body = parts_given((header,)), signature_if_task(body)
        own = body if isinstance(body, Signature) else None
        self._app: Celeriac | None = options.pop("app", None) or app_of((*parts, own))
        self.node = applied(Chord(header_of(parts), Chain() if body is None else as_node(body)), options=options)

    @property
    def tasks(self) -> tuple[Signature[Any], ...]:
        """The members of its header."""
        return self.header.parts()

    @property
    def header(self) -> group[Any]:
        """Its header."""
        header, _ = self.parts()
        assert isinstance(header, group)
        return header

    @property
    def body(self) -> Signature[R] | None:
        """Its body; None if it has none yet."""
        _, body = self.parts()
        return None if is_empty(body.node) else body

    @overload
    def __call__(self, body: Signature[R2], **options: Any) -> AsyncResult[R2]: ...
    @overload
    def __call__(self, body: Mapping[str, Any] | Task[Any, Any] | None = None, **options: Any) -> AsyncResult[R]: ...
    def __call__(self, body: Any = None, **options: Any) -> AsyncResult[Any]:
        """Send it, with this body if one is given. Raises as `apply_async`; nothing was sent then."""
        body = signature_if_task(body)
        chosen = self if body is None else self._like(Chord(self._chord().header, as_node(body), self.node.options))
        return chosen.apply_async(**options)

    def _chord(self) -> Chord:
        assert isinstance(self.node, Chord)
        return self.node

    def __len__(self) -> int:
        return len(self._chord().header.members)

    def __bool__(self) -> bool:
        return True  # with an empty header its body runs all the same

    def __repr__(self) -> str:
        try:
            return f"chord({list(self.tasks)!r}, {self.body!r})"
        except RecursionError:
            return "chord(...)"


def header_of(parts: Iterable[Any]) -> Group:
    """The members of a header as a group; a group alone is that itself."""
    members: tuple[Node, ...] = tuple(as_node(part) for part in parts)
    return members[0] if len(members) == 1 and isinstance(members[0], Group) else Group(members)

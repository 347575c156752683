"""`chord`: tasks side by side, and one that gets all their results."""

# pyright: reportImportCycles=false

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, overload

from msgspec.structs import replace

from celeriac.canvas.as_mapping import as_node, signature_if_task
from celeriac.canvas.composed import app_of, group, parts_given
from celeriac.canvas.signature import Signature
from celeriac.canvas.streaming import HeaderSource, stream_chord
from celeriac.model.canvas import NODES, Chain, Chord, Group, Node, apply_partial, is_empty
from celeriac.result import AsyncResult
from celeriac.worker.sender import current_batch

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

    __slots__ = ("_lazy",)

    _lazy: tuple[Chord, HeaderSource] | None
    """While `node` is unset: the chord without its members, and the iterator that gives them."""

    @overload
    def __init__(self: chord[R2], header: Any, body: Signature[R2], **options: Any) -> None: ...
    @overload
    def __init__(
        self: chord[Any], header: Any, body: Mapping[str, Any] | Task[Any, Any] | None = None, **options: Any
    ) -> None: ...
    def __init__(self: Any, header: Any, body: Any = None, **options: Any) -> None:
        is_lazy = isinstance(header, Iterator)
        parts, body = parts_given((itertools.islice(header, 1) if is_lazy else header,)), signature_if_task(body)
        own = body if isinstance(body, Signature) else None
        self._app: Celeriac | None = options.pop("app", None) or app_of((*parts, own))
        node = apply_partial(Chord(header_of(parts), Chain() if body is None else as_node(body)), options=options)
        if is_lazy and parts:
            self._lazy = (replace(node, header=Group()), HeaderSource(itertools.chain(parts, header)))
        else:
            self.node = node

    if not TYPE_CHECKING:  # a type checker would accept every attribute

        def __getattr__(self, name: str) -> Any:
            """Read the rest of a generated header when anything other than sending needs the node."""
            if name == "_lazy":
                return None
            if name != "node" or self._lazy is None:
                return object.__getattribute__(self, name)
            node, source = self._lazy
            self.node, self._lazy = replace(node, header=header_of(source)), None
            return self.node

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
        """Send it, with this body if one is given. Raises as `apply_async`."""
        if body is None:
            return self.apply_async(**options)
        node = self._chord() if self._lazy is None else self._lazy[0]
        chosen = self._like(Chord(node.header, as_node(signature_if_task(body)), node.options))
        if self._lazy is not None:
            chosen._lazy = (chosen._chord(), self._lazy[1])  # noqa: SLF001 - of this class
            del chosen.node
        return chosen.apply_async(**options)

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Any,
    ) -> AsyncResult[R]:
        """Send it, as `Signature.apply_async` does.

        A header that was given as a generator or another iterator is sent while it is read, except inside a batch. If
        that raises, the members already sent still run, and the body never does.
        """
        lazy, app = self._lazy, self.app
        if lazy is None or is_empty(lazy[0].body) or current_batch() is not None or app.conf["task_always_eager"]:
            return super().apply_async(args, kwargs, route_name, **options)
        result: AsyncResult[R] = stream_chord(*lazy, app, tuple(args or ()), kwargs or {}, options)
        return result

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
    members: tuple[Node, ...] = tuple(part if isinstance(part, NODES) else as_node(part) for part in parts)
    return members[0] if len(members) == 1 and isinstance(members[0], Group) else Group(members)

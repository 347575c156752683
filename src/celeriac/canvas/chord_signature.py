"""The `chord` primitive: parallel tasks followed by one task that receives all their results."""

# ruff: noqa: SLF001 - a signature calls the private methods of the signatures that it holds

from __future__ import annotations

import builtins
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar, cast, overload

from celeriac._client.other_brokers import broker_choice
from celeriac._client.producer import current_batch
from celeriac._client.protocols import AppLike, TaskLike
from celeriac._core.model.call_options import CallOptions
from celeriac._core.model.canvas import Chain, Chord, Group, Node, apply_partial, is_empty
from celeriac._core.model.context import is_in_dry_run
from celeriac._core.model.ids import new_id
from celeriac._core.rules.workflow.build import split_chord
from celeriac._core.rules.workflow.start import freeze, with_distinct_ids
from celeriac.canvas.mapping import signature_if_task
from celeriac.canvas.primitives import Composite, chain, collect_parts, copy_if_repeated, group, make_signatures
from celeriac.canvas.shared_chords import shared_form
from celeriac.canvas.signature import Signature, as_signature, find_app, options_of_node
from celeriac.canvas.streaming import HeaderSource, stream_chord
from celeriac.result import AsyncResult

if TYPE_CHECKING:
    from typing_extensions import Unpack

R = TypeVar("R")
R2 = TypeVar("R2")


class chord(Composite[R], node=Chord):  # noqa: N801 - Celery's public name
    """A group of parallel tasks (the header) followed by one task (the body) that receives their results.

    ``chord(header)(body)`` sends the chord. ``chord(header, body)`` and ``group(...) | body`` create it as a signature.
    When all header tasks have finished, the body runs once, with the list of their results in header order.

    The result of a chord is the result of its body, whose `parent` is the `GroupResult` of the header. If a header task
    fails, the body does not run and its stored result is a ChordError; `get` on the returned result raises the
    exception of the failed task.

    Arguments given when the chord is sent go to every header task. Options apply to the header tasks and the body,
    except `task_id`, which sets the id of the body.

    Args:
        header: The header tasks: a group or an iterable of signatures. An iterator is read lazily; see `apply_async`.
        body: The signature to call with the results. It can also be given when the chord is called.
        **options: Call options, and `app`, the app that sends the chord.
    """

    __slots__ = ()

    _primitive = "chord"

    @overload
    def __init__(self: chord[R2], header: Any, body: Signature[R2], **options: Any) -> None: ...
    @overload
    def __init__(
        self: chord[Any], header: Any, body: Mapping[str, Any] | TaskLike | None = None, **options: Any
    ) -> None: ...
    def __init__(self: Any, header: Any, body: Any = None, **options: Any) -> None:
        is_lazy = isinstance(header, Iterator)
        parts = collect_parts((itertools.islice(header, 1) if is_lazy else header,))
        body = signature_if_task(body)
        own = body if isinstance(body, Signature) else None
        self._app: AppLike | None = options.pop("app", None) or find_app((*parts, own))
        if is_lazy and parts:
            header = HeaderSource(itertools.chain(parts, header))
        else:
            header = _as_header([member._copy(shares_members=True) for member in make_signatures(parts, self._app)])
        body = None if body is None else as_signature(body, self._app)
        self._hold({"kwargs": {}, "header": header, "body": body}, options)

    def _load_node(self, node: Node) -> None:
        assert isinstance(node, Chord)
        header = _as_header([Signature.of(node.header, self._app)])
        body = None if is_empty(node.body) else Signature.of(node.body, self._app)
        parts: dict[str, Any] = {"kwargs": {}, "header": header, "body": body}
        self._hold(parts, options_of_node(node), node.immutable)

    def _build_node(self, fields: dict[str, Any], options: dict[str, Any]) -> Node:
        header = cast("Group", self._header_group().node)
        body = self.body
        node = Chord(header, Chain() if body is None else body.node, options, self.immutable)
        return apply_partial(node, self.args, self.kwargs.get("kwargs"))

    def _held_header(self) -> group[Any] | list[Signature[Any]]:
        """Return the header, which is a list until it needs an id or options. A generated one is read to its end."""
        header = self["kwargs"]["header"]
        if isinstance(header, HeaderSource):
            header = self["kwargs"]["header"] = _as_header([Signature.of(member, self._app) for member in header])
        return header if isinstance(header, group) else self._list("header")

    def _header_group(self) -> group[Any]:
        """Return the header as a group, through which its members and their list can be changed."""
        header = self._held_header()
        if isinstance(header, group):
            return header
        view: group[Any] = group._blank(self._app)
        view._hold({"tasks": header}, {})
        return view

    @property
    def tasks(self) -> list[Signature[Any]]:
        """The signatures in the header. Changing the list changes the chord."""
        return self._header_group().tasks

    @tasks.setter
    def tasks(self, tasks: Iterable[Signature[Any]]) -> None:
        self.kwargs["header"] = tasks

    @property
    def id(self) -> str | None:
        """The id of the body, or None if the chord has neither been frozen nor given an id."""
        last = self._header_group() if self.body is None else self.body
        return self.options.get("task_id") or last.id

    @property
    def header(self) -> group[Any]:
        """The header, as a group."""
        header = self.kwargs["header"] = self._header_group()
        return header

    @property
    def body(self) -> Signature[R] | None:
        """The body, or None if it has not been set."""
        kwargs = self["kwargs"]
        if kwargs.get("body") is None:
            return None
        body = kwargs["body"] = as_signature(kwargs["body"], self._app)
        return body

    @body.setter
    def body(self, body: Signature[R] | None) -> None:
        self.kwargs["body"] = body

    def parts(self) -> list[Signature[Any]]:
        """Return the header as a group, and the body if it has a task."""
        body = self.body
        return [self._header_group()] if body is None or body._is_empty() else [self._header_group(), body]

    def items(self) -> Any:
        """Return a view of the keys and their values. `json.dumps` calls this, so a generated header is read first."""
        self._held_header()
        return super().items()

    def _copy_parts(self, shares_members: bool) -> dict[str, Any]:
        header = self._held_header()
        if isinstance(header, group):
            header = header._copy(shares_members)
        else:
            header = [member._copy(shares_members) for member in make_signatures(header, self._app)]
        body = None if self.body is None else self.body._copy(shares_members)
        return {"kwargs": {**self.kwargs.get("kwargs", {})}, "header": header, "body": body}

    def _with_parts(self, **parts: Any) -> chord[Any]:
        """Return a chord for one send, which shares all but `parts` with this one."""
        made = cast("chord[Any]", (self._copy_class or chord)._blank(self._app))
        made.update(self, kwargs={**self.kwargs, **parts})
        return made

    def _is_header(self) -> bool:
        body = self.body
        return body is None or (isinstance(body, chain) and not body.tasks)

    def _as_steps(self) -> list[Signature[Any]]:
        return self._without_options()._header_group()._as_steps() if self._is_header() else [self]

    def _followed_by(self, other: Signature[Any], app: AppLike | None) -> Signature[Any]:
        if not self._is_header() and isinstance(other, (chain, group)):
            return super()._followed_by(other, app)
        made = self._without_options()
        made._app = app
        made.body = other if made.body is None or made._is_header() else made.body._followed_by(other, app)
        return made

    def _without_options(self) -> chord[Any]:
        """Return a copy whose header and body have the chord's options, so that they do not reach a further step."""
        if not self.options:
            return self._copy(shares_members=True)
        header, body = split_chord(cast("Chord", self.node))
        return cast("chord[Any]", Signature.of(Chord(header, body, immutable=self.immutable), self._app))

    def _add_arguments(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        if not self.immutable:
            self._header_group()._add_arguments(args, kwargs)

    def _add_callback(self, option: str, callback: Mapping[str, Any]) -> None:
        self._require_tasks()
        parts = self.parts()
        on_header = option == "link_error" and self.app.conf["task_allow_error_cb_on_chord_header"]
        for part in parts if on_header else parts[-1:]:
            if not part._is_empty():
                part._add_callback(option, callback)

    def _copy_repeated(self, seen: builtins.set[int]) -> None:
        if self.body is not None:
            self.body = copy_if_repeated(self.body, seen)
        self._header_group()._copy_repeated(seen)

    def _assign_ids(self, task_id: str | None) -> None:
        task_id = self._take_result_id(task_id)
        # Chords that shared a header's id would count each other's members.
        self.kwargs["header"] = self._header_group()._copy(shares_members=True)
        for part in reversed(self.parts()):
            part._assign_ids(task_id)
            task_id = None
        members = self.header.tasks
        nodes = [freeze(member.node, new_id) for member in members]
        for index, node in enumerate(with_distinct_ids(nodes, new_id)):
            if node is not nodes[index]:
                members[index] = Signature.of(node, self._app)

    def set_immutable(self, immutable: bool) -> None:
        """Set whether the chord and its header tasks ignore the previous result and any arguments given later."""
        super().set_immutable(immutable)
        self._header_group().set_immutable(immutable)

    @overload
    def __call__(self, body: Signature[R2], **options: Any) -> AsyncResult[R2]: ...
    @overload
    def __call__(self, body: Mapping[str, Any] | TaskLike | None = None, **options: Any) -> AsyncResult[R]: ...
    def __call__(self, body: Any = None, **options: Any) -> AsyncResult[Any]:
        """Send the chord, using `body` if it is given. See `apply_async` for the options, result and errors."""
        if body is None:
            return self.apply_async(**options)
        return self._with_parts(body=body).apply_async(**options)

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        route_name: str | None = None,
        **options: Unpack[CallOptions],
    ) -> AsyncResult[R]:
        """Send the chord.

        A header that was given as a generator or another iterator is sent while it is read, except inside a batch. If
        reading or sending it raises, the members already sent still run, and the body never does.

        Args:
            args: Positional arguments to put before those of every header task.
            kwargs: Keyword arguments for every header task.
            route_name: Ignored; accepted for compatibility with Celery.
            **options: Call options for the header tasks and the body. `task_id` sets the id of the body.

        Returns:
            The result of the body.

        Raises:
            NotImplementedError: The result backend does not support chords. See `Signature.apply_async` for other
                errors.
        """
        header = self.kwargs["header"]
        app = self.app
        is_batched = current_batch() is not None or "transaction" in options or bool(broker_choice(options))
        needs_whole_header = is_batched or app.conf["task_always_eager"] or is_in_dry_run()
        has_body = self.body is not None and not self.body._is_empty()
        has_arguments = self.args or self.kwargs.get("kwargs") or self.immutable
        can_stream = isinstance(header, HeaderSource) and has_body and not has_arguments
        if not can_stream or needs_whole_header or shared_form(app) is not None:
            return super().apply_async(args, kwargs, route_name, **options)
        headless = cast("Chord", self._with_parts(header=[]).node)
        result = stream_chord(headless, header, app, tuple(args or ()), kwargs or {}, options)
        return cast("AsyncResult[R]", result)

    def __len__(self) -> int:
        return len(self._header_group())

    def __bool__(self) -> bool:
        return True  # the body runs even if the header is empty

    def __repr__(self) -> str:
        try:
            return f"chord({self._header_group().tasks!r}, {self.body!r})"
        except RecursionError:
            return "chord(...)"


def _as_header(members: list[Signature[Any]]) -> group[Any] | list[Signature[Any]]:
    """Return the header with these members. A group that is the only member is the header itself."""
    if len(members) != 1 or not isinstance(members[0], group):
        return members
    return members[0].tasks if members[0]._is_bare() else members[0]

"""Sending a workflow: all ids first, then what begins now, as one batch."""

# An app and its tasks know each other's types; at run time the imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import time
import warnings
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from msgspec import Struct
from msgspec.structs import replace

from celeriac.annotated_steps import check_workflow
from celeriac.calling import make_message
from celeriac.canvas.binding import make_binder, require_store, stores_plans
from celeriac.canvas.handles import result_of
from celeriac.core.prepare import check_deferred_options
from celeriac.core.workflow.start import BeginChord, SendCall, StartAction, freeze, handle_of, options_of, starts
from celeriac.model.canvas import (
    E_NESTED,
    Chain,
    Chord,
    Group,
    Leaf,
    Node,
    add_error_link,
    add_link,
    apply_partial,
    as_signatures,
    is_empty,
    merge_node_options,
    parts_of,
)
from celeriac.model.context import get_worker_run
from celeriac.model.derived_ids import DerivedIds
from celeriac.model.errors import CeleriacWarning, EncodeError
from celeriac.model.ids import new_id
from celeriac.model.joining import Header
from celeriac.model.plans import PlanPage
from celeriac.on_loops import frames_of_ours, notice, notice_send, run_beside
from celeriac.wire.compression import get_compression
from celeriac.wire.serializers import serializer_named
from celeriac.wire.signatures import node_of
from celeriac.worker.joining import header_of

if TYPE_CHECKING:
    from celeriac.app import Celeriac

_STEPS_MANY = 200
"""A chain of more steps is worth a word: its cost grows with the square of their number."""

OF_THE_WHOLE = frozenset({"task_id", "link", "link_error", "add_to_parent"})
"""Options of a send that are for the workflow as a whole."""


def send_node(
    node: Node, app: Celeriac, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Any:
    """Send what begins a workflow; return the handle of its result, None for an empty chain.

    Raises like `Task.apply_async`; nothing was sent then.
    """
    if isinstance(node, Leaf):
        leaf = with_links(node, options)
        assert isinstance(leaf, Leaf)
        return send_leaf(app, SendCall(leaf), args, kwargs, without(options, "link", "link_error"))
    if app.conf["task_always_eager"]:
        return apply_node(node, app, args, kwargs, options)
    if notice.is_on:
        notice_send()
    ready = _made_ready(node, app, args, kwargs, options)
    if ready is None:
        return None
    ready.note(app)
    return ready.send(app, options)


class _Ready(Struct, frozen=True):
    """What begins a workflow."""

    result: Any
    sends: Sequence[SendCall]
    pages: Mapping[str, PlanPage]
    headers: Sequence[Header]
    is_chain: bool

    def note(self, app: Celeriac) -> None:
        """Write what must be known before the first message is sent."""
        if self.pages:  # before any message that refers to them
            app.watcher.plans.write(self.pages)
        if self.headers:  # who counts a part must know how many there are
            app.watcher.expect(self.headers)

    def send(self, app: Celeriac, options: Mapping[str, Any]) -> Any:
        """Send it as one; the handle of its result."""
        with app.batch():
            sent = send_all(app, self.sends)
        # The rest of a chain is found from its first task.
        adopt(sent[0] if self.is_chain and len(sent) == 1 else self.result, options)
        return self.result


def send_all(app: Celeriac, sends: Iterable[SendCall]) -> list[Any]:
    """Send the first calls of a workflow and return their results."""
    return [_send(app, send.leaf, {**options_of(send), "add_to_parent": False}) for send in sends]


def _made_ready(
    node: Node, app: Celeriac, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> _Ready | None:
    """What begins a workflow; None for an empty chain. Nothing is sent or written."""
    require_store(app)
    frozen, has_chords = frozen_for(node, app, options)
    handle = handle_of(frozen)
    if handle is None:
        return None
    if has_chords and not app.watcher.can_join():
        app.watcher.joins()  # says what is missing
    binder = make_binder(app, new_id)
    begun = starts(frozen, tuple(args), kwargs, without(options, *OF_THE_WHOLE), binder=binder)
    sends, headers = sorted_starts(app, begun)
    pages = {} if binder is None else binder.pages
    return _Ready(result_of(handle, app), sends, pages, headers, isinstance(node, Chain))


def sorted_starts(app: Celeriac, begun: Iterable[StartAction]) -> tuple[list[SendCall], list[Header]]:
    """What is to be sent, and what the result store must know of the chords that begin."""
    sends: list[SendCall] = []
    joins: list[BeginChord] = []
    for start in begun:
        if isinstance(start, SendCall):
            sends.append(start)
        else:
            joins.append(start)
    if not joins:
        return sends, []
    serializer, expires_s = serializer_named(app.conf["result_serializer"]), app.conf.seconds("result_expires")
    return sends, [header_of(join, serializer, expires_s) for join in joins]


async def aapply_node(
    node: Node, app: Celeriac, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Any:
    """`send_node` for coroutines: the loop goes on meanwhile, and what others send at the same time leaves together."""
    if app.conf["task_always_eager"]:
        return await run_beside(lambda: send_node(node, app, args, kwargs, options))
    if isinstance(node, Leaf):
        return await app.sender.sending(lambda: send_node(node, app, args, kwargs, options))
    ready = _made_ready(node, app, args, kwargs, options)
    if ready is None:
        return None
    if ready.pages or ready.headers:
        await run_beside(lambda: ready.note(app))
    return await app.sender.sending(lambda: ready.send(app, options))


def apply_node(
    node: Node, app: Celeriac, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Any:
    """Run a workflow in this process, with all that follows; None for an empty chain.

    With `throw` (default: setting `task_eager_propagates`) the first exception of a task is raised in the end. Raises
    NotRegistered for a task that this process does not know.
    """
    from celeriac.eager import run_all_eagerly

    throw = options.get("throw")
    options = without(options, "throw")
    if isinstance(node, Leaf):
        leaf = apply_partial(node, tuple(args), kwargs, options)
        assert isinstance(leaf, Leaf)
        return app.tasks[leaf.task].apply(leaf.args, dict(leaf.kwargs), throw=throw, **options_of(SendCall(leaf)))
    frozen, _ = frozen_for(node, app, options)
    handle = handle_of(frozen)
    if handle is None:
        return None
    sends, headers = sorted_starts(app, starts(frozen, tuple(args), kwargs, without(options, *OF_THE_WHOLE)))
    messages = [make_message(app, send.leaf.task, send.leaf.args, send.leaf.kwargs, options_of(send)) for send in sends]
    return result_of(handle, app, run_all_eagerly(app, messages, headers, throw))


def frozen_for(node: Node, app: Celeriac, options: Mapping[str, Any]) -> tuple[Node, bool]:
    """The workflow with its ids and the callbacks of this send, and whether there is a chord in it. Raises UnknownOption,
    TypeError, ValueError and EncodeError for an option that is wrong, anywhere in it: not when its turn comes in a
    worker."""
    if isinstance(node, Group) and options.get("link"):
        raise TypeError("link: a group has no result of its own that a callback could get; link to its members")
    try:
        ids = DerivedIds(new_id(), "SENT")
        whole = with_links(node, options)
        has_chords = check(whole, app.router().priority_max, is_told=not stores_plans(app))
        check_workflow(app, whole)
        return freeze(whole, ids, options.get("task_id"), app.watcher.address()), has_chords
    except RecursionError:
        raise EncodeError(E_NESTED) from None


def with_links(node: Node, options: Mapping[str, Any]) -> Node:
    """The node with the callbacks of one send."""
    for callback in as_signatures(options.get("link")):
        node = add_link(node, node_of(callback))
    for errback in as_signatures(options.get("link_error")):
        node = add_error_link(node, node_of(errback))
    return node


def without(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """The options but for some."""
    return {name: value for name, value in options.items() if name not in names}


class LongChains:
    """Says once per process what long chains cost."""

    is_on = True

    def look(self, chain: Chain) -> None:
        """Warn if it is a long one."""
        if len(chain.steps) > _STEPS_MANY and self.is_on:
            self.is_on = False
            warnings.warn(
                f"a chain of {len(chain.steps)} steps: all that is left of a chain travels in each of its messages, so "
                f"the cost grows with the square of its length. Over {_STEPS_MANY} steps, let the last task of a part "
                "send the next part, or, where no worker of Celery listens, set workflow_form to 'stored'. This is said once",
                CeleriacWarning,
                stacklevel=frames_of_ours() + 1,
            )


long_chains = LongChains()
"""Those of this process."""


def check(node: Node, priority_max: int, *, is_told: bool) -> bool:
    """Check the options of every part of a workflow: a mistake is the caller's, not of the worker whose turn it is. True if
    there is a chord in it. With `is_told` somebody is told what long chains cost.

    Raises as `Task.apply_async` does, but for what the settings of the worker say.
    """
    options = node.options
    if options:
        check_deferred_options(options, time.time(), priority_max)
        serializer, compression = options.get("serializer"), options.get("compression")
        if serializer is not None:
            serializer_named(serializer)
        if compression:
            get_compression(compression)
    if is_told and isinstance(node, Chain):
        long_chains.look(node)
    parts = (*node.links, *node.errlinks) if isinstance(node, Leaf) else parts_of(node)
    is_chord = isinstance(node, Chord) and not is_empty(node.body)
    return any([is_chord, *[check(part, priority_max, is_told=is_told) for part in parts]])


def send_leaf(
    app: Celeriac, send: SendCall, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> Any:
    """Send one call, by its task if this process knows it."""
    leaf, chosen = send.leaf, merge_node_options(options_of(send), options)
    if not leaf.immutable:
        args, kwargs = (*args, *leaf.args), {**leaf.kwargs, **kwargs}
    else:
        args, kwargs = leaf.args, leaf.kwargs
    return _send(app, replace(leaf, args=args, kwargs=kwargs), chosen)


def _send(app: Celeriac, leaf: Leaf, options: Mapping[str, Any]) -> Any:
    """Send this very call, with these options alone."""
    task = app.tasks.get(leaf.task)
    if task is None:
        return app.send_task(leaf.task, leaf.args, leaf.kwargs, **options)
    return task.apply_async(leaf.args, leaf.kwargs, **options)


def adopt(result: Any, options: Mapping[str, Any]) -> None:
    """What was sent is a child of the run it was sent from, if there is one and nobody objects."""
    run = get_worker_run()
    if run is not None and options.get("add_to_parent", True) and getattr(run.task, "trail", True):
        run.context.children.append(result)

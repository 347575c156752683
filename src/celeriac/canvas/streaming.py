"""Sending of a chord while its header is still being generated."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from celeriac.canvas.mapping import as_node, signature_if_task
from celeriac.canvas.results import build_result
from celeriac.canvas.sending import (
    WORKFLOW_OPTIONS,
    add_to_parent_task,
    check_node_options,
    send_all,
    split_start_actions,
    validate_and_freeze,
    without,
)
from celeriac.canvas.workflow_form import make_binder, require_store, stores_plans
from celeriac.client.blocking import blocking_detector, warn_if_send_blocks
from celeriac.client.embedded_calls import check_workflow
from celeriac.client.producer import NO_RETRIES
from celeriac.client.protocols import AppLike
from celeriac.core.workflow.build import flat_members, split_chord
from celeriac.core.workflow.start import StartAction, freeze_members, handle_of, streamed_starts
from celeriac.model.canvas import Chord, Node, apply_partial
from celeriac.model.chords import Header
from celeriac.model.derived_ids import DerivedIds
from celeriac.model.ids import new_id
from celeriac.model.message import Message
from celeriac.model.plans import PlanBuilder, PlanPage

_FLUSH_S = 0.05
"""Members that are generated within this time are published as one batch."""


class HeaderSource:
    """The members of a header, read from an iterator on demand. It can be iterated more than once."""

    def __init__(self, parts: Iterator[Any]) -> None:
        self._parts = parts
        self._seen: list[Node] = []
        self._error: BaseException | None = None

    def __iter__(self) -> Iterator[Node]:
        at = 0
        while at < len(self._seen) or self._read():
            yield self._seen[at]
            at += 1

    def _read(self) -> bool:
        if self._error is not None:  # a generator that has raised looks exhausted, which would cut the header short
            raise self._error
        try:
            self._seen.append(as_node(signature_if_task(next(self._parts))))
        except StopIteration:
            return False
        except BaseException as error:
            self._error = error
            raise
        return True


class _Outbox:
    """A buffer that encodes messages in the caller's thread and publishes them in batches from a second thread.

    The second thread publishes members while the generator blocks, without one round trip for each member. An
    in-process broker has no round trip, so there each member is published at once.
    """

    def __init__(self, app: AppLike, binder: PlanBuilder | None) -> None:
        self._app = app
        self._binder = binder
        self._lock = threading.Lock()
        self._pages: dict[str, PlanPage] = {}
        self._headers: dict[str, Header] = {}
        self._messages: list[Message] = []
        self._on_published: list[Callable[[], None]] = []
        self._retries = NO_RETRIES
        self._error: Exception | None = None
        self._done = threading.Event()

    def send(self, batches: Iterable[Sequence[StartAction]]) -> None:
        """Send everything. If this raises, what was not yet published is dropped."""
        if not self._app.producer.broker().facts.shared:
            for actions in batches:
                self._add(actions)
                self._flush()
            return
        flusher = threading.Thread(target=self._keep_flushing, name="celeriac-chord-header", daemon=True)
        flusher.start()
        try:
            for actions in batches:
                self._add(actions)
                if self._error is not None:
                    break
        finally:
            self._done.set()
            flusher.join()
        if self._error is not None:
            raise self._error
        self._flush()

    def _add(self, actions: Sequence[StartAction]) -> None:
        sends, headers = split_start_actions(self._app, actions)
        batch = self._app.producer.collect(partial(send_all, self._app, sends))
        with self._lock:
            if self._binder is not None:
                self._pages.update(self._binder.pages)
                self._binder.pages.clear()
            self._headers.update((header.group_id, header) for header in headers)
            self._messages += batch.end()
            self._on_published += batch.on_published
            self._retries = batch.retries

    def _keep_flushing(self) -> None:
        try:
            while not self._done.wait(_FLUSH_S):
                self._flush()
        except Exception as error:  # noqa: BLE001 - raised in the caller's thread
            self._error = error

    def _flush(self) -> None:
        with self._lock:
            pages, headers, messages, retries = self._pages, self._headers, self._messages, self._retries
            self._pages, self._headers, self._messages = {}, {}, []
            on_published, self._on_published = self._on_published, []
        if pages:
            self._app.result_consumer.plans.write(pages)
        if headers:
            self._app.result_consumer.expect(list(headers.values()))
        self._app.producer.send_many(messages, retries, on_published)


def stream_chord(
    chord: Chord,
    source: HeaderSource,
    app: AppLike,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    options: Mapping[str, Any],
) -> Any:
    """Send `chord`, whose own header is empty, with the members of `source`; return the result of its body.

    If this raises, members that were already published still run, and the body never does.
    """
    if blocking_detector.is_on:
        warn_if_send_blocks()
    require_store(app)
    frozen, _ = validate_and_freeze(chord, app, options)
    if not app.result_consumer.can_join():
        app.result_consumer.joins()  # raises an error that names the missing setting
    header, _ = split_chord(chord)
    priority_max, warns = app.router().priority_max, not stores_plans(app)
    members: list[Node] = []

    def checked() -> Iterator[Node]:
        for part in source:
            check_node_options(part, priority_max, warn_long_chains=warns)
            check_workflow(app, part)
            yield from flat_members(replace(header, members=(part,)))

    def ready() -> Iterator[Node]:
        for member in freeze_members(checked(), DerivedIds(new_id(), "SENT"), app.result_consumer.address()):
            members.append(member)
            yield apply_partial(member, args, kwargs)

    binder = make_binder(app, new_id)
    sent = apply_partial(frozen, options=without(options, *WORKFLOW_OPTIONS))
    assert isinstance(sent, Chord)
    _Outbox(app, binder).send(streamed_starts(sent, ready(), binder))
    result = build_result(handle_of(replace(sent, header=replace(sent.header, members=tuple(members)))), app)
    add_to_parent_task(result, options)
    return result

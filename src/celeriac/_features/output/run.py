"""The output of one run, with its writers and the labels of its values.

A run gets a `RunOutput` when it first emits a value or reports a state. That object has a writer for each stream that
the run emits to, and one for custom states, and makes sure that they are flushed before the outcome. It also gives each
value its *origin*: the scopes and attempts by which a reader recognizes repeated output
(`celeriac._features.output.rules`).
"""

from __future__ import annotations

import itertools
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, cast

from celeriac._client.encrypted_calls import is_encrypted_run
from celeriac._client.protocols import TaskLike
from celeriac._core.execution.coroutines import run_in_thread
from celeriac._core.model import states
from celeriac._core.model.context import Run, environment_of
from celeriac._core.model.durable import Caller
from celeriac._core.model.errors import CeleriacError, DecodeError, EncodeError
from celeriac._core.model.hidden import hides_all
from celeriac._core.model.ports import Serializer
from celeriac._core.model.shield import shielded
from celeriac._core.monitoring.history.steps import successors_of
from celeriac._features.output.lifetimes import open_lifetime_s
from celeriac._features.output.pages import NEEDED_BY, Pages, StoredPages
from celeriac._features.output.rules import ScopeAttempt, ValueOrigin, digest
from celeriac._features.output.writers import TOKEN_BYTES, BufferedWriter, StateWriter, StreamWriter
from celeriac._settings.serializers import result_serializer

_creation_lock = threading.Lock()


@shielded
def output_of(run: Run) -> RunOutput:
    """Return the output of a run, which is created on first use."""
    if run.output is None:
        with _creation_lock:
            if run.output is None:
                run.output = RunOutput(run)
    return cast("RunOutput", run.output)


def run_with_id(run: Run | None, task_id: str) -> Run | None:
    """Return `run`, or the run that has called it in this process, if it has this id."""
    while run is not None and (run.context.id != task_id or run.context.called_directly):
        run = run.parent
    return run


class RunOutput:
    """The writers of one run. See `OutputControl` for the methods that the engine calls."""

    def __init__(self, run: Run) -> None:
        self.states = StateWriter(run)
        self.skipped_state: Callable[[], None] | None = None
        """Writes the latest own state that a replay has skipped."""
        self.durable_targets: dict[str, bool] = {}
        """Whether each other task whose state this run has written is durable."""
        self.replaces_attempts = False
        """Whether the values of earlier attempts are to be discarded even if this run emits none."""
        is_from_worker = run.context.fields is not None and not run.context.is_eager
        self.may_buffer = is_from_worker and environment_of(run.context).virtual_clock is None
        """False in tests, which must not depend on the timing of a thread."""
        self._run = run
        self._app = cast("TaskLike", run.task).app
        self._token = os.urandom(TOKEN_BYTES)
        self._streams: dict[str, StreamWriter] = {}
        self._positions: dict[str, Iterator[int]] = {}
        self._state = ""

    @cached_property
    def caller(self) -> Caller | None:
        """The durable call that waits for this run, if there is one."""
        fields = self._run.context.fields
        parent = self._run.parent
        if self._run.context.is_eager and parent is not None and parent.durable is not None:
            return parent.durable.eager_caller
        with suppress(DecodeError):  # a malformed step is reported when its turn comes
            return None if fields is None else next(iter(successors_of(fields).callers), None)
        return None

    @cached_property
    def _serializer(self) -> Serializer:
        return result_serializer(self._app.conf, hides_all(self._run.context) or is_encrypted_run(self._run))

    def emit(self, task_id: str, value: Any) -> None:
        """Implement `celeriac.emit`."""
        data = self._serializer.dumps([value])  # a custom serializer may accept only containers
        if len(data) > self._app.conf["result_stream_bytes_max"]:
            raise EncodeError(f"the emitted value has {len(data):,} bytes, more than result_stream_bytes_max allows")
        origin = self.origin(task_id)
        if origin is not None:
            writer = self._streams.get(task_id) or self._streams.setdefault(task_id, self._new_writer(task_id))
            writer.add(origin, data)
            self.schedule(writer)

    def _new_writer(self, task_id: str) -> StreamWriter:
        return StreamWriter(self._run, task_id, self._pages(task_id), self._serializer.content_type)

    def _pages(self, task_id: str) -> Pages:
        owner = run_with_id(self._run, task_id)
        if owner is not None and owner.eager_pages is not None:
            return Pages(owner.eager_pages)
        self._app._celeriac.state_store.require(NEEDED_BY)
        return StoredPages(self._app, task_id)

    def origin(self, task_id: str) -> ValueOrigin | None:
        """Return the origin of a value that is being emitted, or None if an earlier run has stored it."""
        run = self._run
        origin = self._own_origin(task_id)
        parent = run.parent if run.context.is_eager and self.caller is None else None
        while parent is not None and parent.context.called_directly:
            parent = parent.parent
        if origin is None or parent is None or parent.is_copy or task_id == run.context.id:
            return origin
        # A task that is run with apply() is repeated, under a new id, with the code around it.
        outer_output = output_of(parent)
        with suppress(CeleriacError):
            outer_output.flush()  # its values come first
        outer_origin = outer_output.origin(task_id)
        return None if outer_origin is None else ValueOrigin(origin.source, origin.attempts + outer_origin.attempts)

    def _own_origin(self, task_id: str) -> ValueOrigin | None:
        run = self._run
        label = "" if task_id == run.context.id else self._label
        if run.durable is None:
            return ValueOrigin(label, self._plain_attempts)
        place = run.durable.output_place()
        if place is None:
            return ValueOrigin(label, ())
        if place.attempt:
            attempt = ScopeAttempt(self._scope("step", place.key), digest(self._token, place.attempt), place.item)
            return ValueOrigin(f"{label}/{place.key}" if label else place.key, (attempt,))
        position = next(self._positions.setdefault(place.key, itertools.count()))
        is_unwinding = place.is_abandoned and sys.exc_info()[1] is not None  # ``finally`` runs at each suspension
        if place.is_stored or is_unwinding:
            return None
        return ValueOrigin(label, (ScopeAttempt(self._scope("after", place.key), b"", position),))

    @cached_property
    def _label(self) -> str:
        """Names this task in the stream of another, without revealing its id."""
        if self.caller is not None:
            return f"{self.caller.key}[{self.caller.member}]"
        return f"{self._run.task.name}[{self._scope().hex()}]"

    @cached_property
    def _plain_attempts(self) -> tuple[ScopeAttempt, ...]:
        if self._run.run_coroutine is None and not self._run.is_on_loop:  # only the hooks of a lost run are called
            return ()
        own_attempt = ScopeAttempt(self._scope(), self._token)
        caller = self.caller
        if caller is None:
            return (own_attempt,)
        # The retry of a call sends its tasks with new ids.
        member_scope = digest(caller.task_id, caller.key, caller.member)
        return (own_attempt, ScopeAttempt(member_scope, digest(caller.call_id, caller.attempt)))

    def _scope(self, *names: str) -> bytes:
        context = self._run.context
        return digest(context.id, context.replaced_task_nesting, *names)

    def schedule(self, writer: BufferedWriter) -> None:
        """See to it that what was added to a writer is stored before the run's outcome."""
        run = self._run
        if run.in_body and self.may_buffer:
            writer.flush_soon()
        elif run.in_body:
            with suppress(CeleriacError):  # the end of the run tries again
                writer.flush()
        elif run.is_on_loop and run.hooks is not None:
            run.hooks.defer("output", partial(self.afinish, self._state))
        else:
            self.finish(self._state)

    def flush(self) -> None:
        """See `OutputControl`."""
        for writer in [*self._streams.values()]:
            writer.flush()
        with suppress(CeleriacError):  # the result store may be down on its own
            self.states.flush()

    def restore_states(self) -> None:
        """See `OutputControl`."""
        write = self.skipped_state
        self.skipped_state = None
        if write is not None:
            self.states.add(str(self._run.context.id), write)
            if self._run.in_body:
                self.schedule(self.states)

    def finish(self, state: str) -> None:
        """See `OutputControl`."""
        if self._run.is_copy:
            return
        self._state = state
        if self.replaces_attempts:
            self._discard_attempts()
        for writer in [*self._streams.values()]:
            writer.finish(is_final=state in states.READY_STATES)
        self.states.finish()

    def _discard_attempts(self) -> None:
        own_id = str(self._run.context.id)
        task_ids = {own_id} if self.caller is None else {own_id, self.caller.task_id}
        ttl_s = open_lifetime_s(self._app, is_durable=self.caller is not None)
        for task_id in task_ids - self._streams.keys():
            with suppress(CeleriacError):  # the app may have no state store
                self._pages(task_id).discard(self._scope(), self._app.conf["result_stream_bytes_max"], ttl_s)

    async def afinish(self, state: str) -> None:
        """See `OutputControl`."""
        await run_in_thread(self.finish, state)

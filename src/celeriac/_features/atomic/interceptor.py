"""The worker's part in an atomic task, which lets a later delivery continue from the completion record."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from celeriac._client.protocols import TaskLike
from celeriac._core.engine.effects import FinalState
from celeriac._core.execution.failures import require_fit
from celeriac._core.logs import tasks as log_tasks
from celeriac._core.model import states
from celeriac._core.model.calls.dumped import DumpResult
from celeriac._core.model.calls.result_handle import tuple_if_handle
from celeriac._core.model.errors import EncodeError, ImproperlyConfigured, OperationalError
from celeriac._core.model.message import Receipt, Record, Requeue
from celeriac._core.model.runs.atomic import AtomicCall
from celeriac._core.model.runs.context import Run, stored_links
from celeriac._core.model.runs.run import JobResult
from celeriac._core.wire.arguments import is_array_result
from celeriac._core.wire.exceptions import format_exception
from celeriac._core.wire.records import RecordHead, decode_record, encode_success
from celeriac._core.wire.sealing import Sealing, seal, unseal
from celeriac._features.atomic.transaction import find_completion
from celeriac._settings.serializers import sealing_of
from celeriac.worker.child.env import ProcessEnv
from celeriac.worker.child.interceptors import UNAVAILABLE_DELAY_S, DeliveredCall, RunInterceptor

_YIELDING_ERRORS = frozenset(
    {"WorkerLostError", "TimeLimitExceeded", "MemoryLimitExceeded", "TaskRevokedError", "Terminated"}
)
"""The errors with which a node ends a task without knowing whether its body has committed.

If the call has a completion record, the error is dropped and the task succeeds.
"""
_HAD_ARRAYS = "had_arrays"
"""The key that says that the recorded value had arrays. It is among the links, as older workers expect just a pair."""


class AtomicRun:
    """Writes and reads the completion record for one run of an atomic task. Implements `AtomicControl`.

    The record has the body's return value only if `needs_value`, that is, if the value is stored as a result or may be
    passed on to other tasks. `sealing` says how the app signs or encrypts stored values.
    """

    def __init__(self, env: ProcessEnv, run: Run, receipt: Receipt, needs_value: bool, sealing: Sealing) -> None:
        self.call = AtomicCall(run.task.name, run.context.id or "", receipt)
        self.completion: Record | None = None
        """The record of an earlier run, if `AtomicInterceptor.admit` has looked it up and found it."""
        self.requeue_after_s = 0.0
        """The delay of the message, which `transaction.py` sets when it returns the message to its queue."""
        # `run` itself is not kept. It refers to this object, and only a garbage collection could free such a cycle.
        self._env = env
        self._context = run.context
        self._needs_value = needs_value
        self._sealing = sealing
        self._purpose = ("completion record", self.call.task, self.call.task_id)
        """What the seal binds the record to, so that it is refused as the record of any other call."""

    def encode(self, value: Any, dump: DumpResult | None) -> Record:
        """Return the completion record, with all that a later delivery needs in order to skip the body.

        That is the return value, the tasks that the body has sent (`children`), and the `links`: the chain, callbacks
        and error callbacks of the request, as far as the body may have changed them.
        """
        env = self._env
        children = [*map(tuple_if_handle, self._context.children)]
        head = RecordHead(self.call.task_id, children=children, serializer=env.serializer)

        value = tuple_if_handle(value) if self._needs_value else None
        links = stored_links(self._context)
        if is_array_result(value, dump):
            links[_HAD_ARRAYS] = True

        try:
            if dump is not None and self._needs_value:
                value = dump(value, env.serializer)
            record = encode_success(head, [value, links], env.clock.wall())
        except EncodeError:
            raise
        except Exception as error:  # serializers call user code
            raise EncodeError(format_exception(error)) from error

        require_fit(len(record.payload), env.results.body_bytes_max, "the result")
        return replace(record, payload=seal(self._sealing, self._purpose, record.payload))

    def replay(self, completion: Record) -> tuple[Any, bool]:
        """Restore what `encode` has recorded, and return the value and whether it had arrays. Raises DecodeError."""
        completion = replace(completion, payload=unseal(self._sealing, self._purpose, completion.payload))
        meta = decode_record(completion, self._env.accept | {self._env.serializer.content_type})
        value, links = meta.marked_result or meta.result
        had_arrays = links.pop(_HAD_ARRAYS, False)
        self._context.update(children=list(meta.children or ()), **links)
        log_tasks.commit_found(self.call.task_id, self.call.task)
        return value, had_arrays


class AtomicInterceptor(RunInterceptor):
    """Gives the run of an atomic task its `AtomicRun`, and lets a call that has committed succeed."""

    def __init__(self, delivery: DeliveredCall, task: TaskLike) -> None:
        self._delivery = delivery
        self._task = task

    def admit(self, final_state: FinalState | None) -> JobResult | FinalState | None:
        """Attach an `AtomicRun` to the run, and drop `final_state` if the call turns out to have committed.

        `final_state` is the state that the call is to end in without running its body, as after a crash. Returning
        None lets the run go ahead. It then continues from the completion record, if there is one.
        """
        builder = self._delivery.builder
        fields = builder.fields
        job = self._delivery.slot.job
        if job is None or (final_state is not None and final_state.error not in _YIELDING_ERRORS):
            return final_state

        needs_value = fields.is_linked or not builder.ignored
        receipt = Receipt(job.key, job.attempt)
        atomic_run = AtomicRun(builder.env, builder.run, receipt, needs_value, sealing_of(self._task.app.conf))
        builder.run.atomic = atomic_run

        # In an ordinary run, `perform_atomic` looks for the completion record when it begins the transaction.
        if final_state is None:
            return None

        try:
            atomic_run.completion = find_completion(self._task.app, atomic_run.call)
        except (OperationalError, ImproperlyConfigured) as error:
            log_tasks.message_postponed(fields.id, fields.task, error)
            return JobResult(states.REJECTED, Requeue(UNAVAILABLE_DELAY_S))
        if atomic_run.completion is None:
            return final_state
        return None  # the task has committed, so it succeeds

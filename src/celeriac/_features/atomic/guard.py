"""The completion record of an atomic task, from which a later delivery continues instead of running the body."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from celeriac._core.engine.effects import FinalState
from celeriac._core.execution.failures import require_fit
from celeriac._core.logs import tasks as log_tasks
from celeriac._core.model.atomic import AtomicCall
from celeriac._core.model.context import LINKS, Run
from celeriac._core.model.dumped import DumpResult
from celeriac._core.model.errors import EncodeError, ImproperlyConfigured
from celeriac._core.model.message import Receipt, Record
from celeriac._core.model.ports import Broker
from celeriac._core.model.result_handle import tuple_if_handle
from celeriac._core.model.run import Runnable
from celeriac._core.wire.exceptions import format_exception
from celeriac._core.wire.records import RecordHead, decode_record, encode_success
from celeriac.worker.child.env import ProcessEnv

_YIELDING_ERRORS = frozenset({"WorkerLostError", "TimeLimitExceeded", "TaskRevokedError", "Terminated"})
"""The final states that a node decides without knowing whether the body has committed."""


class AtomicRun:
    """Implements `AtomicControl`. The value is left out of the record unless `needs_value`."""

    def __init__(self, env: ProcessEnv, run: Run, receipt: Receipt, needs_value: bool) -> None:
        self.call = AtomicCall(run.task.name, run.context.id or "", receipt)
        self.completion: Record | None = None
        self.release_after_s = 0.0
        # Not the run, which refers to this object and must be freed without a garbage collection.
        self._env = env
        self._context = run.context
        self._needs_value = needs_value

    def encode(self, value: Any, dump: DumpResult | None) -> Record:
        """Return the record of the value, the tasks that were sent, and the changes to the workflow."""
        env = self._env
        attributes = vars(self._context)
        children = [*map(tuple_if_handle, self._context.children)]
        head = RecordHead(self.call.task_id, children=children, serializer=env.serializer)
        value = tuple_if_handle(value) if self._needs_value else None
        try:
            if dump is not None and self._needs_value:
                value = dump(value, env.serializer)
            links = {name: attributes[name] for name in LINKS & attributes.keys()}
            record = encode_success(head, [value, links], env.clock.wall())
        except EncodeError:
            raise
        except Exception as error:  # serializers call user code
            raise EncodeError(format_exception(error)) from error
        require_fit(len(record.payload), env.results.body_bytes_max, "the result")
        return record

    def replay(self, completion: Record) -> Any:
        """Restore what `encode` has recorded, and return the value."""
        meta = decode_record(completion, self._env.accept | {self._env.serializer.content_type})
        value, links = meta.marked_result or meta.result
        self._context.update(children=list(meta.children or ()), **links)
        log_tasks.commit_found(self.call.task_id, self.call.task)
        return value


def yields_to_commit(final: FinalState) -> bool:
    """Return whether a task whose body has committed succeeds instead of ending in this state."""
    return final.error in _YIELDING_ERRORS


def require_atomic_broker(broker: Broker, tasks: Mapping[str, Runnable]) -> None:
    """Raise ImproperlyConfigured if a task is atomic and the broker cannot commit with it."""
    if broker.transactions is not None and broker.facts.name in {"postgresql", "mysql"}:
        return
    for name, task in tasks.items():
        if task._celeriac.policy.is_atomic:
            raise ImproperlyConfigured(
                f"option atomic of task {name} needs the broker in the PostgreSQL or MySQL database that the task writes "
                f"to, and the broker is {broker.facts.name}; set broker_url to that database, or to django://"
            )

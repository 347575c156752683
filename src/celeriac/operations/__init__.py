"""What an operator can see and do (`app.operations`).

The command line, the console and the endpoints in `web/` offer the same actions, and these should behave alike
everywhere. Each action is therefore implemented once, in this package. The others only parse a request, call it and
print the answer (ADR 40).

There is one module for each subject, with its result types and one class whose methods are the actions. Read
`queues.py` first as an example. The checks of health, the warnings and the statistics are described in
`_core/monitoring/__init__.py`, the timeline of a job in `timeline/__init__.py`, and the move of a store in
`migrate/__init__.py`.

Keeping a failure
-----------------

A task that has finally failed can be retried only if its message still exists. The message is therefore kept as a
*failure*: a dead letter that is counted apart from the others (ADR 42). `worker/child/outcome.py` proposes that
verdict, and `_core/engine/settle.py` decides. Each store indexes its failures in a module such as
`adapters/redis/failures.py`, and `worker/node/failures.py` applies the limits on how many are kept.

RabbitMQ and the subclasses of `SimpleBroker` have no such index. They use that of their state store
(`adapters/base/state_failures.py`, ADR 76).

Retrying a failure
------------------

An operator may retry thousands of failures at once, so `letter_actions.py` works in the steps of bounded size that
`bulk.py` defines (ADR 43). `_core/monitoring/search.py` matches the search words that select them.

On some brokers, a retry publishes the message and then removes the failure. If it is killed in between, the next retry
would send the task again unnoticed. `letter_actions.py` therefore marks what it is sending, and finds the marks of a
killed retry.

The failure of a task has also failed the rest of its workflow. Before the broker requeues the message, `resume.py`
therefore withdraws the failure from the task's chords, and makes the later steps PENDING again (ADR 44).

A task that a durable task has called may have been repeated, replaced or undone since it failed. `called_tasks.py`
decides whether a filter may still retry it, and finds the failed callers and members that resume with it.

`AsyncResult.get` can raise before every failed member of a workflow is committed, or recorded in the history. So that a
retry which follows at once misses none of them, operations wait for those commits in `uncommitted.py`, and read the
failed steps from the broker in `failed_steps.py`.

Waiting tasks
-------------

A queue may be too long to read at once. `waiting.py` therefore moves or deletes its tasks one step at a time, through
the broker's `Backlog` (`_core/model/ports/backlog.py`, ADR 45). A *cursor* says where the next step begins;
`adapters/redis/backlog.py` explains the cursors on Redis. The rates of a queue come from `queue_counts.py`.

A call whose message is deleted, dropped or purged will never reach a worker, but its caller and its workflow may be
waiting for it. `ending.py` therefore ends such a call. A revoked call keeps its message. If that message is delayed and
something waits for it, `_core/control/revocation.py` makes it due, so that a worker ends the call at once.

One list of tasks
-----------------

The tasks of one tenant are spread over the queues, the workers, the journals, the failures and the history.
`task_list.py` reads each of these with the same filter, and `revoking.py` revokes what it finds (ADR 102).

Returning to Celery
-------------------

On Redis, some tasks wait in keys that Celery's workers do not read. For a project that goes back to Celery,
`hand_back.py` returns them to Celery's lists.

In the other direction, Celeriac takes over Celery's state. Its revocations arrive from running workers through
`worker/control/service.py` (mingle), and from their state files through `worker/control/celery_state.py`. The times of
its last periodic runs arrive through `beat/celery_file.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import InvalidArgument, NotFound
from celeriac._core.model.failures import FailureGroup
from celeriac._core.model.inspection import LogLine, Stack, StackFrame, TaskStack
from celeriac._core.model.ports import Broker
from celeriac._core.model.requirements import Requirements, Resource
from celeriac._core.monitoring.counts import QueueCounts, ReadyAge
from celeriac._core.monitoring.history import TaskHistory, TaskRun
from celeriac._core.monitoring.worker_registry import WorkerRecord
from celeriac._features.durable.journals.views import JournalEntry, JournalEvent, JournalView
from celeriac.operations.activity import ActivityOperations, ActivityPoint, ActivityReport, TaskTotals
from celeriac.operations.bulk import BulkAction, BulkReport
from celeriac.operations.connections import Connections
from celeriac.operations.dead_letters import DeadLetterOperations
from celeriac.operations.durable import DurableOperations, DurablePage, DurableTask, DurableWait
from celeriac.operations.failures import FailureList, FailureOperations, FailureSummary
from celeriac.operations.health import HealthOperations, HealthWarning
from celeriac.operations.letters import DeadLetterFilter, DeadTask, FailureFilter
from celeriac.operations.limits import LimitOperations, LimitStatus, LimitUse
from celeriac.operations.messages import TaskMessage
from celeriac.operations.queues import (
    QueueBinding,
    QueueKey,
    QueueOperations,
    QueueStats,
    WaitingCounts,
    WaitingPage,
    WaitingTask,
)
from celeriac.operations.release import ReleaseOperations, ReleaseReport, StrandedCalls
from celeriac.operations.results import GroupCounts, ResultOperations, TaskStatus
from celeriac.operations.running import CurrentRun
from celeriac.operations.servers import SchemaChange, ServerOperations
from celeriac.operations.stats import Outlier, RunStats, StatsOperations, StatsPoint, TaskStats
from celeriac.operations.task_list import TaskList
from celeriac.operations.tasks import ResultText, TaskAttempt, TaskDetails, TaskOperations
from celeriac.operations.timeline.model import Failure, Mark, Timeline, TimelineRow
from celeriac.operations.timeline.reading import TimelineOperations
from celeriac.operations.waiting import WaitingFilter
from celeriac.operations.workers import ActiveTask, PoolSlots, WorkerOperations, WorkerProcess, WorkerStatus
from celeriac.operations.workflow_graph import FailedStep, WorkflowGraph, WorkflowNode
from celeriac.operations.workflows import WorkflowOperations, WorkflowPage, WorkflowSummary
from celeriac.result.diagnosis import Reason

__all__ = [
    "ActiveTask",
    "ActivityPoint",
    "ActivityReport",
    "BulkAction",
    "BulkReport",
    "CurrentRun",
    "DeadLetterFilter",
    "DeadTask",
    "DurablePage",
    "DurableTask",
    "DurableWait",
    "FailedStep",
    "Failure",
    "FailureFilter",
    "FailureGroup",
    "FailureList",
    "FailureSummary",
    "GroupCounts",
    "HealthWarning",
    "InvalidArgument",
    "JournalEntry",
    "JournalEvent",
    "JournalView",
    "LimitStatus",
    "LimitUse",
    "LogLine",
    "Mark",
    "NotFound",
    "Operations",
    "Outlier",
    "PoolSlots",
    "QueueBinding",
    "QueueCounts",
    "QueueKey",
    "QueueStats",
    "ReadyAge",
    "Reason",
    "ReleaseReport",
    "Requirements",
    "Resource",
    "ResultText",
    "RunStats",
    "SchemaChange",
    "Stack",
    "StackFrame",
    "StatsPoint",
    "StrandedCalls",
    "TaskAttempt",
    "TaskDetails",
    "TaskHistory",
    "TaskMessage",
    "TaskRun",
    "TaskStack",
    "TaskStats",
    "TaskStatus",
    "TaskTotals",
    "Timeline",
    "TimelineRow",
    "WaitingCounts",
    "WaitingFilter",
    "WaitingPage",
    "WaitingTask",
    "WorkerProcess",
    "WorkerRecord",
    "WorkerStatus",
    "WorkflowGraph",
    "WorkflowNode",
    "WorkflowPage",
    "WorkflowSummary",
]


class Operations:
    """The operations on one app's queues, tasks and workers. Use `app.operations`. Thread-safe.

    Any method may raise `OperationalError` if a server cannot be reached, `ImproperlyConfigured` if a setting is wrong
    or missing, and `NotImplementedError` if the broker or the result store does not support the operation.

    Args:
        app: The app whose servers are used.
        make_broker: Returns the broker that workers consume from, not yet open.
        allow_pickle: If False, nothing is unpickled, even if the app accepts pickle.
    """

    def __init__(self, app: AppLike, make_broker: Callable[[], Broker], *, allow_pickle: bool = True) -> None:
        connections = Connections(app, make_broker, allow_pickle=allow_pickle)
        self._connections = connections
        self.results = ResultOperations(connections)
        """The stored states of tasks and groups."""
        self.workers = WorkerOperations(connections)
        """The workers that are online."""
        self.workflows = WorkflowOperations(connections, self.workers)
        """Chains, groups and chords."""
        self.tasks = TaskOperations(connections, self.workflows)
        """Single tasks, wherever they are."""
        self.queues = QueueOperations(connections, self.tasks)
        """Queues and the tasks that wait in them."""
        self.durable = DurableOperations(connections, self.tasks, self.workers)
        """The durable tasks that have not finished, and the retry of a failed one from a step."""
        self.failures = FailureOperations(connections, self.tasks)
        """The tasks that have failed and can be retried."""
        self.timelines = TimelineOperations(connections, self.tasks, self.workflows, self.workers, self.failures)
        """What a task has done over all its runs, what it waits for, and why it has failed."""
        self.dead_letters = DeadLetterOperations(connections, self.tasks)
        """The tasks that workers have given up or do not know."""
        self.task_list = TaskList(connections, self.queues, self.workers, self.durable, self.failures)
        """The tasks in every state under one search, as the console lists them."""
        self.limits = LimitOperations(connections)
        """The limits that hold for all workers together."""
        self.activity = ActivityOperations(connections)
        """The number of runs and of waiting tasks over time."""
        self.stats = StatsOperations(connections)
        """The wait, run time, CPU time and memory of each task over the last week."""
        self.health = HealthOperations(connections, self.queues, self.workers)
        """What is wrong now."""
        self.release = ReleaseOperations(connections)
        """Whether this code can run the calls that are stored."""
        self.servers = ServerOperations(connections)
        """The broker and the stores themselves."""

    @cached_property
    def without_pickle(self) -> Operations:
        """The same operations for a process that serves HTTP: they unpickle nothing, even if the app accepts pickle."""
        return Operations(self._connections.app, self._connections.make_broker, allow_pickle=False)

    def close(self) -> None:
        """Close the connections that the operations have opened. They are reopened on the next use."""
        self._connections.close()
        if "without_pickle" in vars(self):
            self.without_pickle.close()

"""What an operator can see and do (`app.operations`). The command line, the console and the gateway call only this.

There is one module for each subject, with its result types and one class whose methods are the actions.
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
    QueueLane,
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
from celeriac.operations.tasks import ResultText, TaskAttempt, TaskDetails, TaskOperations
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
    "NotFound",
    "Operations",
    "Outlier",
    "PoolSlots",
    "QueueBinding",
    "QueueCounts",
    "QueueLane",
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
    "TaskMessage",
    "TaskStack",
    "TaskStats",
    "TaskStatus",
    "TaskTotals",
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
        self.dead_letters = DeadLetterOperations(connections, self.tasks)
        """The tasks that workers have given up or do not know."""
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

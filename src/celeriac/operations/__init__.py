"""What an operator can see and do (`app.operations`).

The command line, the console and the endpoints in `web/` offer the same actions, and these should behave alike
everywhere. Each action is therefore implemented once, in this package. The others only parse a request, call it and
print the answer (docs/design/operating.md).

Each attribute of `Operations` is one class, whose methods are the actions on its subject. Read `waiting/queues.py` first
as an example. Users import the types of arguments and results from this module. The classes are grouped as follows:

- `tasks/` has single tasks by their ids, and the list of the tasks in every state.
- `timeline/` gives the account of a whole workflow.
- `workflows/` has the list of durable tasks, chains, groups and chords.
- `bundles/` has the list of bundles, their actions, and why one has not ended.
- `waiting/` has queues, limits, and the tasks that wait for them.
- `failed/` has the tasks that are over and kept for a retry: failures, dead letters and parked messages.
- `monitoring/` has workers, statistics and warnings.
- `deployment/` has the servers and the checks of a release, and `migrate/` moves a store.
- `gateway/` has what the HTTP gateway keeps in the stores.

The modules beside them are shared. `connections.py` opens the servers, `messages.py` describes a message,
`task_state.py` decides the state of a task, `state_words.py` has the word for each state, and `standing.py` decides what
can be done with it. `bulk.py` divides an action on many tasks into pages, and `unfinished.py` remembers those that were
stopped halfway. `undos.py` says what a durable task owes, and what an action would do to that.

Several of these packages, the command line and the console use the following terms:

- A *bulk action* changes all tasks of a selection. It does so in pages of bounded size, and its cursor is all that one
  page passes to the next.
- A *timeline* shows what a task has done, as rows in the order of time.
- A *tab* is the part of the list of tasks that has one state, such as ``waiting`` or ``failed``.
- A stored call is *stranded* if the present release cannot run it, for example because its task was renamed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property

from celeriac._client.protocols import AppLike
from celeriac._core.model.errors import InvalidArgument, NotFound
from celeriac._core.model.ports import Broker
from celeriac._core.model.runs.inspection import LogLine, Stack, StackFrame, TaskStack
from celeriac._core.model.stores.failures import FailureGroup
from celeriac._core.model.stores.requirements import Requirements, Resource
from celeriac._core.monitoring.counts import QueueCounts, ReadyAge
from celeriac._core.monitoring.history import TaskHistory, TaskRun
from celeriac._core.monitoring.oldest_calls import TaskAge
from celeriac._core.monitoring.worker_registry import WorkerRecord
from celeriac._features.durable.journals.views import JournalEntry, JournalEvent, JournalView
from celeriac.operations.bulk import BulkAction, BulkReport, PlanRow
from celeriac.operations.bundles.actions import BundleOperations
from celeriac.operations.bundles.reading import BundlePage, BundleStatus
from celeriac.operations.bundles.reasons import BundleReason
from celeriac.operations.connections import Connections
from celeriac.operations.deployment.release import ReleaseOperations, ReleaseReport, StrandedCalls
from celeriac.operations.deployment.servers import SchemaChange, ServerOperations
from celeriac.operations.failed.failures import FailureList, FailureOperations, FailureSummary
from celeriac.operations.failed.selection import DeadTask, FailureFilter
from celeriac.operations.messages import TaskMessage
from celeriac.operations.monitoring.activity import ActivityOperations, ActivityPoint, ActivityReport, TaskTotals
from celeriac.operations.monitoring.health import HealthOperations, HealthWarning
from celeriac.operations.monitoring.stats import Outlier, RunStats, StatsOperations, StatsPoint, TaskStats
from celeriac.operations.monitoring.workers import ActiveTask, PoolSlots, WorkerOperations, WorkerProcess, WorkerStatus
from celeriac.operations.tasks.details import TaskAttempt, TaskDetails, TaskOperations
from celeriac.operations.tasks.durable import DurableOperations
from celeriac.operations.tasks.listing import ListedTask, TaskCount, TaskFilter, TaskList, TaskPage, ValueCounts
from celeriac.operations.tasks.result_text import ResultText
from celeriac.operations.tasks.results import GroupCounts, ResultOperations, TaskStatus
from celeriac.operations.tasks.running import CurrentRun
from celeriac.operations.timeline.model import Failure, Mark, Timeline, TimelineRow, Undos
from celeriac.operations.timeline.reading import TimelineOperations
from celeriac.operations.waiting.actions import WaitingFilter
from celeriac.operations.waiting.limits import LimitOperations, LimitStatus, LimitUse
from celeriac.operations.waiting.queues import QueueBinding, QueueKey, QueueOperations
from celeriac.operations.waiting.reading import WaitingCounts, WaitingPage, WaitingTask
from celeriac.operations.waiting.trends import QueueStats
from celeriac.operations.workflows.canvases import Canvases
from celeriac.operations.workflows.graph import FailedStep, WorkflowGraph, WorkflowNode
from celeriac.operations.workflows.listing import WorkflowOperations
from celeriac.operations.workflows.model import (
    WorkflowCount,
    WorkflowError,
    WorkflowFilter,
    WorkflowPage,
    WorkflowSummary,
    WorkflowTab,
)
from celeriac.result.diagnosis import Reason
from celeriac.result.holders import LimitHolder

__all__ = [
    "ActiveTask",
    "ActivityPoint",
    "ActivityReport",
    "BulkAction",
    "BulkReport",
    "BundlePage",
    "BundleReason",
    "BundleStatus",
    "CurrentRun",
    "DeadTask",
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
    "LimitHolder",
    "LimitStatus",
    "LimitUse",
    "ListedTask",
    "LogLine",
    "Mark",
    "NotFound",
    "Operations",
    "Outlier",
    "PlanRow",
    "PoolSlots",
    "QueueBinding",
    "QueueCounts",
    "QueueKey",
    "QueueStats",
    "ReadyAge",
    "Reason",
    "ReleaseOperations",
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
    "TaskAge",
    "TaskAttempt",
    "TaskCount",
    "TaskDetails",
    "TaskFilter",
    "TaskHistory",
    "TaskMessage",
    "TaskPage",
    "TaskRun",
    "TaskStack",
    "TaskStats",
    "TaskStatus",
    "TaskTotals",
    "Timeline",
    "TimelineOperations",
    "TimelineRow",
    "Undos",
    "ValueCounts",
    "WaitingCounts",
    "WaitingFilter",
    "WaitingPage",
    "WaitingTask",
    "WorkerProcess",
    "WorkerRecord",
    "WorkerStatus",
    "WorkflowCount",
    "WorkflowError",
    "WorkflowFilter",
    "WorkflowGraph",
    "WorkflowNode",
    "WorkflowPage",
    "WorkflowSummary",
    "WorkflowTab",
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
        canvases = Canvases(connections)
        self.tasks = TaskOperations(connections, canvases)
        """Single tasks, wherever they are."""
        self.workflows = WorkflowOperations(connections, canvases, self.tasks)
        """Durable tasks with what they have called, and chains, groups and chords."""
        self.queues = QueueOperations(connections, self.tasks)
        """Queues and the tasks that wait in them."""
        self.bundles = BundleOperations(connections)
        """Named sets of calls, which are counted, paused and cancelled together."""

        self.durable = DurableOperations(connections, self.tasks)
        """The retry of a failed durable task from a step."""
        self.failures = FailureOperations(connections, self.tasks)
        """The tasks that can be retried: failures, dead letters and parked tasks."""
        self.timelines = TimelineOperations(connections, self.tasks, canvases, self.failures)
        """What a task has done over all its runs, what it waits for, and why it has failed."""
        self.task_list = TaskList(connections, self.queues, self.workers, self.failures)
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

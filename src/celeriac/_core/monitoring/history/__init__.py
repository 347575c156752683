"""The task history: a record of finished runs, which workers write to the state store (`worker_task_history`)."""

from celeriac._core.monitoring.history.runs import INTERRUPTED, Activity, RunFilter, RunPage, TaskRun, WorkflowStep
from celeriac._core.monitoring.history.search import TaskHistory

__all__ = ["INTERRUPTED", "Activity", "RunFilter", "RunPage", "TaskHistory", "TaskRun", "WorkflowStep"]

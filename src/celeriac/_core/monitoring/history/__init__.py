"""The task history: a record of finished runs, which workers write to the state store (`worker_task_history`).

Results can be read only by id, so they cannot tell an operator what has run. The history can be searched by time, task
and state. It is kept in a store with sorted keys (ADR 23).

Read `layout.py` first, which describes those keys. `worker/observers/history.py` records the runs of a worker,
`writer.py` stores them, and `search.py` reads them for `app.history`. `workflows.py` keeps the index of open and failed
workflows in the same store (ADR 46).
"""

from celeriac._core.monitoring.history.runs import INTERRUPTED, Activity, RunFilter, RunPage, TaskRun, WorkflowStep
from celeriac._core.monitoring.history.search import TaskHistory

__all__ = ["INTERRUPTED", "Activity", "RunFilter", "RunPage", "TaskHistory", "TaskRun", "WorkflowStep"]

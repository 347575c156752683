"""The task history: a record of finished runs, which workers write to the state store (`worker_task_history`).

Results can be read only by id, so they cannot tell an operator what has run. The history can be searched by time, task
and state. It is kept in a store with sorted keys (docs/design/operating.md).

Read `layout.py` first, which describes those keys. `worker/observers/history.py` records the runs of a worker,
`writer.py` stores them, and `search.py` reads them for `app.history`. `workflows.py` keeps the index of open and failed
workflows in the same store.

Terms
-----

- A *segment* holds runs of one worker that have the same task name, state and queue, and that ended at about the same
  time.
- A *term* is a key prefix that names one list of segments, such as that of all segments of one task.
- The *end* of a workflow is the task or the *final group* that runs last, whose id the sender gets.
- The *position* of a task in its workflow says whether the task is the end, is a member of it, or comes before it.
"""

from celeriac._core.monitoring.history.runs import INTERRUPTED, Activity, RunFilter, RunPage, TaskRun, WorkflowStep
from celeriac._core.monitoring.history.search import TaskHistory

__all__ = ["INTERRUPTED", "Activity", "RunFilter", "RunPage", "TaskHistory", "TaskRun", "WorkflowStep"]

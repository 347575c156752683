"""Functions that copy or move waiting task messages, under Celery's names. See `celeriac.app.migrate`."""

from celeriac.app.migrate import (
    MigrationState,
    QueuedMessage,
    StopFiltering,
    filter_callback,
    filter_status,
    migrate_task,
    migrate_tasks,
    move,
    move_by_idmap,
    move_by_taskmap,
    move_direct,
    move_direct_by_id,
    move_direct_by_idmap,
    move_direct_by_taskmap,
    move_task_by_id,
    republish,
    start_filter,
    task_id_eq,
    task_id_in,
)

State = MigrationState

__all__ = [
    "QueuedMessage",
    "State",
    "StopFiltering",
    "filter_callback",
    "filter_status",
    "migrate_task",
    "migrate_tasks",
    "move",
    "move_by_idmap",
    "move_by_taskmap",
    "move_direct",
    "move_direct_by_id",
    "move_direct_by_idmap",
    "move_direct_by_taskmap",
    "move_task_by_id",
    "republish",
    "start_filter",
    "task_id_eq",
    "task_id_in",
]

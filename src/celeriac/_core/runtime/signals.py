"""The signal objects, defined here so that every layer can send them. Users import `celeriac.signals`."""

from __future__ import annotations

from celeriac._core.runtime.dispatch import Signal, TaskSignal


def _signal(name: str, keywords: str = "", *, awaits: bool = False) -> Signal:
    return Signal(name=name, providing_args=keywords.split(), awaits=awaits)


def _task_signal(name: str, keywords: str) -> Signal:
    return TaskSignal(name=name, providing_args=keywords.split(), awaits=True)


# Sending a task. The sender is the task's name.

before_task_publish = _signal(
    "before_task_publish", "body exchange routing_key headers properties declare retry_policy"
)
"""A message is about to be published. Changes to `headers` are sent with it."""

after_task_publish = _signal("after_task_publish", "body headers exchange routing_key")
"""The broker has accepted a message."""

task_sent = _signal("task_sent", "task_id task args kwargs eta taskset")
"""An older form of `after_task_publish`."""

# Running a task. The sender is the task.

task_prerun = _task_signal("task_prerun", "task_id task args kwargs")
"""A task is about to run. It sees the context variables that receivers set."""

task_postrun = _task_signal("task_postrun", "task_id task args kwargs retval state")
"""A run has ended, whatever its outcome."""

task_success = _task_signal("task_success", "result runtime")
"""A task has returned."""

task_failure = _task_signal("task_failure", "task_id exception args kwargs traceback einfo")
"""A task has failed and will not be retried."""

task_retry = _task_signal("task_retry", "request reason einfo")
"""A task will be retried."""

task_internal_error = _task_signal("task_internal_error", "task_id args kwargs request exception traceback einfo")
"""An error has escaped from the code that runs a task."""

task_revoked = _task_signal("task_revoked", "request terminated signum expired")
"""A task was revoked or terminated, or has expired."""

# Receiving a message. The sender is the worker's consumer.

task_received = _task_signal("task_received", "request")
"""The worker has received a task."""

task_unknown = _task_signal("task_unknown", "message exc name id")
"""The worker has received a task that is not registered."""

task_rejected = _task_signal("task_rejected", "message exc")
"""The worker has received a message that is not a task."""

# The life of a worker.

import_modules = _signal("import_modules")
"""The app, which is the sender, is about to import its task modules."""

celeryd_init = _signal("celeryd_init", "instance conf options")
"""A worker is starting and has not read its settings yet. The sender is the node name."""

worker_init = _signal("worker_init")
"""A worker is starting. The sender is the worker."""

celeryd_after_setup = _signal("celeryd_after_setup", "instance conf")
"""Logging is set up, and queues can still be selected. The sender is the node name."""

worker_before_create_process = _signal("worker_before_create_process")
"""The main process is about to start a child."""

worker_process_init = _signal("worker_process_init", awaits=True)
"""A process that runs tasks has started. The sender is the node name."""

worker_ready = _signal("worker_ready")
"""The worker accepts tasks. The sender is its consumer."""

heartbeat_sent = _signal("heartbeat_sent")
"""The worker has sent a heartbeat."""

worker_shutting_down = _signal("worker_shutting_down", "sig how exitcode")
"""The worker was told to stop. The sender is the node name."""

worker_process_shutdown = _signal("worker_process_shutdown", "pid exitcode", awaits=True)
"""A child is about to exit. The sender is the node name."""

worker_shutdown = _signal("worker_shutdown")
"""The worker is about to exit. The sender is the worker."""

# Logging. The sender is None.

setup_logging = _signal("setup_logging", "loglevel logfile format colorize")
"""Logging is about to be set up. If this signal has a receiver, the handlers are left to it."""

after_setup_logger = _signal("after_setup_logger", "logger loglevel logfile format colorize")
"""The root logger has been set up."""

after_setup_task_logger = _signal("after_setup_task_logger", "logger loglevel logfile format colorize")
"""The parent of the task loggers has been set up."""

# The scheduler. The sender is its service.

beat_init = _signal("beat_init")
"""The scheduler is starting."""

beat_embedded_init = _signal("beat_embedded_init")
"""The scheduler is starting inside a worker."""

# The eventlet pool, which is the sender.

eventlet_pool_started = _signal("eventlet_pool_started")
"""The pool has started."""

eventlet_pool_apply = _signal("eventlet_pool_apply", "target args kwargs")
"""The pool is about to run a task."""

eventlet_pool_preshutdown = _signal("eventlet_pool_preshutdown")
"""The pool is about to wait for its remaining tasks."""

eventlet_pool_postshutdown = _signal("eventlet_pool_postshutdown")
"""The pool has stopped."""

# The command line.

user_preload_options = _signal("user_preload_options", "app options")
"""The options in ``app.user_options["preload"]`` have been parsed. The sender is the command."""

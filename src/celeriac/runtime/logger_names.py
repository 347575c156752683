"""The names of the loggers that carry the output of tasks. The ``celery`` package replaces them with Celery's."""

TASK = "celeriac.task"
"""The parent of all task loggers. Its log lines include the task's name and id."""
REDIRECTED = "celeriac.redirected"
"""The logger of what tasks print."""

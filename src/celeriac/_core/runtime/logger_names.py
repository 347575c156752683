"""The names of the loggers that are configured by name. The ``celery`` package replaces them with Celery's."""

PACKAGE = "celeriac"
"""The parent of the loggers of the worker and the client."""
TASK = "celeriac.task"
"""The parent of all task loggers. Its log lines include the task's name and id."""
REDIRECTED = "celeriac.redirected"
"""The logger of what tasks print."""

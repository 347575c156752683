"""Changes to Celeriac's classes that give them Celery's attributes. Importing a module applies its changes.

The import hook imports `worker` and `task_lines` when the worker is loaded, so that a client does not load it.
"""

from celery._patches import app, canvas, lenient_signatures, loggers, results, tasks  # noqa: F401 - for their effect

"""Changes to Celeriac's classes that give them Celery's attributes. Importing a module applies its changes.

The import hook imports the other modules after those that they change, so that a client does not load the worker.
"""

from celery._patches import app, canvas, lenient_signatures, loggers, requests, results, tasks  # noqa: F401 - for their effect

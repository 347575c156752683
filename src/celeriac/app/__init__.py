"""The application and its tasks: the classes `Celeriac` and `Task`, through which a program uses everything else.

The side that sends tasks and the worker do not import each other, and this package joins them. It loads the worker only
to configure or start one (`worker.py`).

Read `base.py` first, which has `Celeriac`, and then `task.py`, which has `Task`. `control.py` and `events.py` have
`app.control` and `app.events`, and `django.py` sets up Django and manages its database connections.
`django_caches.py` keeps its caches open between tasks. `exports.py` declares the names of the package `celeriac`.

Users subclass `Celeriac` and `Task`, and add attributes with names of their own, such as `models` or `_policy`. Any name
of the implementation, even one with an underscore, could collide with those. Whatever only Celeriac itself uses is
therefore in one attribute, `_celeriac`, whose classes are in `internals.py` and `task_internals.py`.

An option is *guessed* if Celeriac does not have it but people try it, usually because another task queue has it, such
as ``retry=5``. It causes a warning that names the right option.
"""

from __future__ import annotations

from celeriac._client.integration import Integration
from celeriac._core.model.runs.context import Context
from celeriac._settings import Settings
from celeriac.app.base import Celeriac, Celery

__all__ = ["Celeriac", "Celery", "Context", "Integration", "Settings"]

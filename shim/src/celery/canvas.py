"""An alias of `celeriac.canvas`."""

from typing import Any

from celeriac.canvas import *  # noqa: F403
from celeriac.canvas import chain as _chain  # noqa: F401 - what packages compare the class of a signature with
from celeriac.canvas import chord as _chord  # noqa: F401 - as above
from celery._patches.canvas import maybe_signature  # type: ignore[no-redef]  # noqa: F401 - replaces the stricter one


def task_name_from(task: Any) -> Any:
    """Return the name of a task that is given as itself or by its name."""
    return task.name if hasattr(task, "name") else task

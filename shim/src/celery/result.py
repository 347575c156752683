"""An alias of `celeriac.result`."""

from typing import Any

from celeriac.result import *  # noqa: F403
from celeriac.result import E_WOULD_BLOCK, GroupResult

E_WOULDBLOCK = E_WOULD_BLOCK


class TaskSetResult(GroupResult[Any]):
    """A `GroupResult` with the attribute names of Celery 2 and 3."""

    taskset_id = property(lambda self: self.id)
    subtasks = property(lambda self: self.results)
    total = property(len)

    @classmethod
    def restore(cls, *args: Any, **options: Any) -> Any:
        """Return the result set saved under an id, or None if there is none."""
        found = super().restore(*args, **options)
        return found and cls(found.id, found.results, app=found.app)

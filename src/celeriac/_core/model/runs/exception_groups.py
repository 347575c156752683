"""Exception groups, which Python has from 3.11 on."""

from __future__ import annotations

import builtins
from collections.abc import Sequence
from typing import Any

from celeriac._core.model.errors import SoftTimeLimitExceeded, TaskPredicate
from celeriac._core.model.marks.durable import Replacing

_GROUP: Any = getattr(builtins, "BaseExceptionGroup", ())
_CONTROLS = (TaskPredicate, Replacing)


def members_of(error: BaseException) -> Sequence[BaseException]:
    """Return the members of an exception group, or nothing for another exception."""
    return getattr(error, "exceptions", ()) if isinstance(error, _GROUP) else ()


def ungrouped(error: BaseException) -> BaseException:
    """Return the first member of a group whose members all control the task's outcome, and otherwise `error`.

    A task group wraps whatever leaves its block, such as the exception of `Task.retry`.
    """
    members = [ungrouped(member) for member in members_of(error)]
    return members[0] if members and all(isinstance(member, _CONTROLS) for member in members) else error


def soft_limit_in(error: BaseException) -> SoftTimeLimitExceeded | None:
    """Return the soft time limit that is the only error in a group, at any depth, or None.

    Before Python 3.13, a `TaskGroup` wraps it, because it takes no subclass of `CancelledError` for a cancellation.
    """
    match members_of(error):
        case [SoftTimeLimitExceeded() as limit]:
            return limit
        case [member]:
            return soft_limit_in(member)
        case _:
            return None

"""The refusal of a pause of a key that would stop nothing.

A broker pauses lanes, and the lane of a task with `fair_by` is by that key alone. A pause of the key of its limit, or of
its `then_by`, would be stored and listed while every call goes on. But a key may also be paused before its task is
deployed, from a program without the tasks, or for calls that bring a `fair_key` of their own. So a pause is refused
only if all of these hold:

1. No known task waits by exactly the parameters of the key. A task of another queue counts too, because its calls can
   be sent or moved to this one.
2. A known task of the queue takes these parameters, but waits by others.
3. No call in the queue waits under the key.
"""

from __future__ import annotations

from celeriac._core.model.advice.tolerance import warn_no_effect
from celeriac._core.model.errors import InvalidArgument, NotFound
from celeriac._core.model.ports import Lanes
from celeriac.operations.connections import Connections
from celeriac.operations.waiting.actions import WaitingFilter
from celeriac.operations.waiting.reading import QueueReader
from celeriac.operations.waiting.selection import LaneSelection, check_key_names, lane_key_names, tasks_outside


def refuse_pause_without_effect(connections: Connections, lanes: Lanes, queue: str, selection: LaneSelection) -> None:
    """Raise InvalidArgument if a pause meets the three conditions of the module's docstring."""
    waits_by = {policy.name: lane_key_names(policy) for policy in connections.policies()}
    is_lane_name = not selection.key
    if is_lane_name or any(selection.key.keys() == set(names) for names in waits_by.values()):
        return

    reader = QueueReader(connections)
    waiting_tasks = reader.count(queue, None, by=None, whole=False).counts
    outside = [name for name in tasks_outside(connections, queue, selection.key, waiting_tasks) if waits_by.get(name)]
    if not outside or selection.has_calls(lanes, queue) or _has_delayed_call(reader, queue, selection):
        return

    # The values stay out of the error, because they may be secret.
    task = outside[0]
    raise InvalidArgument(
        "key",
        f"a pause by {' and '.join(selection.key)} would stop nothing in the queue {queue}, because the calls of {task} "
        f"wait by {' and '.join(waits_by[task])}. Pause such a key or the task, or hold one key of a limit with its "
        "cooldown. For a task that is not deployed yet, force the pause (force=True, or --force).",
    )


def warn_of_misspelled_name(connections: Connections, key: str) -> None:
    """Issue a `NoEffectWarning` if a name in a key is a typo. It is not refused, because a script may prepare a deploy."""
    try:
        check_key_names(connections, key)
    except NotFound as typo:
        warn_no_effect(f"the key is paused, but {typo.message}")


def _has_delayed_call(reader: QueueReader, queue: str, selection: LaneSelection) -> bool:
    """Return whether a delayed call has the key as its `fair_key`. Its lane shows such a call only when it is due."""
    (lane,) = selection.fair_lanes
    page = reader.search(queue, WaitingFilter(state="delayed", search=lane), limit=1, cursor=None, whole=False)
    return bool(page.tasks)

"""Whether a ready call waits for a slot, and how many of the slots its own key has."""

from __future__ import annotations

from celeriac._client.protocols import AppLike
from celeriac._core.limits.lanes import fair_ending
from celeriac._core.model.message import Message
from celeriac._core.model.ports import Broker
from celeriac._core.rules.durations import duration_in_words
from celeriac.result.places import CLAIMED_MAX
from celeriac.result.worker_answers import WorkerAnswers

_LONG_RUN_S = 1.0
_SHARE = "while other keys wait, a key with slower tasks than theirs gets only its share of the slots"


def describe_slots(app: AppLike, broker: Broker, message: Message, workers: WorkerAnswers) -> str:
    """Return a sentence without its period if all slots that could run a call are busy, or else an empty text."""
    task = app.tasks.get(message.task)
    slots = workers.slots(message.queue, None if task is None else task._celeriac.policy.pool)
    if slots is None or not slots.total or slots.busy < slots.total:
        return ""

    busy = (
        "The only slot of its workers is busy"
        if slots.total == 1
        else f"All {slots.total} slots of its workers are busy"
    )
    return busy + _describe_share(app, broker, message, workers)


def _describe_share(app: AppLike, broker: Broker, message: Message, workers: WorkerAnswers) -> str:
    """Return a clause on the running calls that have the same value of `fair_by`, or an empty text without one."""
    ending = fair_ending(message.lane)
    if not ending:
        return ""

    assert broker.admin is not None
    claimed = broker.admin.peek(message.queue, CLAIMED_MAX, "claimed")
    own_ids = {view.message.id for view in claimed if fair_ending(view.message.lane) == ending}
    own_calls = [call for call in workers.running().calls if call.id in own_ids]
    if not own_calls:  # short runs, and those of at-most-once tasks, cannot be matched, so this does not mean none
        return ""

    now = app._celeriac.times.wall()
    longest_s = max(now - (call.started_at or now) for call in own_calls)
    if longest_s < _LONG_RUN_S:
        return f", {len(own_calls)} with its key"
    return f", {len(own_calls)} with its key, for up to {duration_in_words(round(longest_s))} so far; {_SHARE}"

"""Whether a ready call waits for a slot, and which keys have the slots."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection

from celeriac._client.protocols import AppLike
from celeriac._core.limits.lanes import fair_ending
from celeriac._core.model.message import Message
from celeriac._core.model.ports import Broker
from celeriac._core.rules.durations import duration_in_words
from celeriac.result.line_keys import fair_key_text, key_noun
from celeriac.result.places import CLAIMED_MAX
from celeriac.result.worker_answers import WorkerAnswers

_LONG_RUN_S = 1.0
_NAMED_MAX = 3
_SHARE = "while other keys wait, a key with slower tasks than theirs gets only its share of the slots"


def describe_slots(
    app: AppLike, broker: Broker, message: Message, workers: WorkerAnswers, accept: Collection[str]
) -> str:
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
    return busy + _describe_shares(app, broker, message, workers, accept)


def _describe_shares(
    app: AppLike, broker: Broker, message: Message, workers: WorkerAnswers, accept: Collection[str]
) -> str:
    """Return clauses on the keys of `fair_by` with the most running calls, and on that of the waiting call.

    Short runs, and those of at-most-once tasks, cannot be matched with a message, so a key that is left out may have some.
    """
    assert broker.admin is not None
    started_at = {call.id: call.started_at for call in workers.running().calls}
    claimed = (view.message for view in broker.admin.peek(message.queue, CLAIMED_MAX, "claimed"))
    running = [each for each in claimed if each.id in started_at and fair_ending(each.lane)]
    if not running:
        return ""

    own_ending = fair_ending(message.lane)
    examples = {fair_ending(each.lane): each for each in running}

    def words_for(ending: str) -> str:
        whose = "its" if ending == own_ending else "another"
        return fair_key_text(app, examples[ending], accept) or f"{whose} {key_noun(app, examples[ending])}"

    counts = Counter(fair_ending(each.lane) for each in running).most_common()
    named = [
        (ending, count) for rank, (ending, count) in enumerate(counts) if rank < _NAMED_MAX or ending == own_ending
    ]
    text = ": " + ", ".join(f"{count} with {words_for(ending)}" for ending, count in named)

    now = app._celeriac.times.wall()
    own_runs_s = [now - (started_at[each.id] or now) for each in running if fair_ending(each.lane) == own_ending]
    longest_s = max(own_runs_s, default=0.0)
    if longest_s < _LONG_RUN_S:
        return text
    return f"{text}; the longest run with {words_for(own_ending)} has taken {duration_in_words(round(longest_s))} so far; {_SHARE}"

"""When a call that waits for a cluster-wide rate will start, from the calls that wait now.

The call starts at the next token, plus one interval for each call that gets a token before it. Those are the calls ahead
of it in its lane, the turns that other lanes get meanwhile, and the calls that workers hold. With 20 calls ahead and the
weight 2, its lane needs 10 whole turns, in which a lane with the weight 3 starts 30 calls.

What is known only in part widens the range: a call that is sure to come first counts for both ends, and one that may
counts only for the upper end. The range assumes that workers have slots, that no other limit begins to bind, and that
no later call, step or `Limit.acquire` gets ahead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from math import ceil

from celeriac._client.protocols import AppLike
from celeriac._core.limits.buckets import cost_of, is_used_up
from celeriac._core.limits.lanes import LIMIT, fair_ending
from celeriac._core.limits.table import LimitTable, StoredBucket
from celeriac._core.model.errors import CeleriacError
from celeriac._core.model.message import Message
from celeriac._core.model.ports import Broker, Lanes
from celeriac._core.rules.durations import duration_in_words
from celeriac.result.places import Place
from celeriac.result.rivals import Rival, RivalFinder
from celeriac.result.turn_reasons import read_weights
from celeriac.result.worker_answers import WorkerAnswers

_MARGIN_S = 2.0
"""The upper end allows this much for a worker to claim the call and ask for its token."""
_SPARE_ROUNDS = 1
"""Each end allows for this many further rounds, because a turn may be under way and the order of turns can change."""
_ABOUT_SHARE = 0.2
"""Ends that differ by at most this share of the later one are given as one time."""


def start_range(
    app: AppLike,
    broker: Broker,
    workers: WorkerAnswers,
    *,
    message: Message,
    rate: StoredBucket,
    place: Place,
    accept: Collection[str],
) -> tuple[float, float] | None:
    """Return the least and the most seconds until a rate lets a call start, or None if that cannot be told.

    Args:
        app: The app, whose tasks are imported.
        broker: The open broker, which has lanes.
        workers: They tell which claimed calls have started.
        message: The call's message.
        rate: The only bucket of the call that is used up.
        place: The call's place in its lane.
        accept: The formats in which arguments may be decoded.
    """
    assert broker.lanes is not None
    finder = RivalFinder(app, broker, rate, accept)
    own = finder.rival_of(message, due=place.most + 1)
    if own is None or not finder.fixes_key(message):  # nobody knows how many of the calls ahead have its key
        return None

    found = finder.find(message)
    if found is None:
        return None
    rivals, unread_count = found

    other_buckets = _read_other_buckets(app, [own, *rivals])
    if other_buckets is None:
        return None
    now = app._celeriac.times.wall()
    closed_ids = {name for name, bucket in other_buckets.items() if is_used_up(bucket.limit, bucket.record, now)}

    turns = _Turns(app, broker.lanes, own)
    least = (
        turns.least(place, [each for each in rivals if _is_sure(each, closed_ids)]) if _is_sure(own, closed_ids) else 0
    )

    held = _unstarted([each for each in finder.claimed() if each.id != message.id], workers)
    # A held call may go back to the front of its lane. One with the same key then takes a turn of the call's own.
    own_held_count = sum(fair_ending(each.lane) == fair_ending(message.lane) for each in held)
    most = turns.most(place.most + own_held_count, rivals) + len(held) - own_held_count + unread_count
    most += ceil(cost_of([waiter for waiter in rate.record.waiters if waiter.is_step and waiter.until > now]))

    interval_s = rate.limit.interval_s
    next_token_s = max(0.0, rate.record.next_token_at(interval_s) - now)
    slower_s = _wait_for_slower_rates_s(own, rivals, other_buckets, interval_s, held_count=len(held))
    return next_token_s + least * interval_s, next_token_s + most * interval_s + slower_s + _MARGIN_S


def range_in_words(least_s: float, most_s: float) -> str:
    """Return text such as ``about 9 minutes`` or ``2 minutes to 7 hours``."""
    if least_s < 1:
        return f"at most {duration_in_words(ceil(most_s))}"
    if most_s - least_s <= max(2 * _MARGIN_S, most_s * _ABOUT_SHARE):
        return f"about {duration_in_words(round((least_s + most_s) / 2))}"
    return f"{duration_in_words(int(least_s))} to {duration_in_words(ceil(most_s))}"


def _unstarted(claimed: Sequence[Message], workers: WorkerAnswers) -> list[Message]:
    running_ids = {call.id for call in workers.running().calls} if claimed else ()
    return [message for message in claimed if message.id not in running_ids]


def _read_other_buckets(app: AppLike, rivals: Sequence[Rival]) -> dict[str, StoredBucket] | None:
    """Return the `Rival.other_buckets` by their ids, or None if the state store cannot be read."""
    wanted = {name: bucket for rival in rivals for name, bucket in rival.other_buckets.items()}
    try:
        buckets = LimitTable(app._celeriac.state_store.open("a cluster-wide limit")).observe_buckets([*wanted.values()])
    except CeleriacError:
        return None
    return {bucket.id: bucket for bucket in buckets}


def _is_sure(rival: Rival, closed_ids: Collection[str]) -> bool:
    """Return whether a lane will take a token in each of its turns, given the other buckets that are used up."""
    if rival.has_mixed_keys and closed_ids:  # any number of its calls may have one of those
        return False
    return rival.is_uniform and not any(name in closed_ids for name in rival.other_buckets)


def _wait_for_slower_rates_s(
    own: Rival, rivals: Sequence[Rival], buckets: Mapping[str, StoredBucket], interval_s: float, held_count: int
) -> float:
    """Return the most that a call waits for slower rates which all calls of its lane have, and which are free just now."""
    if own.has_mixed_keys:
        return 0.0

    wait_s = 0.0
    for name in own.other_buckets:
        other_interval_s = buckets[name].limit.interval_s
        if other_interval_s > interval_s:
            count = held_count + sum(each.due for each in (own, *rivals) if name in each.other_buckets)
            wait_s += count * other_interval_s
    return wait_s


class _Turns:
    """Counts the calls that start before one call, given its place in its lane and the rivals of that lane.

    The lanes whose calls come from one fair lane share the turn of that lane.

    But where the calls of one task and key come from several fair lanes, a worker may give them one turn together, in
    which their lanes take turns. The *neighbours* of the call's lane are those with its task and key. Each end of the
    range holds for both orders.
    """

    def __init__(self, app: AppLike, lanes: Lanes, own: Rival) -> None:
        self._own = own
        self._urgency_of = lanes.urgency_of
        self._weights = read_weights(app)

    def least(self, place: Place, sure_rivals: Sequence[Rival]) -> int:
        """Return how many calls are sure to start first."""
        if place.has_urgent:  # no other lane gets a turn while those calls start, and their number is not known
            return place.least
        peers = [each for each in sure_rivals if self._is_peer(each)]
        rounds = max(0, place.least // self._weight_of(self._own) - _SPARE_ROUNDS)

        by_fair_lane = _sum_of_shares(
            [each for each in peers if not self._has_same_fair_lane(each)],
            group_of=lambda each: fair_ending(each.first.lane) or each.first.lane,
            turns_of=lambda each: rounds * self._least_weight_of(each),
        )
        by_task_and_key = _sum_of_shares(
            peers,
            group_of=lambda each: each.first.lane if self._is_neighbour(each) else _limit_lane_of(each),
            turns_of=lambda each: rounds * self._least_weight_of(each) if self._is_neighbour(each) else rounds,
        )
        return place.least + min(by_fair_lane, by_task_and_key)

    def most(self, ahead: int, rivals: Sequence[Rival]) -> int:
        """Return how many calls may start first, if this many of its own lane do."""
        rivals = [each for each in rivals if not self._is_behind(each)]

        sharing_turn = [each for each in rivals if self._has_same_fair_lane(each)]
        of_fair_lane = ahead + sum(self._share(each, ahead + 1) for each in sharing_turn)
        rounds = ceil((of_fair_lane + 1) / self._least_weight_of(self._own)) + _SPARE_ROUNDS

        neighbours = [each for each in rivals if self._is_neighbour(each)]
        of_task_and_key = ahead + sum(self._share(each, rounds * self._weight_of(each)) for each in neighbours)
        rounds = max(rounds, of_task_and_key + 1)

        others = [each for each in rivals if not self._is_neighbour(each)]
        return of_task_and_key + sum(self._share(each, rounds * self._weight_of(each)) for each in others)

    def _share(self, rival: Rival, turns: int) -> int:
        """Return the most calls that a rival starts while it has this many turns."""
        # A call that is in no lane of a limit has yet to join the end of one.
        is_in_line = self._own.first.lane.startswith(LIMIT)
        may_join = not is_in_line and fair_ending(rival.first.lane) == fair_ending(self._own.first.lane)
        return min(rival.due, turns) if self._is_peer(rival) and not may_join else rival.due

    def _weight_of(self, rival: Rival) -> int:
        return self._weights.of(rival.first.lane)

    def _least_weight_of(self, rival: Rival) -> int:
        return self._weight_of(rival) if rival.keeps_weight else 1

    def _is_peer(self, rival: Rival) -> bool:
        """Return whether a rival takes turns with the call's lane, which needs the same workers and the same priority."""
        own, first = self._own.first, rival.first
        return first.queue == own.queue and self._urgency_of(first.priority) == self._urgency_of(own.priority)

    def _is_behind(self, rival: Rival) -> bool:
        own, first = self._own.first, rival.first
        return first.queue == own.queue and self._urgency_of(first.priority) < self._urgency_of(own.priority)

    def _has_same_fair_lane(self, rival: Rival) -> bool:
        ending = fair_ending(self._own.first.lane)
        return bool(ending) and fair_ending(rival.first.lane) == ending

    def _is_neighbour(self, rival: Rival) -> bool:
        return _limit_lane_of(rival) == _limit_lane_of(self._own)


def _limit_lane_of(rival: Rival) -> str:
    """Return the name of a rival's lane without the part for its fair lane. It is empty for a fair lane itself."""
    lane = rival.first.lane
    return lane.removesuffix(fair_ending(lane)) if lane.startswith(LIMIT) else ""


def _sum_of_shares(rivals: Sequence[Rival], group_of: Callable[[Rival], str], turns_of: Callable[[Rival], int]) -> int:
    """Return the calls that groups of rivals start, if each group has only the turns of one of its members."""
    dues: Counter[str] = Counter()
    turns: dict[str, int] = {}
    for rival in rivals:
        group = group_of(rival)
        dues[group] += rival.due
        turns[group] = min(turns_of(rival), turns.get(group, turns_of(rival)))
    return sum(min(due, turns[group]) for group, due in dues.items())

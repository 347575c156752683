"""Claims from many queues, of which most are usually empty.

The script that claims messages examines each queue that the request names, so its cost grows with their number. A
consumer with many queues therefore first makes a survey: it asks with EXISTS which queues have messages, and for a
short time names only those.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from itertools import chain, compress, dropwhile, islice
from typing import Any, NamedTuple

from celeriac._core.model.message import Settlement, SettleResult
from celeriac._core.runtime.batches import batched
from celeriac.adapters.base.errors import STORE_ERRORS
from celeriac.adapters.base.priorities import QueueOrder
from celeriac.adapters.redis.claims import RedisClaims
from celeriac.adapters.redis.client.errors import ServerError
from celeriac.adapters.redis.client.shared import SharedRedisConnection
from celeriac.adapters.redis.client.transport import Command, pack
from celeriac.adapters.redis.keys import RedisKeys
from celeriac.adapters.redis.lease_scripts import NO_DEMAND, ClaimDemand, IdleNotice

FEW_QUEUES = 100
"""Up to this number, examining all queues in each claim costs less than the requests of surveys."""
_VALID_S = 0.8
"""How long a survey is used while claims get all that they request. Messages in other queues are noticed this late."""
_QUEUES_PER_GROUP = 50
_SPARE_QUEUES = 8
"""A claim names this many more queues than it wants messages, because other consumers may have emptied some."""


class _KeyGroup(NamedTuple):
    """Keys about which one command asks."""

    level: int | None
    """The level of lists, or None for the keys of lanes, delays and the priority "high"."""
    keys_by_queue: Mapping[str, Sequence[str]]


class _Survey(NamedTuple):
    """The queues that had messages."""

    plain: frozenset[str] = frozenset()
    """The queues whose messages are all in one list, that of the lowest priority that the survey has found anywhere.

    They simply take turns, so a claim needs to name only the next few of them.
    """
    others: frozenset[str] = frozenset()
    """The queues with a higher priority, lanes or delayed messages.

    Every claim names all of these, because only the script can tell whether their messages come first.
    """
    valid_until: float = 0.0


class SurveyedQueues:
    """The queues of a consumer that has more than `FEW_QUEUES`, which take turns. Thread-safe."""

    def __init__(
        self,
        claims: RedisClaims,
        shared: SharedRedisConnection,
        keys: RedisKeys,
        queues: Sequence[str],
        order: QueueOrder,
    ) -> None:
        self._claims = claims
        self._shared = shared
        self._order = order
        self.queues = tuple(queues)

        self._groups: list[_KeyGroup] = []
        for names in batched(self.queues, _QUEUES_PER_GROUP):
            own_keys = {queue: (keys.due(queue), keys.lanes(queue).entries, keys.high(queue)) for queue in names}
            self._groups.append(_KeyGroup(None, own_keys))
            for level in keys.levels:
                self._groups.append(_KeyGroup(level, {queue: (keys.list_of(queue, level),) for queue in names}))

        self._commands: list[Command] = [("SMEMBERS", keys.paused)]
        self._commands += [("EXISTS", *chain(*group.keys_by_queue.values())) for group in self._groups]
        self._packed_commands = pack(self._commands)
        self._survey = _Survey()

    def settle_and_claim(
        self, settlements: Sequence[Settlement], limit: int, idle_notice: IdleNotice | None
    ) -> SettleResult:
        """Settle and claim like `RedisClaims.settle_and_claim`. Fewer than `limit` messages are returned only after a new survey."""
        # First claim from the queues of the last survey, if that is still valid.
        is_valid = time.monotonic() < self._survey.valid_until
        likely_queues = self._next_queues(limit, limit + _SPARE_QUEUES) if is_valid else ()
        settled = SettleResult()
        if likely_queues:
            settled = self._claims.settle_and_claim(settlements, ClaimDemand(likely_queues, limit))
            if settled.deliveries:
                self._widen_if_passed_over(likely_queues, settled.deliveries[-1].message.queue)
        elif settlements:  # before the survey, which has to see their follow-ups
            settled = self._claims.settle_and_claim(settlements, NO_DEMAND)
        missing_count = limit - len(settled.deliveries)
        if missing_count <= 0:
            return settled

        # That was not enough, so make a new survey, and claim the rest from all the queues that it finds.
        try:
            self._survey = self._new_survey()
            demand = ClaimDemand(self._next_queues(limit, len(self.queues)), missing_count, idle_notice=idle_notice)
            deliveries = (*settled.deliveries, *self._claims.settle_and_claim((), demand).deliveries)
        except STORE_ERRORS:
            self._claims.error_epoch += 1  # so the caller polls again, and gets the error then
            if settlements or settled.deliveries:
                return settled
            raise
        # The second claim may have found the lease lost, and with it the messages of the first.
        unacked = self._claims.owner.unacked
        return SettleResult(
            settled.stale, tuple(delivery for delivery in deliveries if delivery.receipt.key in unacked)
        )

    def _next_queues(self, limit: int, plain_max: int) -> list[str]:
        """Return the queues that had messages in the order of their turns, with at most `plain_max` plain ones."""
        survey = self._survey
        queues = self._order.arrange(self.queues, limit)
        plain = islice(filter(survey.plain.__contains__, queues), plain_max)
        return list(filter(survey.others.union(plain).__contains__, queues))

    def _widen_if_passed_over(self, named_queues: Sequence[str], last_served: str) -> None:
        """Name all plain queues until the next survey, if a claim has got past all the plain ones that it named.

        That is so if neither `last_served` nor any queue after it is plain. The named plain queues may be empty then,
        and naming only them again would leave out the plain queues that still have messages.
        """
        survey = self._survey
        unreached = dropwhile(last_served.__ne__, named_queues)
        if survey.plain and survey.plain.isdisjoint(unreached):
            self._survey = survey._replace(plain=frozenset(), others=survey.others | survey.plain)

    def _new_survey(self) -> _Survey:
        """Ask about each group, and then about the queues of those that are not empty.

        An error reply counts as if the keys existed, so that the script examines their queue.
        """
        valid_until = time.monotonic() + _VALID_S
        paused_names, *counts = self._run(self._commands, self._packed_commands)
        groups = list(compress(self._groups, counts))
        if not groups:
            return _Survey()

        candidates = [(queue, group.level) for group in groups for queue in group.keys_by_queue]
        counts = self._run([("EXISTS", *keys) for group in groups for keys in group.keys_by_queue.values()])

        paused = set() if isinstance(paused_names, ServerError) else set(paused_names)
        filled = list(compress(candidates, counts))
        lists = [(queue, level) for queue, level in filled if level is not None and queue.encode() not in paused]
        last_level = max((level for _, level in lists), default=0)
        others = {queue for queue, level in filled if level is None}
        others.update(queue for queue, level in lists if level < last_level)
        plain = {queue for queue, _ in lists} - others
        return _Survey(frozenset(plain), frozenset(others), valid_until)

    def _run(self, commands: Sequence[Command], packed: bytes = b"") -> list[Any]:
        return self._shared.run(commands, self._claims.settle_timeout_s, packed)

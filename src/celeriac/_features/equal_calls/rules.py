"""The rules by which a worker decides which of several equal calls runs (ADR 91).

The `KeyHistory` of a key remembers the latest calls that have started, the *owners*, and the latest bursts of debounced
calls. The functions here add a call to that history, and find the owners whose run can stand for it. For a unique task,
those were sent within `unique_for` of the call. For a debounced task, they were sent later than the call, and have
started late enough to see what its sender had written. Times are POSIX seconds.
"""

from __future__ import annotations

from collections.abc import Collection
from operator import attrgetter

from msgspec import Struct
from msgspec.structs import replace

from celeriac._core.model.equal_calls import SendStamp
from celeriac._core.model.policy import Debounce, Uniqueness

_REMEMBERED_MAX = 16
"""The number of owners, and of bursts, that a key keeps. A call that belongs to an older one may run."""
_FALLBACKS_MAX = 3
_GATHER_S = 1.0
"""How long an overdue debounced call waits after its arrival, so that later calls in the same backlog are seen."""
_POLL_MIN_S = 0.5
_POLL_MAX_S = 900.0
_POLL_FRACTION = 0.1


class ComparedCall(Struct, frozen=True, omit_defaults=True):
    """What the rules need to know of a call."""

    id: str
    stamp: SendStamp
    periodic_entry: str = ""
    root_id: str = ""
    nesting: int = 0
    """The number of replacements that have led to it."""
    started_at: float = 0.0
    """Set for an owner."""
    runs_for: tuple[str, ...] = ()
    """For part of a replacement, the ids of the calls in whose name it runs, if its message tells all of them."""

    @property
    def order(self) -> tuple[float, str]:
        """A value that is greater for a later call."""
        return self.stamp.sent_at, self.stamp.token


class Burst(Struct, frozen=True):
    """Debounced calls that have followed each other closely."""

    began_at: float
    last: ComparedCall
    fallbacks: tuple[ComparedCall, ...] = ()
    """The calls just before the last, latest first. One of them runs if the last does not."""

    def with_call(self, call: ComparedCall) -> Burst:
        """Return the burst with a call, which it may already have."""
        calls = {member.stamp.token: member for member in (call, self.last, *self.fallbacks)}
        last, *fallbacks = sorted(calls.values(), key=attrgetter("order"), reverse=True)
        return Burst(self.began_at, last, tuple(fallbacks[:_FALLBACKS_MAX]))

    def ends_at(self, debounce: Debounce) -> float:
        """Return the time from which a call begins another burst."""
        return min(self.last.stamp.sent_at + debounce.wait_s, self.began_at + debounce.max_s)

    def due_at(self, debounce: Debounce) -> float:
        """Return the time from which its last call may run."""
        arrived_at = self.last.stamp.arrived_at or 0.0
        return max(self.ends_at(debounce), arrived_at + min(_GATHER_S, debounce.wait_s))


class KeyHistory(Struct, frozen=True, omit_defaults=True):
    """The recent calls of one key."""

    owners: tuple[ComparedCall, ...] = ()
    """The calls that have started, in that order."""
    bursts: tuple[Burst, ...] = ()

    def has_started(self, call: ComparedCall) -> bool:
        """Return whether the call is one of the owners."""
        return any(owner.stamp.token == call.stamp.token for owner in self.owners)


def with_owner(history: KeyHistory, call: ComparedCall, lost: Collection[ComparedCall], now: float) -> KeyHistory:
    """Record that a call starts, in place of the owners that are `lost`."""
    others = [owner for owner in history.owners if owner not in lost and owner.stamp.token != call.stamp.token]
    owners = (*others, replace(call, started_at=now, runs_for=()))
    return replace(history, owners=owners[-_REMEMBERED_MAX:])


def with_debounced(history: KeyHistory, call: ComparedCall, debounce: Debounce) -> tuple[KeyHistory, Burst]:
    """Add a call to its burst, or begin one. Return the history and that burst. Idempotent."""
    bursts = list(history.bursts)
    for index, burst in enumerate(bursts):
        if burst.began_at - debounce.wait_s < call.stamp.sent_at < burst.ends_at(debounce):
            bursts[index] = burst.with_call(call)
            return replace(history, bursts=tuple(bursts)), bursts[index]
    bursts.append(Burst(call.stamp.sent_at, call))
    return replace(history, bursts=tuple(bursts[-_REMEMBERED_MAX:])), bursts[-1]


def owners_for(history: KeyHistory, call: ComparedCall, rule: Uniqueness | Debounce) -> list[ComparedCall]:
    """Return the other calls whose run can stand for this one."""
    others = [owner for owner in history.owners if owner.stamp.token != call.stamp.token]
    if isinstance(rule, Uniqueness):
        return [owner for owner in others if _is_duplicate(call, owner, rule)]
    return [owner for owner in others if supersedes(owner, call) and owner.started_at >= _committed_by(call.stamp)]


def _is_duplicate(call: ComparedCall, owner: ComparedCall, rule: Uniqueness) -> bool:
    is_other_tick = bool(call.periodic_entry) and call.periodic_entry == owner.periodic_entry
    is_replacement = call.root_id == owner.root_id and call.nesting > owner.nesting
    if call.runs_for and owner.id not in call.runs_for:  # it replaces another task of that workflow
        is_replacement = False
    is_in_period = abs(call.stamp.sent_at - owner.stamp.sent_at) < rule.for_s
    return is_in_period and not is_other_tick and not is_replacement


def supersedes(later: ComparedCall, call: ComparedCall) -> bool:
    """Return whether a debounced call gives way to another."""
    if later.stamp.is_debounced_by_sender and call.stamp.is_debounced_by_sender:
        return False  # their senders have decided that by tickets, which hold whatever the clocks say
    return later.order > call.order


def _committed_by(stamp: SendStamp) -> float:
    """Return a time from which a run sees what the sender had done before the call."""
    if stamp.is_transactional and stamp.arrived_at is not None:
        return stamp.arrived_at
    return stamp.sent_at


def poll_delay_s(waited_s: float) -> float:
    """Return after how long a waiting call looks again."""
    return min(max(_POLL_MIN_S, waited_s * _POLL_FRACTION), _POLL_MAX_S)

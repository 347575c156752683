"""Task states, with Celery's names and order."""

from __future__ import annotations

PENDING = "PENDING"
RECEIVED = "RECEIVED"
STARTED = "STARTED"
SUCCESS = "SUCCESS"
FAILURE = "FAILURE"
REVOKED = "REVOKED"
REJECTED = "REJECTED"
RETRY = "RETRY"
IGNORED = "IGNORED"
SUSPENDED = "SUSPENDED"
"""The state of a run after which a durable task waits, or that has returned a snooze. It is never the state of a result."""
SKIPPED = "SKIPPED"
"""What a child reports for an unfit call, or a durable task's message that needs no run. Observers never see it."""

READY_STATES = frozenset({SUCCESS, FAILURE, REVOKED})
UNREADY_STATES = frozenset({PENDING, RECEIVED, STARTED, REJECTED, RETRY})
EXCEPTION_STATES = frozenset({RETRY, FAILURE, REVOKED})
PROPAGATE_STATES = frozenset({FAILURE, REVOKED})
ALL_STATES = frozenset({PENDING, RECEIVED, STARTED, SUCCESS, FAILURE, RETRY, REVOKED})

PRECEDENCE = (SUCCESS, FAILURE, None, REVOKED, STARTED, RECEIVED, REJECTED, RETRY, PENDING)
"""The states from most to least final. None represents every custom state."""

_RANK = {name: rank for rank, name in enumerate(PRECEDENCE)}


def precedence(state: str) -> int:
    """Return the rank of a state. Lower ranks are more final, and custom states rank after FAILURE."""
    return _RANK.get(state, _RANK[None])


class state(str):  # noqa: N801 - Celery's public name
    """A state that compares by precedence: ``state(PENDING) < state(SUCCESS)``."""

    __slots__ = ()

    def __gt__(self, other: str) -> bool:
        return precedence(self) < precedence(other)

    def __ge__(self, other: str) -> bool:
        return precedence(self) <= precedence(other)

    def __lt__(self, other: str) -> bool:
        return precedence(self) > precedence(other)

    def __le__(self, other: str) -> bool:
        return precedence(self) >= precedence(other)

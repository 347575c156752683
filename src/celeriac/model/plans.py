"""Plans: the remaining steps of a workflow, kept in pages in the result store while messages carry a cursor.

`celeriac.wire.plans` encodes pages and cursors, `celeriac.client.plans` reads and writes them, and
`celeriac.core.workflow.start` decides which steps are stored.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from msgspec import Struct

from celeriac.model.canvas import Node

FollowingSteps = Sequence[Any]
"""The steps after a task, in reverse order. An item is a node, a signature, or a cursor for many steps."""


class PlanPage(Struct, frozen=True):
    """The part of a plan that is read in one request."""

    data: bytes
    keep_s: float
    """The lifetime in seconds."""


class NextStep(Struct, frozen=True):
    """The next step of a workflow and the steps after it."""

    step: Mapping[str, Any] | Node
    rest: FollowingSteps
    obsolete_keys: tuple[str, ...] = ()
    """The keys of the pages that are obsolete once this step is sent."""


class RemainingSteps(Struct, frozen=True):
    """All steps after a task, as signatures."""

    signatures: Sequence[Any]
    pages: tuple[str, ...] = ()
    """The keys of the pages that they were read from."""


class PlanBuilder(Protocol):
    """A builder of plans. It writes nothing: the caller stores `pages` before it sends messages with cursors."""

    steps_min: int
    """The number of steps, or of header tasks that would carry the same body, from which a plan is used."""
    pages: dict[str, PlanPage]
    """The pages built so far, by key."""

    def bind(self, following: FollowingSteps, first: Node) -> FollowingSteps:
        """Return a cursor that replaces `following`, the steps after `first`.

        Raises:
            EncodeError: A step cannot be serialized.
        """
        ...


class PlanStore(Protocol):
    """A reader and writer of plans. Steps without a cursor need no store access.

    Raises:
        BackendUnavailable: From any method, if the result store cannot be reached.
    """

    def write(self, pages: Mapping[str, PlanPage]) -> None:
        """Store pages under their keys."""
        ...

    def next_step(self, following: FollowingSteps, accept: frozenset[str], now: float) -> NextStep:
        """Return the next step of `following`, which must not be empty.

        Raises:
            DecodeError: The step's page is missing or unreadable.
        """
        ...

    def remaining_steps(self, following: FollowingSteps, accept: frozenset[str]) -> RemainingSteps:
        """Return all remaining steps.

        For missing or unreadable pages, return what the cursors contain: task ids and chord membership.
        """
        ...

    def renew(self, following: FollowingSteps, now: float) -> FollowingSteps:
        """Extend the lifetime of pages that have gone unused for half of it."""
        ...

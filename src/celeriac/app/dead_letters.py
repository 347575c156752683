"""Filtering of dead letters, and processing of large numbers of them in batches."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec
from msgspec import Struct

from celeriac.model.message import DeadLetter, Message
from celeriac.model.ports import BrokerAdmin

DEAD_LETTERS_MAX = 1_000_000
"""Maximum number of dead letters read at once, to bound memory use and output."""
BATCH_SIZE = 500
"""Number of ids per batch, so that no transaction blocks the workers for long."""


class DeadLetterFilter(Struct, frozen=True):
    """A filter for dead letters. Unset fields match everything."""

    queue: str | None = None
    task: str | None = None
    search: str | None = None

    @property
    def is_everything(self) -> bool:
        """Whether no filter is set."""
        return self.queue is None and self.task is None and self.search is None

    def matches(self, dead_letter: DeadLetter) -> bool:
        """Return whether a dead letter matches. `search` covers the id, task name, reason and arguments."""
        if self.queue is not None and dead_letter.message.queue != self.queue:
            return False
        if self.task is not None and dead_letter.message.task != self.task:
            return False
        return self.search is None or self.search.lower() in _text(dead_letter)


def _text(dead_letter: DeadLetter) -> str:
    message = dead_letter.message
    return "\n".join((message.id, message.task, dead_letter.reason, format_arguments(message))).lower()


class _Reprs(Struct, frozen=True):
    argsrepr: str | None = None
    kwargsrepr: str | None = None


def format_arguments(message: Message) -> str:
    """Return the sender's repr of the task arguments, such as ``(2, 3)``, or an empty string."""
    try:
        reprs = msgspec.json.decode(message.headers, type=_Reprs)
    except msgspec.MsgspecError:
        return ""
    args, kwargs = reprs.argsrepr or "", reprs.kwargsrepr or ""
    if kwargs in {"", "{}"}:
        return args
    return f"{args} {kwargs}" if args not in {"", "()", "[]"} else kwargs


def select_dead_letters(
    broker: BrokerAdmin, selection: DeadLetterFilter, limit: int = DEAD_LETTERS_MAX
) -> list[DeadLetter]:
    """Return up to `limit` matching dead letters, newest first."""
    # Without a client-side filter, fetch only as many as will be shown.
    narrows = selection.task is not None or selection.search is not None
    dead_letters = broker.dead(selection.queue, DEAD_LETTERS_MAX if narrows else limit)
    return [dead_letter for dead_letter in dead_letters if selection.matches(dead_letter)][:limit]


def batches(ids: Sequence[str]) -> Iterator[Sequence[str]]:
    """Split ids into batches."""
    for start in range(0, len(ids), BATCH_SIZE):
        yield ids[start : start + BATCH_SIZE]


def apply_in_batches(act: Callable[[Sequence[str]], int], ids: Iterable[str]) -> int:
    """Call `act` on the distinct ids in batches and return the sum of its results."""
    unique = list(dict.fromkeys(ids))
    return sum(act(part) for part in batches(unique))

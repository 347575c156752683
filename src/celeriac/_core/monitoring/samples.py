"""Samples of the messages in a queue, which are smaller if the messages are large."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac._core.model.message import PeekedMessage, WaitingState
from celeriac._core.model.ports import Backlog

_PROBE_SIZE = 20
_SAMPLE_BYTES_MAX = 4_000_000


def sample_within_bytes(
    backlog: Backlog, queue: str, state: WaitingState, size: int, total: int
) -> Sequence[PeekedMessage]:
    """Return a sample of about `size` messages, or of fewer if a first, small one shows that they are large."""
    if size <= _PROBE_SIZE:
        return backlog.sample(queue, state, size, total)

    probe = backlog.sample(queue, state, _PROBE_SIZE, total)
    fitting = _fitting_count(probe, size)
    return probe if fitting <= len(probe) else backlog.sample(queue, state, min(size, fitting), total)


def can_read_all(backlog: Backlog, queue: str, state: WaitingState, total: int) -> bool:
    """Return whether the `total` messages in a state are few, or seem to be no larger together than a sample may be."""
    return total <= _PROBE_SIZE or _fitting_count(backlog.sample(queue, state, 2, total), total) >= total


def _fitting_count(probe: Sequence[PeekedMessage], default: int) -> int:
    """Return how many messages like these a sample can have."""
    probe_bytes = sum(len(view.message.body) for view in probe)
    return _SAMPLE_BYTES_MAX * len(probe) // probe_bytes if probe_bytes else default

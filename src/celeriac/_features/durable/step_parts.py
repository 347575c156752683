"""The idempotency keys of several effects inside one step.

An agent that runs inside a step makes no steps of its own. If each of its tools got the key of that step, a provider would
take the second mail for a repetition of the first. So an adapter marks each tool call as a part of the step, and
`durable.key` derives a key from that of the step and from what identifies the part.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import NamedTuple
from uuid import UUID

from celeriac._features.durable.branches import running_step
from celeriac._features.durable.run import DurableRun


class _Part(NamedTuple):
    step: object
    """The step that it is a part of. A task that the part runs eagerly has other steps, whose keys must not change."""
    identify: Callable[[], str]


_parts: ContextVar[tuple[_Part, ...]] = ContextVar("celeriac_step_parts", default=())
"""The parts that the caller is in, the outermost first."""


@contextmanager
def part_of_step(identify: Callable[[], str]) -> Iterator[None]:
    """Give the code in the block a key of its own, if it runs in a step. Elsewhere, this has no effect.

    `identify` returns a text that tells the part from the others, and is the same when the step is repeated.
    """
    token = _parts.set((*_parts.get(), _Part(running_step.get(), identify)))
    try:
        yield
    finally:
        with suppress(ValueError):  # the coroutine is closed from another context
            _parts.reset(token)


def key_of_part(run: DurableRun, step_key: str) -> str:
    """Return the idempotency key for the caller, given that of the step which it is in."""
    step = running_step.get()
    identities = [part.identify() for part in _parts.get() if part.step is step]
    # A task that has begun earlier may be repeating a request that it has sent with the key of the step.
    if not identities or not run.has_current_checks:
        return step_key

    text = "\n".join([step_key, *identities])
    return str(UUID(bytes=hashlib.blake2b(text.encode(), digest_size=16).digest(), version=4))

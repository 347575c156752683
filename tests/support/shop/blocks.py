"""What the checker knows of the blocks of a job: what each one undoes, and what lies inside it.

These are the blocks of an order that has all of them, and whose parts are the steps of a called durable task::

    open                  in the order's own task, around all that follows
        parts             in the same task, around the call, and inside the ``try``
            charge        in the called task, around its own step and the later ones
                ship
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from support.apps.promise_jobs import (
    CALL_STEP,
    CLOSE_STEP,
    FALLBACK_STEP,
    OPEN_STEP,
    Job,
    parts_by_member,
    parts_in_blocks,
    undo_of,
)
from support.shop.features import CALLER_KINDS


class Block(NamedTuple):
    """One block of a job."""

    name: str
    undone_parts: tuple[str, ...]
    """The work whose effects its undo reverses."""
    earlier_work: tuple[str, ...]
    """The work that has to end before its undo begins: the steps and calls in it, and the undos of the blocks in it."""
    later_work: tuple[str, ...] = ()
    """The steps after the handler of its error, which have to wait for its undo."""
    is_in_member: bool = False
    """Whether it belongs to a called task."""


def blocks_of(job: Job) -> list[Block]:
    """Return the blocks that a job has."""
    undos_of_parts = tuple(map(undo_of, job.parts))
    handler = (FALLBACK_STEP,) if job.on_error == "fallback" else ()
    later_work = (FALLBACK_STEP, CLOSE_STEP) if job.on_error == "later fallback" else (CLOSE_STEP,)
    all_work = (OPEN_STEP, *job.parts, *undos_of_parts, undo_of(CALL_STEP), FALLBACK_STEP, CLOSE_STEP)

    blocks = [
        Block(OPEN_STEP, (OPEN_STEP,), all_work),
        Block(CALL_STEP, job.parts, (*job.parts, *undos_of_parts, *handler), later_work),
        *_blocks_of_parts(job, later_work),
    ]
    return [block for block in blocks if block.name in job.blocks]


def _blocks_of_parts(job: Job, later_work: tuple[str, ...]) -> Iterator[Block]:
    is_in_member = job.kind in CALLER_KINDS
    for parts in parts_by_member(job):
        inner_parts = parts if job.kind == "booking" else parts_in_blocks(job, parts)
        for index, part in enumerate(inner_parts):
            earlier_work = (*parts, *map(undo_of, inner_parts[index + 1 :]))
            yield Block(part, (part,), earlier_work, () if is_in_member else later_work, is_in_member)

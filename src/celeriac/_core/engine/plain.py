"""The allow-list of plain jobs, which need no decision of their own and are therefore handled in bulk.

A plain job is an ordinary `InFlightJob`, so a crash, a revocation or a time limit finds it where it finds any other.
Only its way to a success is shorter: see `on_delivered`, `on_succeeded` and the child's `JobSlot`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count, groupby, repeat
from operator import attrgetter

from msgspec import Struct

from celeriac._core.engine.events import Arrival
from celeriac._core.engine.state import EngineState, InFlightJob
from celeriac._core.model.hidden import ENCRYPTED_TEXT
from celeriac._core.model.message import OWN_NAME_START
from celeriac._core.model.policy import TaskPolicy

PLAIN_OPTIONS = frozenset(
    {
        "name",
        "time_limit_s",
        "soft_time_limit_s",
        "acks_late",
        "acks_on_failure",
        "acks_on_timeout",
        "reject_on_worker_lost",
        "ignore_result",
        "track_started",
        "store_errors_even_if_ignored",
        "expires_s",
        "pool",
        "send_events",
        "keep_failures",
    }
)
"""The fields of `TaskPolicy` that a plain task may set. Any other, and so any new one, must have its default."""

_other_options = attrgetter(*(name for name in TaskPolicy.__struct_fields__ if name not in PLAIN_OPTIONS))
_DEFAULTS = _other_options(TaskPolicy(""))
_head_of = attrgetter("head")


class DeliveryBatch(Struct, frozen=True, gc=False):
    """The jobs of consecutive plain messages of a claim."""

    jobs: list[InFlightJob]


def is_plain_task(task: TaskPolicy) -> bool:
    """Return whether a task has only allowed options, and is acknowledged after its run."""
    return task.acks_late is not False and _other_options(task) == _DEFAULTS


def split_claim(
    state: EngineState, arrivals: Sequence[Arrival], release_at: float
) -> Iterator[DeliveryBatch | Arrival]:
    """Yield the plain messages of a claim as batches, and each other message by itself, in the order of the claim."""
    names = _names_if_plain(arrivals)
    tasks = {name: task for name in set(names) if (task := state.tasks.get(name)) and is_plain_task(task)}
    start = 0
    for is_plain, group in groupby(names, key=tasks.__contains__):
        part_names = list(group)
        part = arrivals[start : start + len(part_names)]
        start += len(part)
        if not is_plain:
            yield from part
            continue
        seqs = count(state.next_seq)
        state.next_seq += len(part)
        policies = map(tasks.__getitem__, part_names)
        jobs = map(InFlightJob, seqs, part, map(_head_of, part), policies, repeat(release_at), repeat(is_plain))
        yield DeliveryBatch(list(jobs))


def _names_if_plain(arrivals: Sequence[Arrival]) -> list[str]:
    """Return the task name of each message that is a first run and needs no decision, and "" for each other."""
    names: list[str] = []
    for arrival in arrivals:
        delivery = arrival.delivery
        head = arrival.head
        message = delivery.message
        properties = message.properties
        if (
            head is None
            or head.linked
            or head.id != message.id  # the child reads no header before the run
            or head.task != message.task
            or head.argsrepr == ENCRYPTED_TEXT
            or head.has_special_headers
            or head.expires_at is not None
            or delivery.history
            or (delivery.redelivered and delivery.history is None)
            or delivery.crashes
            or delivery.cancelled
            or delivery.needs_start_record
            or (properties and properties.find(OWN_NAME_START) >= 0)
        ):
            names.append("")
        else:
            names.append(head.task)
    return names

"""Parsing of ``-P`` and `worker_pool`, including Celery's aliases, into the pools of a worker."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from celeriac.core.options import nearest
from celeriac.model.errors import ImproperlyConfigured
from celeriac.model.policy import PoolPolicy

if TYPE_CHECKING:
    from celeriac.settings import Settings

TASK_POOLS = ("prefork", "threads", "asyncio")
"""The valid values of a task's `pool` option."""

_ALIASES = {
    "prefork": "prefork",
    "processes": "prefork",
    "threads": "threads",
    "asyncio": "asyncio",
    "solo": "solo",
    "celery.concurrency.prefork:TaskPool": "prefork",
    "celery.concurrency.thread:TaskPool": "threads",
    "celery.concurrency.solo:TaskPool": "solo",
}
_NOT_YET = {
    "gevent": "gevent",
    "eventlet": "eventlet",
    "celery.concurrency.gevent:TaskPool": "gevent",
    "celery.concurrency.eventlet:TaskPool": "eventlet",
}
_POOL_CHOICES = (
    "prefork (a process per slot), threads, asyncio (coroutines on one loop), solo (one process, one task at a time)"
)
_SLOTS_MAX = 20_000
"""The most slots in one child process: twice what one event loop can serve, with a slot table below 8 MB."""


def check_task_pool(name: Any) -> None:
    """Raise ValueError, listing the valid names, if `name` is not a valid `pool` option of a task."""
    if name in TASK_POOLS:
        return
    meant = nearest(name, TASK_POOLS) if isinstance(name, str) else None
    hint = f"did you mean {meant!r}? " if meant else ""
    raise ValueError(f"pool={name!r} is not a valid task pool: {hint}choose from {', '.join(map(repr, TASK_POOLS))}")


def parse_pool_names(text: str) -> tuple[str, ...]:
    """Return the canonical names in a comma-separated list of pools, the default first. Raises ImproperlyConfigured."""
    names = tuple(dict.fromkeys(_parse_pool_name(given.strip()) for given in text.split(",") if given.strip()))
    if not names:
        raise ImproperlyConfigured(f"no pool was given. Available pools: {_POOL_CHOICES}")
    if "solo" in names and len(names) > 1:
        raise ImproperlyConfigured(
            "the solo pool runs every task in a single process and cannot be combined with other pools; use it alone"
        )
    return names


def _parse_pool_name(given: str) -> str:
    # Celery accepts a dot or a colon before the class name.
    path = f"{given[: -len('.TaskPool')]}:TaskPool" if given.endswith(".TaskPool") else given
    key = path if ":" in path else path.lower()
    if key in _ALIASES:
        return _ALIASES[key]
    if key in _NOT_YET:
        name = _NOT_YET[key]
        raise ImproperlyConfigured(
            f"the pool {name!r} is not supported yet. For many I/O-bound tasks, write them as `async def` and use "
            f"asyncio, or use threads. Available pools: {_POOL_CHOICES}"
        )
    if key == "custom":
        raise ImproperlyConfigured(f"custom pools are not supported. Available pools: {_POOL_CHOICES}")
    meant = nearest(key, [name for name in _ALIASES if ":" not in name])
    hint = f" Did you mean {meant}?" if meant else ""
    raise ImproperlyConfigured(f"unknown pool {given!r}.{hint} Available pools: {_POOL_CHOICES}")


class PoolSelection:
    """The pools of one worker and their sizes.

    Args:
        conf: The settings, used for each of the following arguments that is None.
        pool: The value of ``-P``.
        concurrency: The value of ``-c``.
        async_slots: The value of ``--async-slots``.
    """

    def __init__(self, conf: Settings, pool: str | None, concurrency: int | None, async_slots: int | None) -> None:
        own = conf.without_defaults()
        self.adds = pool is None and "worker_pool" not in own
        """True if no pool was chosen explicitly, in which case the pools that tasks require are added."""
        names = parse_pool_names(str(pool or conf["worker_pool"]))
        chosen: int | None = concurrency or conf["worker_concurrency"] or None
        self.slots = chosen or os.cpu_count() or 1
        """The concurrency of the prefork and threads pools."""
        self.async_slots: int = async_slots or conf["worker_async_slots"]
        if names == ("asyncio",) and not async_slots and chosen is not None:
            self.async_slots = chosen
        for option, slots in (("worker_concurrency", self.slots), ("worker_async_slots", self.async_slots)):
            if not 1 <= slots <= _SLOTS_MAX:
                raise ImproperlyConfigured(
                    f"{option} {slots}: must be from 1 to {_SLOTS_MAX}; for more, start more workers"
                )
        self.pools = tuple(self._pool(name) for name in names)

    def _pool(self, name: str) -> PoolPolicy:
        if name == "prefork":
            return PoolPolicy("prefork", children=self.slots)
        if name == "threads":
            return PoolPolicy("threads", slots=self.slots, kills=False)
        if name == "asyncio":
            return PoolPolicy("asyncio", slots=self.async_slots, kills=False)
        return PoolPolicy("solo", kills=False)

"""The queues and exchanges that the settings declare."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from celeriac._core.model.stores.entities import Entities, Exchange, Queue, queue_of


def make_entities(conf: Mapping[str, Any]) -> Entities:
    """Return the queues and exchanges that the settings declare. Raises ImproperlyConfigured."""
    default: str = conf["task_default_queue"]
    exchange = Exchange(conf["task_default_exchange"] or default, conf["task_default_exchange_type"] or "direct")
    key = conf["task_default_routing_key"] or default

    queues = list(_declared(conf["task_queues"]))
    if not queues:
        kind = conf["task_default_queue_type"]
        arguments = {"x-queue-type": kind} if kind != "classic" else None
        queues.append(Queue(default, exchange, key, queue_arguments=arguments))

    return Entities(
        queues,
        default_exchange=exchange,
        default_routing_key=key,
        missing_kind=conf["task_create_missing_queue_type"],
        missing_exchange_type=conf["task_create_missing_queue_exchange_type"] or "direct",
        max_priority=conf["task_queue_max_priority"],
        delay_kind=conf["broker_native_delayed_delivery_queue_type"],
    )


def _declared(given: Any) -> Iterator[Queue]:
    if isinstance(given, Mapping):
        for name, value in given.items():
            yield queue_of(value if value is not None else {}, str(name))
    else:
        for value in given or ():
            yield queue_of(value)

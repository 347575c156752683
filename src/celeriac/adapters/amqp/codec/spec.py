"""The names of `pika.spec`, which has a class for each AMQP method. pika is imported at the first use of a name.

pika imports asyncio, and a worker's child sets up an event loop if it finds asyncio imported. Children are forked from
the main process, which loads this adapter for its facts but does not connect. So the rule is that only a process that
connects imports pika: write ``spec.Queue`` inside functions, and never at the top level of a module.
"""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from celeriac.adapters.registry import import_driver, require_driver

__all__ = ["Basic", "Channel", "Confirm", "Connection", "Exchange", "Queue", "methods"]


def require_pika() -> None:
    """Raise MissingDriver unless pika is installed. Does not import it."""
    require_driver("pika", needed_by="RabbitMQ", extra="amqp")


@cache
def load() -> None:
    """Import pika, and define its names in this module. Idempotent. Raises MissingDriver."""
    module = import_driver("pika.spec", needed_by="RabbitMQ", extra="amqp")
    globals().update({name: getattr(module, name) for name in __all__})


if TYPE_CHECKING:
    from pika.spec import Basic, Channel, Confirm, Connection, Exchange, Queue, methods
else:

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        load()
        return globals()[name]

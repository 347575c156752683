"""Bootsteps: components of your own that start and stop with a worker. See docs/extending/extending.md."""

from celeriac.worker.bootsteps.blueprint import CLOSE, RUN, TERMINATE, Blueprint, StartStopStep, Step
from celeriac.worker.bootsteps.messages import ConsumerStep, MessageConsumer, ReceivedMessage

__all__ = [
    "CLOSE",
    "RUN",
    "TERMINATE",
    "Blueprint",
    "ConsumerStep",
    "MessageConsumer",
    "ReceivedMessage",
    "StartStopStep",
    "Step",
]

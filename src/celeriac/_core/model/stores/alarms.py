"""Servers that deliver messages, but accept none.

A RabbitMQ server that is short of memory or disk space raises a *resource alarm*, and stops reading from each
connection that publishes. Only consumers can end that, so a worker's node must not wait for it as a sender does. It
makes its requests within `NotWaitingForAlarms`. One that an alarm holds up then fails at once, with
`BrokerUnavailable.alarm_lasts`, and the node repeats it afterwards.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from celeriac._core.model.errors import BrokerUnavailable

_waits: ContextVar[bool] = ContextVar("celeriac_waits_for_alarms", default=True)

waits_for_alarms: Callable[[], bool] = _waits.get
"""Return whether the caller is outside `NotWaitingForAlarms`."""


class NotWaitingForAlarms:
    """A block whose requests fail as soon as an alarm is known. A generator would cost each commit more than this class."""

    __slots__ = ("_token",)

    def __enter__(self) -> None:
        self._token = _waits.set(False)

    def __exit__(self, *_exc_info: object) -> None:
        _waits.reset(self._token)


def is_alarm(error: BaseException) -> bool:
    """Return whether a request within `NotWaitingForAlarms` has failed only because of an alarm."""
    return isinstance(error, BrokerUnavailable) and error.alarm_lasts is not None

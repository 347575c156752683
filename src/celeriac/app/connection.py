"""Explicit broker connections, with Celery's API.

Sending needs none of this, because each process keeps a connection open and shares it between threads. The API exists
for health checks (``with app.connection_for_read() as connection: connection.ensure_connection(max_retries=1)``),
for sending to another broker, and for existing code that acquires a connection or producer before sending.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, ClassVar

from celeriac._core.model.advice.unsupported import MissingAttributeHints
from celeriac._core.model.errors import BrokerUnavailable

if TYPE_CHECKING:
    from celeriac._core.model.ports import Broker
    from celeriac._settings.addresses import BrokerAddress

_RETRIES_MAX = 100
"""The default number of connection retries, so that no program waits forever."""


class Connection(MissingAttributeHints):
    """A dedicated broker connection, opened on demand. As a context manager, it is closed on exit.

    Args:
        broker: A new, unopened broker.
        uri: The broker's URL with the password masked.
        address: Where a call goes that has this as its ``connection``.
    """

    _alternatives: ClassVar[Mapping[str, str]] = dict.fromkeys(
        ("default_channel", "channel", "SimpleQueue", "Producer", "Consumer", "publish"),
        "it has no channels; use `celeriac queues --json` to count waiting messages and app.send_task() to send",
    )

    def __init__(self, broker: Broker, uri: str, address: BrokerAddress | None = None) -> None:
        self.broker_address = address
        self._broker = broker
        self._uri = uri
        self.connected = False

    def connect(self) -> Connection:
        """Open the connection if it is not open, and return it.

        Raises:
            BrokerUnavailable: The broker cannot be reached within the connection timeout.
            BrokerMisconfigured: The broker's URL or options are invalid.
        """
        if not self.connected:
            self._broker.open()
            self.connected = True
        return self

    @property
    def broker(self) -> Broker:
        """The open broker. Connects if necessary, and then raises as `connect` does."""
        self.connect()
        return self._broker

    def ensure_connection(
        self,
        errback: Callable[[BaseException, float], object] | None = None,
        max_retries: int | None = None,
        interval_start: float = 2,
        interval_step: float = 2,
        interval_max: float = 30,
        callback: Callable[[], object] | None = None,
        reraise_as_library_errors: bool = True,
        timeout: float | None = None,
    ) -> Connection:
        """Open the connection, retrying while the broker is unavailable, and return it.

        Args:
            errback: Called before each retry with the error and the delay in seconds.
            max_retries: The maximum number of retries. 0 means a single attempt; None means 100 retries.
            interval_start: Seconds to wait before the first retry.
            interval_step: Seconds added to the delay after each retry.
            interval_max: The longest delay in seconds.
            callback: Called without arguments before each retry.
            reraise_as_library_errors: Ignored; accepted for compatibility with Celery.
            timeout: Approximate limit on the total time in seconds.

        Raises:
            BrokerUnavailable: The retries or the timeout ran out.
        """
        pause_s = interval_start
        end = None if timeout is None else time.monotonic() + timeout
        for retries_left in range(_RETRIES_MAX if max_retries is None else max_retries, -1, -1):
            try:
                return self.connect()
            except BrokerUnavailable as exc:
                if not retries_left or (end is not None and time.monotonic() + pause_s > end):
                    raise
                if errback is not None:
                    errback(exc, pause_s)
                if callback is not None:
                    callback()

            time.sleep(pause_s)
            pause_s = min(pause_s + interval_step, interval_max)
        raise AssertionError("the last try returns or raises")

    def as_uri(self, include_password: bool = False) -> str:
        """Return the broker's URL. The password is always masked, regardless of `include_password`."""
        return self._uri

    def release(self) -> None:
        """Close the connection. `connect` opens it again."""
        if self.connected:
            self.connected = False
            self._broker.close()

    close = release

    def __enter__(self) -> Connection:  # noqa: PYI034 - typing has Self from 3.11 only
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.release()

    def __repr__(self) -> str:
        return f"<Connection: {self._uri}>"


class ConnectionPool:
    """The type of `app.pool`. It has no size limit, so `acquire` never blocks.

    A connection that is only passed to a call is never opened.
    """

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect

    def acquire(self, block: bool = False, timeout: float | None = None) -> Connection:
        """Return a new, unopened connection. Use it in a ``with`` block or release it."""
        return self._connect()

    def release(self, connection: Connection) -> None:
        """Close a connection returned by `acquire`."""
        connection.release()
